//! `varve up`

use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use catalog::addresses::with_port;
use catalog::roles::{CONTROL_PLANE, PAGESERVER, Role};
use catalog::{MAIN, branch_name};
use clap::{ArgGroup, Args};
use control::branches::retention_settings::Period;
use control::endpoints::{Endpoint, EndpointState};
use control::projects::ProjectInfo;
use control::status::ClusterStatus;
use control::status::machine_status::MachineStatus;
use futures::StreamExt as _;
use indicatif::ProgressBar;
use node::directory::cluster::{
    Cluster, HISTORY_KEY, MOVING_FILE, NewCluster, OBJECTS_DIR, history_in, object_store_url,
};
use node::directory::networks::ListenAddress;
use node::directory::postgres;
use node::processes::{Process, Processes, control_plane_process};
use node::supervisor::process_start;
use persistence::roster_store;
use planner::observed::report::ScriptState;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use types::{Major, TenantId};
use wire::problems::ProblemCode;

use crate::cli::backup_source::{self, Secrets};
use crate::cli::connection_string::with_right_password;
use crate::cli::copied_cluster::{Held, Occasion};
use crate::cli::down::Down;
use crate::cli::restore::{self, Origin, RestoredBranch};
use crate::cli::{
    Options, Session, as_typed, backup_restore, check_not_renamed, confirm, copied_cluster, doctor,
    duration, print, print_json, project_path, waiting, warn,
};

/// Endpoints that start at the same time.
const PARALLEL: usize = 8;
/// Longest that the control plane may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// What `--listen` takes in place of an address.
const NOWHERE: &str = "none";

/// Options of `varve up`.
#[derive(Args, Default)]
#[command(group = ArgGroup::new("restoring").args(["restore", "restore_from"]))]
#[command(mut_group("Secrets", |group| group.requires("restore_from")))]
pub struct Up {
    /// Where a new cluster keeps its data for the long term: a folder or s3://BUCKET/PREFIX
    /// [default: DIR/objects]
    #[arg(long, value_name = "DIR|s3://...")]
    object_store: Option<String>,
    /// Installation directory of PostgreSQL; endpoints of an existing cluster use it from their
    /// next start [default: VARVE_POSTGRES, or what is found]
    #[arg(long, value_name = "DIR")]
    postgres_dir: Option<PathBuf>,
    /// The major of PostgreSQL for a new cluster, from 15 to 19 [default: that of --postgres-dir or
    /// VARVE_POSTGRES, or the newest installed]
    #[arg(long, value_name = "N")]
    postgres_version: Option<Major>,
    /// Gives a new cluster checksums in its pages, which Postgres checks at each read
    #[arg(long)]
    data_checksums: bool,
    /// How computes get their pages, from their next start: lazy (FUSE), eager (all before the
    /// start), or auto
    #[arg(long, value_name = "HOW", value_parser = ["auto", "lazy", "eager"])]
    hydrate: Option<String>,
    /// How far back branches without a retention period of their own can be read and restored: 12h,
    /// 30d [default: as it is; 7d at first]
    #[arg(long, value_name = "DURATION", value_parser = duration::seconds)]
    history: Option<u64>,
    /// The name or IP address at which other hosts reach this one. Then 'varve node add' can add
    /// hosts, while the cluster runs
    #[arg(long, value_name = "HOST", value_parser = parse_address)]
    address: Option<String>,
    /// Let the proxy take clients from other machines, at port 7430 by default, and the management
    /// API at the next port. 0.0.0.0 means all addresses, and 'none' undoes this
    #[arg(long, value_name = "HOST[:PORT]|none", value_parser = parse_listen)]
    listen: Option<String>,
    /// Bring back the cluster that --object-store has, on a machine that has nothing else of it.
    /// The old one must not run any more
    #[arg(long, value_name = "TENANT", requires = "object_store")]
    #[arg(num_args = 0..=1, require_equals = true)]
    restore: Option<Option<TenantId>>,
    /// With --restore: do not watch the store first for signs that the old cluster still runs
    #[arg(long, requires = "restore")]
    force: bool,
    /// Make the cluster from its backups in this store, which is only read. --object-store must be
    /// empty. The original may go on running
    #[arg(long, value_name = "s3://...|DIR")]
    restore_from: Option<String>,
    /// With --restore-from: the newest backup that had ended by then [default: the newest]
    #[arg(long, value_name = "TIME", requires = "restore_from")]
    at: Option<String>,
    #[command(flatten)]
    secrets: Secrets,
    /// With a restore: do not wait for the further projects. Each serves as soon as it is asked for
    #[arg(long, requires = "restoring")]
    no_wait: bool,
    /// Stay until SIGTERM or SIGINT, and then stop the cluster, as a container's command must
    #[arg(long)]
    foreground: bool,
}

