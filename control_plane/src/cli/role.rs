//! `varve role`: runs one role of a cluster in this process, until SIGTERM or SIGINT.

use std::ffi::OsString;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, anyhow, ensure};
use catalog::roles::{CONTROL_PLANE, Role};
use clap::{Args, Subcommand};
use control::{agent, api};
use node::directory::cluster::{Cluster, LOG_FILE, SOCKETS_DIR};
use node::directory::config::{NodeConfig, keep_good_copy};
use node::directory::settings;
use node::processes::{
    CLUSTER, ProcessRecord, Processes, Registration, background, control_plane_process, own_files,
    role_log,
};
use persistence::catalog_store;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::de::DeserializeOwned;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt;
use tracing_subscriber::prelude::*;
use wire::text_file::Toml;

use crate::cli::{Options, exit_with};

/// Descriptors that a node, a pageserver and a proxy ask for.
const OPEN_FILES: u64 = 65_536;

/// Subcommands of `varve role`, named as [`Role::name`] says.
#[derive(Subcommand)]
pub enum RunRole {
    /// Run the management API of the cluster in --dir, and supervise its other processes.
    #[command(hide = true)]
    ControlPlane,
    /// Run a safekeeper.
    #[command(hide = true)]
    Safekeeper(RoleArguments),
    /// Run a pageserver.
    #[command(hide = true)]
    Pageserver(RoleArguments),
    /// Run one Postgres on Varve's storage.
    #[command(hide = true)]
    Compute(RoleArguments),
    /// Run a proxy.
    #[command(hide = true)]
    Proxy(RoleArguments),
}

/// What the storage roles and computes need to know.
#[derive(Args)]
pub struct RoleArguments {
    /// Configuration file (TOML).
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Appear in `varve status` of the cluster in this directory.
    #[arg(long, value_name = "DIR", requires = "id")]
    cluster: Option<PathBuf>,
    /// The name to appear under.
    #[arg(long)]
    id: Option<String>,
}

/// The program's arguments, with the spelling of earlier versions updated:
/// `varve safekeeper --config FILE` and the like are now subcommands of `varve role`.
pub fn with_current_spelling(arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = arguments.into_iter().collect();
    // The command is the first argument that is neither an option nor the value of --dir.
    let is_command = |at: &usize| {
        !arguments[*at].as_encoded_bytes().starts_with(b"-") && arguments[at - 1] != "--dir"
    };
    let Some(at) = (1..arguments.len()).find(is_command) else { return arguments };

    let has_config =
        arguments[at..].iter().any(|argument| argument.as_encoded_bytes().starts_with(b"--config"));
    let is_role = match arguments[at].to_str() {
        Some("pageserver" | "compute" | "control-plane") => true,
        // Without a configuration it is about the members of the quorum.
        Some("safekeeper") => has_config,
        _ => false,
    };

    if is_role {
        arguments.insert(at, "role".into());
    }
    arguments
}

impl RunRole {
    fn role(&self) -> Role {
        match self {
            RunRole::ControlPlane => Role::ControlPlane,
            RunRole::Safekeeper(_) => Role::Safekeeper,
            RunRole::Pageserver(_) => Role::Pageserver,
            RunRole::Compute(_) => Role::Compute,
            RunRole::Proxy(_) => Role::Proxy,
        }
    }

    /// Runs the role, and returns its exit code.
    pub fn run(&self, options: &Options) -> ExitCode {
        background::leave_session();
        start_logging();
        let role = self.role();
        // Roles are started as /proc/self/exe, and `top` would call each of them "exe". Linux keeps
        // 15 letters of the name.
        let _ = std::fs::write("/proc/self/comm", format!("varve-{}", role.name()));

        let outcome = match self {
            RunRole::ControlPlane => run_control_plane(&options.dir),
            RunRole::Safekeeper(arguments) => arguments.run_safekeeper(),
            RunRole::Pageserver(arguments) => arguments.run_pageserver(),
            RunRole::Compute(arguments) => arguments.run_compute(),
            RunRole::Proxy(arguments) => arguments.run_proxy(),
        };
        if let Err(error) = &outcome {
            tracing::error!("{} is exiting: {error:#}", role.name());
        }
        ExitCode::from(exit_code(&outcome))
    }
}

