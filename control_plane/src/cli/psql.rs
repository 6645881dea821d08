//! `varve psql`

use std::fs::Permissions;
use std::io::Write as _;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use catalog::addresses::socket_service;
use catalog::roles::EndpointKind;
use catalog::{DEFAULT_PROJECT, branch_name};
use clap::Args;
use control::endpoints::Login;
use control::endpoints::connection::Connection;
use control::projects::{ProjectInfo, ProjectState};
use node::directory::cluster::Cluster;
use node::directory::settings::postgres_for;
use node::peers::joining::NODE_KEY_FILE;
use node::processes::Processes;
use persistence::roster_store;
use relay::{Identity, Peer, Relay, Routes, Target};
use wire::client::{ask_for_tls, connect_unix};

use crate::cli::branch::path_of;
use crate::cli::replica::Which;
use crate::cli::{Options, Session, connection_string, endpoint, project_path, temporary, warn};

/// Longest path of a socket that the kernel takes (`sun_path`, with its final zero).
const SOCKET_PATH_MAX: usize = 107;
/// The name of the socket that leads to another host.
const SOCKET_NAME: &str = ".s.PGSQL.5432";
/// Longest that psql waits for an endpoint on another host.
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest that psql waits for an endpoint to leave a node that does not answer. If that node is
/// lost, the failover takes a few seconds.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long one attempt to connect to that node may take, and how often one is made.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Options of `varve psql`.
#[derive(Args)]
pub struct Psql {
    /// The branch.
    #[arg(default_value = "main")]
    branch: String,
    /// Read it as it was at this LSN, time or snapshot: on a branch of its own, which is deleted
    /// afterwards.
    #[arg(long, value_name = "LSN|TIME|@SNAPSHOT", conflicts_with = "replica")]
    at: Option<String>,
    #[command(flatten)]
    which: Which,
    /// Arguments for psql. Its options may also stand without the -- before them: varve psql dev -c
    /// "SELECT 1"
    #[arg(last = true)]
    arguments: Vec<String>,
}

/// What psql's route to Postgres needs for as long as psql runs.
#[derive(Default)]
pub struct Route {
    /// The directory of Postgres's socket, if psql reaches it over this process's descriptor.
    _socket_dir: Option<OwnedFd>,
    /// Present if the endpoint is on another host.
    relay: Option<OwnRelay>,
    /// What a person at that psql should know.
    warning: Option<String>,
}

/// What carries a connection to another host, and the directory of its socket.
type OwnRelay = (tokio::runtime::Runtime, tempfile::TempDir);

impl Psql {
    /// Runs psql and returns its exit code.
    pub fn run(self, options: &Options) -> anyhow::Result<ExitCode> {
        if options.json {
            bail!(
                "psql prints what it is told to: leave --json out, or let Postgres make JSON with \
                 row_to_json()"
            );
        }

        let session = Session::open(options)?;
        let branch = options.branch(&self.branch);
        let project = fetch_project(&session, branch_name::project(&branch))?;
        if let Some(ProjectInfo { name, state: ProjectState::Importing, .. }) = &project {
            warn(format_args!("the import of '{name}' has not ended"));
        }
        let mut command = psql_for(&session, project.as_ref());
        command.args(self.arguments);

        let Some(at) = self.at else {
            let kind = self.which.kind();
            let route = prepare(&session, options, (&branch, kind), &mut command)?;
            if route.relay.is_some() {
                return run_beside(&mut command);
            }
            return Err(command.exec()).context("cannot run psql");
        };

        let at = crate::cli::moment::At::read_and_tell(Some(&at))?.for_api();
        temporary::with_branch(&session, &branch, at, |name, created| {
            let _route = prepare(&session, options, (name, EndpointKind::Primary), &mut command)?;
            // A key for its own branches gets a new password with each of them.
            run_beside(command.envs(created.new_password.map(|new| ("PGPASSWORD", new))))
        })
    }
}

/// Asks for a further project, on one of the cluster's hosts.
fn fetch_project(session: &Session, name: &str) -> anyhow::Result<Option<ProjectInfo>> {
    if name == DEFAULT_PROJECT || session.cluster().is_err() {
        return Ok(None);
    }
    session.wait(session.api.get(&project_path(name)?, &[]))
}