fn parse_address(text: &str) -> anyhow::Result<String> {
    let address = catalog::addresses::check_host(text)?;
    ensure!(!["127.0.0.1", "localhost"].contains(&&*address), "other hosts cannot reach {address}");
    Ok(address)
}

fn parse_listen(text: &str) -> Result<String, String> {
    if text == NOWHERE { Ok(text.into()) } else { text.parse::<ListenAddress>().map(String::from) }
}

/// What `varve up --json` prints.
#[derive(Serialize)]
pub struct Ready {
    api: String,
    connection_string: Option<String>,
    dir: PathBuf,
    /// Where the proxy takes clients from other machines, if `--listen` has said so.
    #[serde(skip_serializing_if = "Option::is_none")]
    listen: Option<ListenAddress>,
    /// After `--restore`, how far each branch has come back.
    #[serde(skip_serializing_if = "Option::is_none")]
    restored: Option<Vec<RestoredBranch>>,
}

impl Ready {
    fn of(cluster: &Cluster, connection_string: Option<String>) -> Ready {
        Ready {
            api: cluster.api_url(),
            connection_string,
            dir: cluster.dir.clone(),
            listen: cluster.settings.listen.clone(),
            restored: None,
        }
    }
}

impl Up {
    /// Starts the cluster, and with `--foreground` also stops it.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        if !self.foreground {
            return self.start_and_print(options);
        }

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        // A signal that comes during the start is kept.
        let (mut terminate, mut interrupt) = runtime.block_on(async {
            anyhow::Ok((signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?))
        })?;
        self.start_and_print(options)?;
        runtime.block_on(async {
            tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
        });
        Down::default().run(options)
    }

    /// Returns once `main` accepts connections, and every other endpoint that ran before was
    /// started or failed to start.
    fn start_and_print(mut self, options: &Options) -> anyhow::Result<()> {
        let damage = self.fill_from_backup(options)?;
        let own = self.restore.map(|tenant| Origin::Own { tenant, force: self.force });
        let from = own.or(self.restore_from.is_some().then_some(Origin::Backup));
        let restored =
            from.map(|from| restore::run(options, self.new_cluster(), from)).transpose()?;
        self.object_store.take_if(|_| restored.is_some());
        ensure!(
            !restore::is_unfinished(&options.dir),
            "a restore into {} was interrupted: repeat that command",
            options.dir.display()
        );

        let ready = self.start(options);
        let Some((mut restored, from)) = restored.zip(from) else {
            return self.print_ready(ready?, options);
        };
        let ready = match ready {
            // The damage of `main` has been named, and holds up no other project.
            Err(_) if !restored.has_main() => Ready::of(&Cluster::open(&options.dir)?, None),
            Err(error) if !damage.is_empty() => {
                warn(format_args!("{error:#}"));
                Ready::of(&Cluster::open(&options.dir)?, None)
            }
            ready => ready?,
        };
        if !self.no_wait {
            restored.await_others(options)?;
        }
        if !options.json {
            restore::print_branches(&restored.branches, from)?;
        }
        self.print_ready(Ready { restored: Some(restored.branches), ..ready }, options)?;
        ensure!(
            restored.failures == 0 || self.foreground,
            "the cluster serves, but not all branches are back: 'varve status' names the others"
        );
        ensure!(
            damage.is_empty() || self.foreground,
            "the cluster serves, but the backup was not whole: {}",
            damage[0]
        );
        Ok(())
    }

    /// Fills the object store for `--restore-from`. Returns the damage of that backup.
    fn fill_from_backup(&mut self, options: &Options) -> anyhow::Result<Vec<String>> {
        let Some(store) = &self.restore_from else { return Ok(vec![]) };
        let own = std::path::absolute(options.dir.join(OBJECTS_DIR))?;
        let url =
            object_store_url(self.object_store.get_or_insert_with(|| own.display().to_string()))?;
        if Cluster::exists(&options.dir) {
            return Ok(vec![]);
        }
        let access = self.secrets.access(store)?;
        let at = backup_source::time(self.at.as_deref())?;
        let source = backup_restore::Source { access, at, project: None, is_trial: false };
        Ok(backup_restore::fill(&options.dir, &url, &source)?.damage)
    }

    fn print_ready(&self, mut ready: Ready, options: &Options) -> anyhow::Result<()> {
        if self.foreground {
            // The output goes into a log, which must not have the password.
            ready.connection_string = None;
        }
        if options.json {
            return print_json(&ready);
        }

        print(format_args!("Varve is up in {}.", ready.dir.display()))?;
        let advice = "'varve connection-string main --proxy' says how";
        let postgres = ready.connection_string.as_deref().unwrap_or(advice);
        print(format_args!("  Postgres  {postgres}"))?;
        print(format_args!("  API       {}", ready.api))?;
        if let Some(ListenAddress { host, port }) = &ready.listen {
            let [proxy, api] = [*port, port + 1].map(|port| with_port(host, port));
            print(format_args!("  Proxy     {proxy}, and the API for keys at https://{api}"))?;
        }
        self.history.map_or(Ok(()), |seconds| {
            print(format_args!("  History   {}", duration::in_words(seconds)))
        })
    }

    /// Starts the cluster, and prints only warnings.
    pub fn start(&self, options: &Options) -> anyhow::Result<Ready> {
        compute_ctl::capabilities::check_root()?;
        check_not_renamed(&Processes::new(&options.dir))?;
        let is_new = !Cluster::exists(&options.dir);
        let (cluster, held) = self.open_or_create(options)?;
        let cluster = self.apply_listen(cluster)?;
        if is_new || self.foreground {
            doctor::lack_of_fuse(&cluster).inspect(|lack| warn(lack));
        }

        let spinner = ProgressBar::new_spinner();
        spinner.enable_steady_tick(Duration::from_millis(100));
        let has_retention_in_file = cluster.settings.profile().has_retention_in_file;
        if has_retention_in_file && let Some(seconds) = self.history {
            cluster.set_history(seconds)?;
        }

        let processes_before = Processes::new(&cluster.dir).list();
        spinner.set_message("starting the safekeepers and the pageserver");
        let mut session = self.start_control_plane(cluster)?;

        let report = |line: &str| spinner.suspend(|| warn(line));
        let status: ClusterStatus = session.block_on(waiting::with_reports(
            &session.api,
            report,
            session.api.post("/v1/up?only_active=true", &()),
        ))?;
        if !has_retention_in_file && let Some(seconds) = self.history {
            session.block_on(session.api.put::<Period>("/v1/history", &Period { seconds }))?;
        }
        // Each control plane of this version keeps a copy of the roster.
        if roster_store::read_copy(&session.cluster()?.dir).is_ok_and(|copy| copy.is_none()) {
            let advice =
                "an earlier version runs this cluster: 'varve down' and 'varve up' upgrade it";
            ensure!(self.address.is_none(), "{advice}, and then it can get an address");
            warn(advice);
        }
        if let Some(address) = self.new_address(session.cluster()?) {
            session = restart_with_address(session.cluster()?, address)?;
            session.block_on(session.api.post::<ClusterStatus>("/v1/up", &()))?;
        }

        let dead_safekeepers = status
            .processes
            .iter()
            .filter(|process| !process.running && process.record.role == Role::Safekeeper);
        for process in dead_safekeepers {
            warn(format_args!(
                "{} does not start, and the cluster continues without it: 'varve status' tells why",
                process.record.id
            ));
        }

        let details = status.problem_details.iter();
        for silent in details.filter(|found| found.problem.code == ProblemCode::NoAnswer) {
            report(&format!("{}: {}", as_typed(&silent.process), silent.problem.message));
        }

        spinner.set_message("starting Postgres");
        let main = session.block_on(waiting::with_reports(
            &session.api,
            report,
            start_endpoints(&session, &processes_before),
        ));
        spinner.finish_and_clear();
        let url = match main {
            // The cure is a command, and a container that has ended takes none.
            Err(error) if self.foreground && is_for_other_processor(&session) => {
                warn(format_args!("{error:#}"));
                None
            }
            main => main?.connection_string,
        };
        let _ = std::fs::remove_file(options.dir.join(MOVING_FILE));
        if let Some(held) = held {
            held.end_if_independent(&session);
        }

        let url = match url {
            Some(url) if !is_new && !self.foreground => {
                Some(with_right_password(&session, MAIN, url)?)
            }
            url => url,
        };
        Ok(Ready::of(session.cluster()?, url))
    }

    /// Puts `--listen` into the settings, where the node finds it.
    fn apply_listen(&self, cluster: Cluster) -> anyhow::Result<Cluster> {
        let Some(given) = &self.listen else { return Ok(cluster) };
        if let Ok(ListenAddress { host, .. }) = given.parse()
            && given != NOWHERE
        {
            TcpListener::bind((host.as_str(), 0))
                .with_context(|| format!("{host} is not an address of this machine"))?;
        }
        cluster.set_listen((given != NOWHERE).then(|| given.clone()))?;
        Cluster::adopt_edits(&cluster.dir)
    }

    /// A cluster gets its first address only after this, once its files have taken effect. But the
    /// address that it has may be gone, or it may be unable to start without one.
    fn start_control_plane(&self, cluster: Cluster) -> anyhow::Result<Session> {
        let address = self.new_address(&cluster);
        if cluster.settings.address.is_some()
            && let Some(address) = address
        {
            return restart_with_address(&cluster, address);
        }

        let session = Session::new(cluster)?;
        match (session.block_on(control_plane_process::start(session.cluster()?)), address) {
            (Err(_), Some(address)) => restart_with_address(session.cluster()?, address),
            (started, _) => started.map(|()| session),
        }
    }

    /// The given address, unless `cluster` has it already.
    fn new_address(&self, cluster: &Cluster) -> Option<&String> {
        self.address.as_ref().filter(|new| cluster.settings.address.as_ref() != Some(new))
    }

    fn new_cluster(&self) -> NewCluster {
        NewCluster {
            object_store: self.object_store.clone(),
            postgres_dir: self.postgres_dir.clone(),
            postgres_version: self.postgres_version,
            data_checksums: self.data_checksums,
            hydrate: self.hydrate.clone(),
            stored: None,
        }
    }

    fn open_or_create(&self, options: &Options) -> anyhow::Result<(Cluster, Option<Held>)> {
        let dir = &options.dir;
        if !Cluster::exists(dir) {
            return Ok((Cluster::create(dir, &self.new_cluster())?, None));
        }

        let mut cluster = Cluster::open_as_edited(dir)?;
        cluster.check_local()?;
        // A container is started again with the same command.
        let present = &cluster.settings.object_store;
        let is_other = |given: &String| !object_store_url(given).is_ok_and(|url| url == *present);
        if self.object_store.as_ref().is_some_and(is_other) {
            bail!(
                "the cluster in {} exists and keeps its data in {present}: leave --object-store \
                 out, or name another --dir for a new cluster. 'varve store move' moves its data",
                dir.display()
            );
        }

        let present = cluster.settings.postgres_version;
        let advice = "name another --dir for a new cluster, and move the data with pg_dump";
        if let Some(other) = self.postgres_version.filter(|major| *major != present) {
            bail!(
                "the cluster in {} is of PostgreSQL {present}, and cannot become {other}: {advice}",
                dir.display()
            );
        }
        if self.data_checksums && !cluster.settings.data_checksums {
            bail!(
                "the cluster in {} was made without data checksums, and cannot get them: {advice}",
                dir.display()
            );
        }

        if let Some(seconds) = retention_without_address(&cluster) {
            cluster.edit_history(seconds)?;
            cluster = Cluster::open_as_edited(dir)?;
        }
        confirm::ask(options, || self.loss_of_history(&cluster))?;
        warn_of_other_owner(&cluster);
        let listen = self.listen.as_ref().filter(|given| *given != NOWHERE);
        let occasion = Occasion::Start(listen.and_then(|given| given.parse().ok()));
        let held = copied_cluster::hold(&cluster, &occasion)?;
        self.change_settings(&cluster)?;
        Ok((Cluster::adopt_edits(dir)?, held))
    }

    /// Describes the history that this start deletes. The retention period may be shortened by
    /// `--history`, or by an edit of `cluster.toml` since the pageserver's last start.
    fn loss_of_history(&self, cluster: &Cluster) -> anyhow::Result<Option<String>> {
        let in_file = history_in(&cluster.settings.configuration.pageserver);
        let old = process_start::last_configuration(cluster, PAGESERVER)?
            .map_or(in_file, |last| history_in(&last));
        let new = if cluster.settings.profile().has_retention_in_file { in_file } else { old };
        Ok(confirm::shorter_project_history(
            catalog::DEFAULT_PROJECT,
            old,
            self.history.unwrap_or(new),
        ))
    }

    /// Writes the given Postgres directory and hydration mode into `cluster.toml`.
    fn change_settings(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let postgres_dir = self.choose_postgres(cluster)?;
        let postgres_dir =
            postgres_dir.to_str().context("a directory with a name that is not UTF-8")?;
        let hydrate = self.hydrate.as_ref().unwrap_or(&cluster.settings.hydrate);

        let mut changed = false;
        for (name, value, old) in [
            (
                "postgres_dir",
                postgres_dir,
                cluster.settings.postgres_dir.to_str().unwrap_or_default(),
            ),
            ("hydrate", hydrate, &cluster.settings.hydrate),
        ] {
            if value != old {
                cluster.change_setting(name, value)?;
                changed = true;
            }
        }

        let is_running_compute =
            |process: &Process| process.running && process.record.role == Role::Compute;
        if changed && Processes::new(&cluster.dir).list().iter().any(is_running_compute) {
            warn("endpoints that run stay as they are until 'varve endpoint restart'");
        }
        Ok(())
    }

    /// The given installation, or the one that the cluster has, or another if that was removed.
    fn choose_postgres(&self, cluster: &Cluster) -> anyhow::Result<PathBuf> {
        let major = Some(cluster.settings.postgres_version);
        if let Some(given) = &self.postgres_dir {
            return Ok(postgres::check_for(cluster.postgres_ids()?, given, major)?.dir);
        }

        let present = &cluster.settings.postgres_dir;
        let Err(reason) = postgres::check(present, major) else {
            postgres::may_use(cluster.postgres_ids()?, present).unwrap_or_else(warn);
            return Ok(present.clone());
        };
        let found = postgres::find(cluster.postgres_ids()?, major)
            .with_context(|| format!("{reason:#}"))?
            .dir;
        warn(format_args!("{reason:#}. Continuing with the one in {}", found.display()));
        Ok(found)
    }
}