fn start_logging() {
    let given = std::env::var("VARVE_LOG").ok();
    let given = given.and_then(|levels| levels.trim_matches([',', ' ']).parse().ok());
    let levels: Targets = given.unwrap_or_else(|| {
        let libraries = ["fuser", "object_store"].map(|library| (library, Level::WARN));
        Targets::new().with_default(Level::INFO).with_targets(libraries)
    });
    let levels = levels.with_target("wire::request_id", Level::ERROR);
    // Reporting that a line could not be written would panic, as the report goes to the same full
    // disk.
    let lines = fmt::layer().log_internal_errors(false).with_writer(std::io::stderr);
    let is_json =
        std::env::var("VARVE_LOG_FORMAT").is_ok_and(|given| given.eq_ignore_ascii_case("json"));
    let lines = if is_json {
        lines.json().flatten_event(true).with_span_list(false).boxed()
    } else {
        lines.boxed()
    };
    tracing_subscriber::registry().with(levels).with(lines).init();
}

fn raise_open_files() -> std::io::Result<()> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(OPEN_FILES, |limit| limit.min(OPEN_FILES));
    Ok(setrlimit(
        Resource::Nofile,
        Rlimit { current: current.map(|current| current.max(wanted)), maximum },
    )?)
}

/// Runs the node that `config_file` describes.
pub fn run_node(config_file: &Path) -> ExitCode {
    start_logging();
    let run = || {
        let (config, toml) = NodeConfig::read(config_file)?;
        // Each client takes two descriptors here, and the usual limit is 1024.
        raise_open_files()?;

        std::fs::create_dir_all(&config.dir)
            .with_context(|| format!("cannot make {}", config.dir.display()))?;
        let dir = config.dir.canonicalize()?;
        let is_foreign =
            Cluster::exists(&dir) && settings::read(&dir)?.node.as_ref() != Some(&config.name);
        ensure!(
            !is_foreign,
            "{} belongs to another node or cluster: give this node a folder of its own",
            dir.display()
        );

        let processes = Processes::new(&dir);
        processes.allow_start(CLUSTER)?;
        let registration =
            register(&dir, ProcessRecord::own(CONTROL_PLANE, Role::ControlPlane, "", "", &dir));
        let registration =
            registration.with_context(|| format!("the node in {} cannot start", dir.display()))?;
        keep_good_copy(&toml, &dir)?;

        let outcome = run_in_runtime(Role::ControlPlane, CancellationToken::new(), |shutdown| {
            Box::pin(agent::run_member(config, &dir, shutdown))
        });
        registration.end(exit_code(&outcome));
        outcome
    };
    exit_with(run().map(|()| ExitCode::SUCCESS))
}

/// Makes this process known to the cluster in `dir`.
fn register(dir: &Path, record: ProcessRecord) -> anyhow::Result<Registration> {
    Processes::new(dir)
        .register(ProcessRecord { socket_dir: Some(dir.join(SOCKETS_DIR)), ..record })
}

fn run_control_plane(dir: &Path) -> anyhow::Result<()> {
    let cluster = Cluster::open(dir)?;
    cluster.check_local()?;
    let record = ProcessRecord::own(
        CONTROL_PLANE,
        Role::ControlPlane,
        "",
        &cluster.settings.api,
        &cluster.dir,
    );
    let registration = register(&cluster.dir, record)?;
    raise_open_files()?;
    role_log::keep_rotating(control_plane_process::log_file(&cluster.dir))?;

    let Ended { outcome, .. } = run_until_signalled(Role::ControlPlane, |shutdown| {
        Box::pin(agent::run_founder(cluster, shutdown))
    });
    registration.end(exit_code(&outcome));
    outcome
}

impl RoleArguments {
    fn run_safekeeper(&self) -> anyhow::Result<()> {
        let config: safekeeper::Config = self.read_config()?;
        let record =
            self.record(Role::Safekeeper, &config.listen_pg, &config.listen_http, &config.data_dir);
        self.run(record, config.token_file.clone(), |shutdown| safekeeper::run(config, shutdown))
    }