/// The psql of a further `project`'s major if this host has it, or else that of the first project.
/// The programs beside it, such as `pg_dump`, come first in its `PATH`.
fn psql_for(session: &Session, project: Option<&ProjectInfo>) -> Command {
    let Ok(Cluster { settings, .. }) = session.cluster() else { return Command::new("psql") };
    let own = project.and_then(|project| postgres_for(settings, project.postgres_version).ok());
    let dir = own.unwrap_or_else(|| settings.postgres_dir.clone());
    // A node that runs no endpoints may have a client only.
    if dir.is_empty() {
        return Command::new("psql");
    }

    let others = std::env::var_os("PATH").unwrap_or_default();
    let path = [dir.join("bin")].into_iter().chain(std::env::split_paths(&others));
    let mut command = Command::new(dir.join("bin/psql"));
    command.envs(std::env::join_paths(path).map(|path| ("PATH", path)));
    command
}

/// Runs one statement on a branch as its owner, starting its endpoint if needed. Returns its rows.
pub fn run_sql(session: &Session, branch: &str, sql: &str) -> anyhow::Result<String> {
    let mut command =
        psql_for(session, fetch_project(session, branch_name::project(branch))?.as_ref());
    command.args(["-XqAt", "-v", "ON_ERROR_STOP=1"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let _route = prepare_connection(session, branch, EndpointKind::Primary, &mut command)?;

    // Not as an argument, which all users of the machine could see.
    let mut psql = command.spawn().context("cannot run psql")?;
    psql.stdin.take().context("psql has no input")?.write_all(sql.as_bytes())?;
    let output = psql.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().into())
}

/// A psql that connects to a branch as its owner, in the database `template1`.
pub fn for_template(session: &Session, branch: &str) -> anyhow::Result<(Command, Route)> {
    let mut command =
        psql_for(session, fetch_project(session, branch_name::project(branch))?.as_ref());
    command.args(["-XqAt", "-d", "template1"]);
    let route = prepare_connection(session, branch, EndpointKind::Primary, &mut command)?;
    Ok((command, route))
}

/// Runs psql while this process goes on, and returns its exit code. An interrupt is for psql alone.
fn run_beside(command: &mut Command) -> anyhow::Result<ExitCode> {
    // SAFETY: ignoring a signal has no preconditions; the child gets the default back before it
    // runs.
    unsafe {
        libc::signal(libc::SIGINT, libc::SIG_IGN);
        command.pre_exec(|| {
            libc::signal(libc::SIGINT, libc::SIG_DFL);
            Ok(())
        });
    }

    let status = command.status().context("cannot run psql")?;
    Ok(status
        .code()
        .and_then(|code| u8::try_from(code).ok())
        .map_or(ExitCode::FAILURE, ExitCode::from))
}

/// `PGOPTIONS` without the endpoint that an enclosing `varve run` has put there.
fn own_options() -> String {
    let inherited = std::env::var("PGOPTIONS").unwrap_or_default();
    match inherited.strip_prefix("endpoint=") {
        Some(rest) => rest.split_once(' ').unwrap_or_default().1.into(),
        None => inherited,
    }
}

/// The password that the user has given for psql.
fn given_password() -> Option<std::ffi::OsString> {
    std::env::var_os("PGPASSWORD").filter(|password| !password.is_empty())
}

/// Variables with which psql would not take the way that it is given.
const UNWANTED: [&str; 7] = [
    "PGHOSTADDR",
    "PGSERVICE",
    "PGPASSWORD",
    "PGSSLMODE",
    "PGREQUIREAUTH",
    "PGCHANNELBINDING",
    "PGTARGETSESSIONATTRS",
];

/// Puts into psql's environment how to connect: through the proxy if the cluster is on other
/// machines.
fn prepare(
    session: &Session,
    options: &Options,
    (branch, kind): (&str, EndpointKind),
    command: &mut Command,
) -> anyhow::Result<Route> {
    if options.api().is_none() {
        let route = prepare_connection(session, branch, kind, command)?;
        route.warning.iter().for_each(warn);
        return Ok(route);
    }

    let way = connection_string::through_proxy(session, branch, kind, &[])?;
    set_variables(command, way, options);
    command.envs(given_password().map(|password| ("PGPASSWORD", password)));
    Ok(Route::default())
}

/// Gives a program libpq's variables for a way through the proxy.
pub fn set_variables(command: &mut Command, way: Connection, options: &Options) {
    UNWANTED.iter().for_each(|name| _ = command.env_remove(name));
    let own_options = own_options();

    command
        .env("PGHOST", way.hosts.join(","))
        .env("PGPORT", way.port.to_string())
        .env("PGUSER", way.user)
        .env("PGDATABASE", way.database)
        .env("PGOPTIONS", format!("endpoint={} {own_options}", way.endpoint))
        .env("PGCONNECT_TIMEOUT", if way.hosts.len() > 1 { "10" } else { "60" })
        .envs(way.password.map(|password| ("PGPASSWORD", password)));
    match options.ca_file() {
        Some(file) => command.env("PGSSLMODE", "verify-full").env("PGSSLROOTCERT", file),
        // The server then proves with the password that it is the one which has ended TLS.
        None => command.env("PGSSLMODE", "require").env("PGCHANNELBINDING", "require"),
    };
}

/// Starts the branch's endpoint if needed, and puts into psql's environment how to connect.
///
/// psql connects through the socket that only the user who runs the cluster can reach: so it works
/// after the password was changed, and no secret appears in a list of processes. The owner of a
/// further project needs its password there too (hazard H-V6).
fn prepare_connection(
    session: &Session,
    branch: &str,
    kind: EndpointKind,
    command: &mut Command,
) -> anyhow::Result<Route> {
    let mut login: Option<Login> = None;
    if branch_name::project(branch) != DEFAULT_PROJECT {
        login = Some(session.wait(session.api.get(&format!("{}/login", path_of(branch)?), &[]))?);
    }
    let is_followed = login.as_ref().is_some_and(|login| login.source_superuser.is_some());
    let kind = if is_followed { kind.max(EndpointKind::FIRST_REPLICA) } else { kind };

    let id = kind.process_id(branch);
    let mut route = Route { relay: start_within_reach(session, branch, kind)?, ..Route::default() };
    let socket = if let Some((_, dir)) = &route.relay {
        dir.path().join(SOCKET_NAME)
    } else {
        let process = Processes::new(&session.cluster()?.dir).find(&id);
        process
            .context("the endpoint stopped again right after its start: 'varve status' tells why")?
            .record
            .socket()
    };

    let (run, port) =
        socket.parent().zip(socket.extension()).context("an endpoint without a socket")?;
    let is_short = socket.as_os_str().len() <= SOCKET_PATH_MAX;
    let host;
    (host, route._socket_dir) =
        if is_short { (run.display().to_string(), None) } else { short_path(run)? };

    UNWANTED.iter().for_each(|name| _ = command.env_remove(name));
    command
        .env("PGOPTIONS", own_options())
        .env("PGHOST", host)
        .env("PGPORT", port)
        .env("PGUSER", "postgres")
        .env("PGDATABASE", "postgres");

    match login {
        Some(Login { source_superuser: Some(user), database, .. }) => {
            command.env("PGUSER", user).env("PGDATABASE", database);
        }
        Some(login) => route.warning = log_in_as_owner(command, login),
        None => {}
    }
    Ok(route)
}

/// Makes psql log in to a further project as its owner, unless its arguments name another user.
/// Without the owner's password it logs in as Varve's own superuser, takes the owner's role, and
/// returns a warning.
fn log_in_as_owner(command: &mut Command, login: Login) -> Option<String> {
    let Login { user, password, database, .. } = login;
    let names_user = command.get_args().any(|argument| {
        ["-U", "--user"]
            .iter()
            .any(|option| argument.as_encoded_bytes().starts_with(option.as_bytes()))
    });

    // After an import, PGPASSWORD is likely to have the source's password.
    let password = match password.map(Into::into) {
        Some(known) if user == catalog::import::OWNER && !names_user => Some(known),
        known => given_password().or(known),
    };

    let options = own_options();
    if command.get_args().any(|one| one.to_string_lossy().ends_with(compute_ctl::OWN_ROLE)) {
        // The owner could have set another role for all sessions of its database.
        command.env("PGOPTIONS", format!("-c role=none {options}"));
    }
    command.env("PGDATABASE", database);

    if let Some(password) = password {
        command.env("PGUSER", user).env("PGPASSWORD", password);
    } else if !names_user {
        command
            .env("PGUSER", compute_ctl::OWN_ROLE)
            .env("PGOPTIONS", format!("{options} -c role={user}"));
        return Some(format!(
            "no node can decrypt the password of '{user}', so this is a superuser's session with \
             that role, and without its settings. Set PGPASSWORD to log in as '{user}'"
        ));
    }
    None
}

/// Starts an endpoint if needed, and returns a relay to it if it is on another host.
///
/// If that node does not answer, psql would only say that the server has closed the connection.
/// Either the node is lost, and the endpoint is about to move, or only this host's link is cut.
fn start_within_reach(
    session: &Session,
    branch: &str,
    kind: EndpointKind,
) -> anyhow::Result<Option<OwnRelay>> {
    let cluster = session.cluster()?;
    let mut deadline = None;
    loop {
        let node = endpoint::start(session, branch, kind)?.node;
        let Some(node) = node.filter(|node| Some(node) != cluster.settings.node.as_ref()) else {
            return Ok(None);
        };
        let roster =
            roster_store::read_copy(&cluster.dir)?.context("this node has not started yet")?;
        let peer = roster.named(&node)?.peer();
        let peer = peer.context("the endpoint's node is not known here yet: try again")?;

        let began = Instant::now();
        let runtime = tokio::runtime::Runtime::new()?;
        let dir = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir()?;
        let socket = dir.path().join(SOCKET_NAME);
        let answers = runtime.block_on(async {
            relay_to(&cluster.dir, peer, &kind.process_id(branch), &socket).await?;
            let asking = async { ask_for_tls(&mut connect_unix(&socket).await?).await };
            let answer = tokio::time::timeout(PROBE_INTERVAL, asking).await;
            anyhow::Ok(answer.is_ok_and(|answer| answer.is_ok()))
        });
        if answers? {
            return Ok(Some((runtime, dir)));
        }

        ensure!(
            Instant::now() < *deadline.get_or_insert(began + FAILOVER_TIMEOUT),
            "the endpoint is on {node}, where it does not answer this host. If 'varve status' \
             names a cut link, run the command on another host"
        );
        std::thread::sleep(PROBE_INTERVAL.saturating_sub(began.elapsed()));
    }
}

/// Makes `socket` lead to that of the endpoint `id` on `peer`, with the key of the node in `dir`.
async fn relay_to(dir: &Path, peer: Peer, id: &str, socket: &Path) -> anyhow::Result<()> {
    let relay =
        Relay::new(Identity::from_secret(&wire::text_file::read(&dir.join(NODE_KEY_FILE))?)?);
    let service = socket_service(id);
    relay.set_routes(Routes {
        services: [(service.clone(), Target::Remote(peer).into())].into(),
        ..Routes::default()
    });

    wire::task::spawn(relay.forward_socket(
        tokio::net::UnixListener::bind(socket)?,
        service,
        RELAY_TIMEOUT,
    ));
    Ok(())
}

/// Another path to a directory, which is short, and valid for this process and its children while
/// the descriptor is open.
fn short_path(dir: &Path) -> anyhow::Result<(String, Option<OwnedFd>)> {
    let open =
        std::fs::File::open(dir).with_context(|| format!("cannot open {}", dir.display()))?;
    let fd = OwnedFd::from(open);
    // SAFETY: a plain system call on a descriptor that we own: psql inherits it.
    if unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_SETFD, 0) } != 0 {
        return Err(std::io::Error::last_os_error().into());
    }
    Ok((format!("/proc/self/fd/{}", fd.as_raw_fd()), Some(fd)))
}