/// The retention period that belongs into `cluster.toml` again, if the address was deleted there.
/// Without it the default would count, and delete history.
fn retention_without_address(cluster: &Cluster) -> Option<u64> {
    let roster = roster_store::read_copy(&cluster.dir).ok()??;
    let settings = &cluster.settings;
    let is_missing =
        settings.address.is_none() && !settings.configuration.pageserver.contains_key(HISTORY_KEY);
    (is_missing && !roster.is_standalone()).then_some(roster.history_seconds)
}

/// Starts the control plane again with an address. All other processes go on meanwhile.
fn restart_with_address(cluster: &Cluster, address: &str) -> anyhow::Result<Session> {
    TcpListener::bind((address, 0))
        .with_context(|| format!("{address} is not an address of this machine"))?;

    // A node that cannot claim its store runs nothing, so that must be known first.
    crate::cli::block_on(async {
        let store = bucket::open(&cluster.settings.object_store).await?;
        roster_store::claim(&*store, cluster.settings.tenant_id).await
    })?;

    // Its roles would start it again before the new file counts.
    let processes = Processes::new(&cluster.dir);
    processes.keep_stopped(CONTROL_PLANE)?;
    processes.stop(CONTROL_PLANE, STOP_TIMEOUT)?;
    cluster.set_address(address)?;
    if cluster.settings.configuration.compute.contains_key("settings") {
        warn(
            "Postgres's settings in cluster.toml count only while an endpoint runs on this host: \
             'varve config set' makes them count on all",
        );
    }

    let session = Session::new(Cluster::adopt_edits(&cluster.dir)?)?;
    session.block_on(control_plane_process::start(session.cluster()?))?;
    Ok(session)
}