    fn run_pageserver(&self) -> anyhow::Result<()> {
        // The pageserver keeps each layer open that waits for the object store.
        raise_open_files()?;
        let config: pageserver::Config = self.read_config()?;
        let record =
            self.record(Role::Pageserver, &config.listen_pg, &config.listen_http, &config.data_dir);
        let checks = pageserver::CatalogChecks {
            folders: persistence::CHECKED_FOLDERS,
            read: |bucket, tenant_id| Box::pin(catalog_store::stored_branches(bucket, tenant_id)),
        };
        self.run(record, config.token_file.clone(), |shutdown| {
            pageserver::run(config, Some(checks), shutdown)
        })
    }

    fn run_compute(&self) -> anyhow::Result<()> {
        let config: compute_ctl::Config = self.read_config()?;
        let record =
            self.record(Role::Compute, &config.listen_pg, &config.listen_http, &config.local_dir);
        self.run(record, config.token_file.clone(), |shutdown| compute_ctl::run(config, shutdown))
    }

    fn run_proxy(&self) -> anyhow::Result<()> {
        raise_open_files()?;
        let config: proxy::Config = self.read_config()?;
        let dir = self.config.parent().unwrap_or(Path::new("."));
        let record = self.record(Role::Proxy, "", wire::proxy::PROXY_API, dir);
        self.run(record, config.token_file.clone(), |shutdown| proxy::run(config, shutdown))
    }

    fn read_config<C: DeserializeOwned>(&self) -> anyhow::Result<C> {
        Toml::read(&self.config)?.parse().context("the file is not a configuration for this role")
    }

    fn record(
        &self,
        role: Role,
        listen_pg: &str,
        listen_http: &str,
        local_dir: &Path,
    ) -> ProcessRecord {
        ProcessRecord::own(
            self.id.as_deref().unwrap_or_default(),
            role,
            listen_pg,
            listen_http,
            local_dir,
        )
    }

    /// Runs a role, and registers it as a process of its cluster if it has one.
    fn run<F>(
        &self,
        record: ProcessRecord,
        token_file: PathBuf,
        start: impl FnOnce(CancellationToken) -> F,
    ) -> anyhow::Result<()>
    where
        F: Future<Output = anyhow::Result<()>>,
    {
        let role = record.role;
        let local_dir = record.local_dir.clone();
        let run = || {
            let ended = run_until_signalled(role, start);
            if role == Role::Compute && ended.outcome.is_ok() {
                compute_ctl::free_space(&local_dir);
            }
            ended
        };
        let Some(cluster_dir) = &self.cluster else { return run().outcome };

        let id = record.id.clone();
        let processes = Processes::new(cluster_dir);
        let registration = register(cluster_dir, record)?;
        own_files::keep(cluster_dir, &[&self.config, &token_file])?;
        role_log::keep_rotating(cluster_dir.join(&id).join(LOG_FILE))?;

        if settings::read(cluster_dir).is_ok_and(|settings| !settings.profile().roles_outlive_node)
        {
            control_plane_process::end_with_node(cluster_dir)?;
        } else if role == Role::Compute {
            control_plane_process::end_with_stalled_node(cluster_dir.clone())?;
        } else if role != Role::Proxy {
            control_plane_process::watch(cluster_dir.clone(), id.clone());
        }

        let Ended { outcome, was_signalled } = run();
        if role == Role::Compute && outcome.is_ok() && !was_signalled {
            // This Postgres was stopped by hand, or through the compute's own API, so it must stay
            // stopped.
            processes.keep_stopped(&id)?;
        }
        if let Err(error) = &outcome {
            background::record_error(&cluster_dir.join(&id).join(LOG_FILE), error);
        }
        registration.end(exit_code(&outcome));
        outcome
    }
}

/// How a role ended.
struct Ended {
    outcome: anyhow::Result<()>,
    /// Whether a signal had asked the role to end.
    was_signalled: bool,
}

