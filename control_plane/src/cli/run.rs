//! `varve run`
//!
//! The branch is an ordinary one, so the project's branch script runs on it. It is made with an
//! expiry, which this process keeps moving. So it goes even if this process is killed.

use std::ffi::OsString;
use std::io::{ErrorKind, IsTerminal as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitCode};
use std::sync::mpsc::Sender;
use std::time::Duration;

use catalog::branch_name;
use catalog::roles::EndpointKind;
use clap::Args;
use control::branches::{Created, Expiry, NewBranch};
use control::endpoints::connection::{Connection, urlencode};
use control::postgres::roles::Role;
use futures::future::select_ok;
use node::processes::api_client::{ApiClient, CallError};
use rustix::process::{Pid, Signal, kill_process};

use crate::cli::connection_string::{LoginOptions, through_proxy};
use crate::cli::moment::At;
use crate::cli::{
    Options, Session, WithExitCode, duration, endpoint, interrupt, path_among, path_in, psql,
    temporary, warn,
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A shorter expiry could pass between two renewals.
const EXPIRY_SECONDS_MIN: u64 = 10;
/// How long a node has to answer before the next one is asked too.
const NEXT_NODE_DELAY: Duration = Duration::from_secs(2);
/// Several renewals may fail before the branch expires.
const RENEWALS_PER_EXPIRY: u32 = 5;

/// Options of `varve run`.
#[derive(Args)]
pub struct Run {
    /// The branch whose data the command gets.
    #[arg(long, default_value = "main", value_name = "BRANCH")]
    from: String,
    /// As it was at this LSN, time or snapshot.
    #[arg(long, value_name = "LSN|TIME|@SNAPSHOT")]
    at: Option<String>,
    /// Fail if its data, that of an imported project's 'main', is older than this, such as 36h.
    #[arg(long, value_name = "DURATION", value_parser = duration::seconds, conflicts_with = "at")]
    max_age: Option<u64>,
    /// Empty its tables first.
    #[arg(long)]
    schema_only: bool,
    /// With --schema-only: tables that keep their rows, such as django_migrations.
    #[arg(long, value_name = "TABLE,...", value_delimiter = ',', requires = "schema_only")]
    keep_rows: Vec<String>,
    #[command(flatten)]
    login: LoginOptions,
    /// If varve is killed, the branch is deleted after this time.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration::seconds)]
    expires: u64,
    /// If the command fails, keep the branch for that time.
    #[arg(long)]
    keep_on_failure: bool,
    /// The command and its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl Run {
    /// Runs the command, and returns its exit code.
    pub fn run(self, options: &Options) -> anyhow::Result<ExitCode> {
        anyhow::ensure!(!options.json, "the output is the command's: leave --json out");
        anyhow::ensure!(
            self.expires >= EXPIRY_SECONDS_MIN,
            "--expires is {EXPIRY_SECONDS_MIN}s at least"
        );
        let session = Session::open(options)?;
        let parent = options.branch(&self.from);
        let project = branch_name::project(&parent);
        let name = branch_name::full(project, &format!("run-{:08x}", rand::random::<u32>()));
        let path = path_among("branches", &name)?;
        let new = NewBranch {
            name: name.clone(),
            from: Some(parent.clone()),
            at: At::read_and_tell(self.at.as_deref())?.for_api(),
            expires_seconds: Some(self.expires),
            // The command must not get a password that opens the parent.
            new_passwords: true,
            schema_only: self.schema_only,
            keep_rows: self.keep_rows.clone(),
            max_age_seconds: self.max_age,
            ..NewBranch::default()
        };

        let _deferred = interrupt::defer();
        let created: Created =
            session.wait_despite_signal(session.api.post(&path_in(project, "branches")?, &new))?;
        created.warning.iter().for_each(warn);
        let mut renewing = self.keep_renewing(&session, &path, Vec::new());
        let way = self.connect(&session, &name, created.new_password);
        let others = way.as_ref().map(|way| other_nodes(&session.api, way)).unwrap_or_default();
        if !others.is_empty() {
            renewing = self.keep_renewing(&session, &path, others.clone());
        }
        let outcome = way.and_then(|way| self.execute(&name, way, options));
        drop(renewing);

        let time = duration::in_words(self.expires);
        if self.keep_on_failure && outcome.as_ref().is_ok_and(|code| *code != 0) {
            warn(format_args!("the branch stays for up to {time}: varve psql {name}"));
        } else {
            let path = format!("{path}?keep_children=true");
            let deleting = on_any(&session.api, &others, async |api| api.delete(&path).await);
            if let Err(error) = session.wait_despite_signal(deleting)
                && !is_gone(&error)
            {
                warn(format_args!("cannot delete '{name}', so it is left to expire: {error}"));
            }
        }
        outcome.map(ExitCode::from)
    }

    /// Keeps moving the expiry of the branch at `path`, until the returned value is dropped.
    fn keep_renewing(&self, session: &Session, path: &str, others: Vec<ApiClient>) -> Sender<()> {
        let path = format!("{path}/expiry");
        let expiry = Expiry { seconds: Some(self.expires) };
        let interval = Duration::from_secs(self.expires) / RENEWALS_PER_EXPIRY;
        let renew =
            async move |api| on_any(&api, &others, async |api| api.put(&path, &expiry).await).await;
        temporary::keep_renewing(session, interval, renew, |error| {
            if !is_gone(&error) {
                warn(format_args!("the branch will expire unless it can be renewed: {error:#}"));
            }
        })
    }

    /// Starts the branch `name`, whose owner has this `password`.
    fn connect(
        &self,
        session: &Session,
        name: &str,
        mut password: Option<String>,
    ) -> anyhow::Result<Connection> {
        endpoint::start(session, name, EndpointKind::Primary)?;
        let mut way = through_proxy(session, name, EndpointKind::Primary, &self.login.query())?;
        if way.password.is_none() {
            // Other roles have lost their passwords with the parent's.
            if self.login.role.is_some() {
                let path = format!(
                    "{}/roles/{}/password",
                    path_among("branches", name)?,
                    urlencode(&way.user)
                );
                password = session.wait(session.api.post::<Role>(&path, &()))?.password;
            }
            let secret = format!(":{}@", urlencode(password.as_deref().unwrap_or_default()));
            way.connection_string = way.connection_string.replacen('@', &secret, 1);
            way.password = password;
        }
        Ok(way)
    }

    /// Returns the exit code as a shell would.
    fn execute(&self, name: &str, way: Connection, options: &Options) -> anyhow::Result<u8> {
        let mut command = Command::new(&self.command[0]);
        command
            .args(&self.command[1..])
            .env("DATABASE_URL", &way.connection_string)
            .env("VARVE_RUN_BRANCH", name);
        psql::set_variables(&mut command, way, options);
        let mut child = interrupt::spawn_dependent(&mut command).map_err(|error| {
            let kind = error.downcast_ref().map(std::io::Error::kind);
            WithExitCode(
                format!("{error:#}"),
                if kind == Some(ErrorKind::NotFound) { 127 } else { 126 },
            )
        })?;

        loop {
            if let Some(signal) = interrupt::signal().and_then(Signal::from_named_raw) {
                interrupt::forget();
                // A terminal has sent Ctrl-C to the command too.
                if signal != Signal::INT || !std::io::stdin().is_terminal() {
                    kill_process(Pid::from_child(&child), signal)?;
                }
            }
            if let Some(status) = child.try_wait()? {
                return Ok(
                    status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8,
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Whether a call has failed because somebody has deleted the branch.
fn is_gone(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(CallError::is_not_found)
}

/// The other nodes to which the command can connect. It outlives a node, so its branch has to.
fn other_nodes(api: &ApiClient, way: &Connection) -> Vec<ApiClient> {
    let hosts = if way.hosts.len() > 1 { &way.hosts[..] } else { &[] };
    hosts.iter().filter_map(|host| api.on_host(host, way.port.checked_add(1)?)).collect()
}

/// Makes a `call` that may be repeated, until the `first` node or one of the `others` succeeds.
async fn on_any<T>(
    first: &ApiClient,
    others: &[ApiClient],
    call: impl AsyncFn(&ApiClient) -> Result<T, CallError>,
) -> Result<T, CallError> {
    let call = &call;
    let calls = (0..).zip([first].into_iter().chain(others)).map(|(turn, api)| {
        Box::pin(async move {
            tokio::time::sleep(NEXT_NODE_DELAY * turn).await;
            call(api).await
        })
    });
    Ok(select_ok(calls).await?.0)
}