/// Root can start any user's cluster, but the files that it then writes are closed to that user.
fn warn_of_other_owner(cluster: &Cluster) {
    if rustix::process::geteuid().is_root()
        && let Ok(owner) = rustix::fs::stat(&cluster.dir).map(|status| status.st_uid)
        && owner != 0
    {
        let dir = cluster.dir.display();
        warn(format_args!(
            "{dir} belongs to the user with the id {owner}, who can start it again only after \
             'varve down' and 'chown -R {owner} {dir}'"
        ));
    }
}

/// Whether the first project was made on another kind of processor, and cannot run on this one.
fn is_for_other_processor(session: &Session) -> bool {
    let project = project_path(catalog::DEFAULT_PROJECT)
        .and_then(|path| session.wait(session.api.get::<ProjectInfo>(&path, &[])));
    project.is_ok_and(|project| !project.runs_here())
}

/// Starts `main`, and whatever else ran before 'varve down'. Only `main` must succeed; what is
/// wrong with another one stays a problem of the cluster.
async fn start_endpoints(
    session: &Session,
    processes_before: &[Process],
) -> anyhow::Result<Endpoint> {
    let start = async |branch: &str, replica: bool| {
        let path = format!("/v1/endpoints/{}/start?replica={replica}", branch_name::encode(branch));
        session.api.post::<Endpoint>(&path, &()).await
    };

    let endpoints: Vec<Endpoint> = session.api.get("/v1/endpoints", &[]).await?;
    let others = endpoints
        .iter()
        .filter(|endpoint| endpoint.state != EndpointState::Asleep)
        .filter(|endpoint| endpoint.should_run && (endpoint.replica || endpoint.branch != MAIN));
    let starting_others =
        futures::stream::iter(others).for_each_concurrent(PARALLEL, async |endpoint| {
            let Endpoint { branch, replica, .. } = endpoint;
            tokio::select! {
                biased;
                script = held_by_script(session, endpoint) => {
                    warn(format_args!("'{branch}' takes no clients: {}", script.in_words()));
                }
                outcome = start(branch, *replica) => outcome.err().iter().for_each(warn),
            }
        });

    let (main, ()) = tokio::join!(start(MAIN, false), starting_others);
    let main = main?;

    // The connection string would otherwise have another port, or fail, for no visible reason.
    let machine: MachineStatus = session.api.get("/v1/machine", &[]).await.unwrap_or_default();
    let ports =
        machine.problems.iter().filter(|found| found.problem.code == ProblemCode::PortTaken);
    // What an earlier start had to tell would sound like news.
    let ran_before =
        |id: &str| processes_before.iter().any(|old| old.running && old.record.id == id);
    let notices = machine.notices.iter().filter(|found| {
        found.problem.code != ProblemCode::FeatureLost && !ran_before(&found.process)
    });
    let limits = machine.problems.iter().filter(|found| {
        found.problem.code == ProblemCode::LimitNotEnforced && !ran_before(&found.process)
    });
    for found in ports.chain(limits).chain(notices) {
        warn(format_args!("{}: {}", as_typed(&found.process), found.problem.message));
    }
    Ok(main)
}

/// Returns once the branch script of `endpoint` is seen to run, or to have failed.
async fn held_by_script(session: &Session, endpoint: &Endpoint) -> ScriptState {
    let mut script = endpoint.script;
    loop {
        if let Some(script) = script {
            return script;
        }
        tokio::time::sleep(std::time::Duration::from_secs(3)).await;
        let all: Vec<Endpoint> = session.api.get("/v1/endpoints", &[]).await.unwrap_or_default();
        script = all.iter().find(|now| now.branch == endpoint.branch).and_then(|now| now.script);
    }
}