/// 0, or a code that tells why the role failed. A compute that was fenced has a code of its own: it
/// must not be started again as it was.
fn exit_code(outcome: &anyhow::Result<()>) -> u8 {
    outcome.as_ref().err().map_or(0, compute_ctl::exit_code)
}

fn run_until_signalled<F>(role: Role, start: impl FnOnce(CancellationToken) -> F) -> Ended
where
    F: Future<Output = anyhow::Result<()>>,
{
    let shutdown = CancellationToken::new();
    let outcome = run_in_runtime(role, shutdown.clone(), start);
    let was_signalled = shutdown.is_cancelled();

    // Only a Postgres can be stopped in other ways.
    let is_expected = was_signalled || role == Role::Compute;
    let outcome = outcome
        .and_then(|()| if is_expected { Ok(()) } else { Err(anyhow!("it exited unexpectedly")) });
    Ended { outcome, was_signalled }
}

/// Cancels `shutdown` at SIGTERM or SIGINT.
fn run_in_runtime<F>(
    role: Role,
    shutdown: CancellationToken,
    start: impl FnOnce(CancellationToken) -> F,
) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let workers = match role {
        Role::Safekeeper => cores.max(safekeeper::WORKERS_MIN),
        // A page that Postgres waits for passes through several tasks, and each of them would wake
        // a second thread for nothing.
        Role::Compute => 1,
        Role::Proxy => proxy::threads(),
        Role::ControlPlane | Role::Pageserver => cores,
    };

    // The scheduler for several threads adds to the cost of each query, even with one thread.
    let mut builder = if role == Role::Proxy && workers == 1 {
        tokio::runtime::Builder::new_current_thread()
    } else {
        tokio::runtime::Builder::new_multi_thread()
    };
    let runtime = builder.worker_threads(workers).thread_name(role.name()).enable_all().build()?;

    let outcome = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let signalled = shutdown.clone();
        wire::task::spawn(async move {
            tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
            tracing::info!("asked to stop");
            signalled.cancel();
        });
        start(shutdown).await
    });
    wire::task::shut_down(runtime);
    outcome
}

/// The description of a role's API, as `docs/openapi` has it.
pub fn openapi(role: Role) -> anyhow::Result<String> {
    Ok(match role {
        Role::Proxy => anyhow::bail!("a proxy answers only its own node"),
        Role::ControlPlane => api::openapi(),
        Role::Safekeeper => safekeeper::openapi(),
        Role::Pageserver => pageserver::openapi(),
        Role::Compute => compute_ctl::openapi(),
    })
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn api_descriptions_are_checked_in() {
        for role in Role::value_variants().iter().filter(|role| **role != Role::Proxy) {
            let name = role.name();
            let file =
                Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../docs/openapi/{name}.json"));
            let checked_in = std::fs::read_to_string(&file).unwrap_or_default();
            assert!(
                checked_in.trim_end() == openapi(*role).unwrap().trim_end(),
                "an API changed: varve openapi {name} > docs/openapi/{name}.json"
            );
        }
    }

    #[test]
    fn earlier_versions_commands_run_roles() {
        for (earlier, today) in [
            (
                "varve safekeeper --config f --cluster d --id x",
                "varve role safekeeper --config f --cluster d --id x",
            ),
            (
                "varve --dir compute safekeeper --config=f",
                "varve --dir compute role safekeeper --config=f",
            ),
            ("varve pageserver --config f", "varve role pageserver --config f"),
            ("varve compute --config f", "varve role compute --config f"),
            ("varve control-plane --dir d", "varve role control-plane --dir d"),
            ("varve role compute --config f", "varve role compute --config f"),
            ("varve safekeeper --json list", "varve safekeeper --json list"),
            (
                "varve --json --dir d branch create compute",
                "varve --json --dir d branch create compute",
            ),
            ("varve", "varve"),
        ] {
            let spelling = with_current_spelling(earlier.split(' ').map(OsString::from));
            assert_eq!(
                spelling,
                today.split(' ').map(OsString::from).collect::<Vec<_>>(),
                "{earlier}"
            );
        }
    }
}
