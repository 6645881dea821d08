//! The commands. Most call the management API, and all print for people or as JSON.

pub mod api_key;
pub mod archive;
pub mod audit;
pub mod backup;
mod backup_restore;
mod backup_source;
mod backup_verify;
pub mod branch;
mod branch_script;
mod change_stream;
pub mod changes;
mod clients;
pub mod config;
mod confirm;
pub mod connection_string;
pub mod console;
mod copied_cluster;
pub mod database;
pub mod database_role;
mod diff;
pub mod doctor;
pub mod down;
mod duration;
pub mod endpoint;
pub mod history;
pub mod import;
mod import_input;
mod import_progress;
mod import_state;
pub mod init;
mod interrupt;
mod join;
pub mod key;
pub mod logs;
pub mod man;
pub mod mask;
mod moment;
pub mod node;
pub mod operations;
mod password_key;
mod progress;
pub mod project;
pub mod promote;
pub mod psql;
pub mod reference;
pub mod refresh;
mod replica;
mod restore;
pub mod role;
pub mod run;
pub mod safekeeper;
pub mod scrub;
pub mod service;
mod size;
pub mod snapshot;
mod source_server;
mod space;
pub mod spelling;
pub mod status;
pub mod store;
mod store_check;
mod temporary;
mod timestamp;
pub mod top;
pub mod up;
mod waiting;
mod warm;

use std::fmt::Display;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::Duration;

use ::node::directory::cluster::Cluster;
use ::node::directory::mistakes;
use ::node::processes::Processes;
use ::node::processes::api_client::{ApiClient, CallError};
use ::node::processes::remote_api::RemoteApi;
use anyhow::Context as _;
use catalog::clients::{ApiKey, KEY_PREFIX};
use catalog::roles::CONTROL_PLANE;
use catalog::{DEFAULT_PROJECT, branch_name};
use clap::Args;
use serde::Serialize;
use wire::http::ErrorCode;
use wire::request_id::RequestId;

/// Starting a cluster or an endpoint may take a while; a command never waits longer than this.
const TIMEOUT: Duration = Duration::from_secs(300);
/// A control plane that has just died is back within this time: the storage roles start it again.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);
/// A healthy control plane answers within this time.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// What a shell sees when a signal ends a program because its output pipe was closed.
const EXIT_CLOSED_PIPE: u8 = 141;
const DEFAULT_DIR: &str = ".varve";

/// No option takes it, since all users of a machine can see the arguments of a process.
static API_KEY: LazyLock<String> =
    LazyLock::new(|| std::env::var("VARVE_API_KEY").unwrap_or_default().trim().to_owned());

/// Options of every command.
#[derive(Args)]
pub struct Options {
    /// The cluster's directory, or that of this host's node. All commands but up, down and node
    /// look for the default in the folders above too.
    #[arg(long, global = true, default_value = DEFAULT_DIR, value_name = "DIR", env = "VARVE_DIR")]
    pub dir: PathBuf,
    /// The project, for commands about branches and their settings. A branch can also be named
    /// PROJECT:BRANCH [default: that of the API key, or else the first, 'default']
    #[arg(long, global = true, value_name = "PROJECT", env = "VARVE_PROJECT")]
    project: Option<String>,
    /// Work on a cluster on other machines, with the key in VARVE_API_KEY
    #[arg(long, global = true, value_name = "URL", env = "VARVE_API")]
    api: Option<String>,
    /// With --api: a file with what 'varve ca' prints [default: the authorities that this machine
    /// trusts]
    #[arg(long, global = true, value_name = "FILE", env = "VARVE_CA_FILE")]
    ca_file: Option<String>,
    /// Print JSON.
    #[arg(long, global = true)]
    pub json: bool,
    /// Do not ask before data is deleted. Without a terminal there is no question.
    #[arg(long, short, global = true, env = "VARVE_YES", value_parser = yes_or_no)]
    pub yes: bool,
}

impl Options {
    /// If the usual directory is not there, that of the nearest folder above, as git finds it.
    /// Another user's does not count: it could lead our passwords and data to that user.
    pub fn dir_above(&self) -> Option<PathBuf> {
        if self.dir != Path::new(DEFAULT_DIR) || self.dir.exists() {
            return None;
        }
        let here = std::env::current_dir().unwrap_or_default();
        let mut above = here.ancestors().map(|folder| folder.join(DEFAULT_DIR));
        let is_ours = |dir: &PathBuf| {
            let own = rustix::process::geteuid().as_raw();
            rustix::fs::lstat(dir).is_ok_and(|status| status.st_uid == own) && Cluster::exists(dir)
        };
        above.find(is_ours)
    }

    /// The project that the command means. An empty variable counts as one that is not set.
    pub fn project(&self) -> &str {
        let of_key = || self.api().and_then(|_| ApiKey::project_in(&API_KEY));
        self.named_project().or_else(of_key).unwrap_or(DEFAULT_PROJECT)
    }

    /// The options for another cluster on this machine, about which nothing is asked.
    fn for_dir(&self, dir: &Path) -> Options {
        Options {
            dir: dir.into(),
            project: None,
            api: None,
            ca_file: None,
            json: self.json,
            yes: true,
        }
    }

    /// The project that the user has named, if any.
    pub fn named_project(&self) -> Option<&str> {
        self.project.as_deref().filter(|name| !name.is_empty())
    }

    /// The address of the cluster, if that is on other machines.
    pub fn api(&self) -> Option<&str> {
        self.api.as_deref().filter(|url| !url.is_empty())
    }

    /// The file with the authority of that cluster.
    pub fn ca_file(&self) -> Option<&Path> {
        self.ca_file.as_deref().filter(|file| !file.is_empty()).map(Path::new)
    }

    /// The full name of the branch that the user calls `name`.
    pub fn branch(&self, name: &str) -> String {
        let project = branch_name::prefix(name).map_or(self.project(), |(project, _)| project);
        branch_name::full(project, name)
    }
}

/// The path of a project in the management API.
pub fn project_path(project: &str) -> anyhow::Result<String> {
    anyhow::ensure!(
        !["", ".", ".."].contains(&project),
        "'{project}' is not a project's name: 'varve project list' shows all"
    );
    Ok(format!("/v1/projects/{}", branch_name::encode(project)))
}

/// The path of a project's `route`. The first project has the paths that earlier versions know.
pub fn path_in(project: &str, route: &str) -> anyhow::Result<String> {
    let prefix = if project == DEFAULT_PROJECT { "/v1".into() } else { project_path(project)? };
    Ok(format!("{prefix}/{route}"))
}

/// The path of the branch with this full name, among the `branches` or the `endpoints`.
pub fn path_among(kind: &str, name: &str) -> anyhow::Result<String> {
    let segment = branch_name::in_url(branch_name::short(name))?;
    path_in(branch_name::project(name), &format!("{kind}/{segment}"))
}

/// Reads `VARVE_YES`. An empty variable counts as one that is not set.
fn yes_or_no(text: &str) -> Result<bool, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "1" | "y" | "yes" | "t" | "true" | "on" => Ok(true),
        "" | "0" | "n" | "no" | "f" | "false" | "off" => Ok(false),
        _ => Err("set VARVE_YES to 1 or 0".into()),
    }
}

/// The cluster is there, but its management API is not.
#[derive(Debug, thiserror::Error)]
pub enum NotRunning {
    /// On one machine.
    #[error("the cluster in {0} is not running: start it with 'varve up'")]
    Cluster(String),
    /// On one machine, whose other processes run.
    #[error("the control plane in {0} is not running: start it with 'varve up'")]
    ControlPlane(String),
    /// On one of several hosts.
    #[error(
        "the node '{0}' is not running: start it with 'varve node --config FILE', or use another \
         host"
    )]
    Node(String),
}

/// A connection to the management API of a cluster, with a runtime to wait on it.
pub struct Session {
    /// The cluster's directory, unless the cluster is on other machines.
    local: Option<Cluster>,
    /// Its API.
    pub api: ApiClient,
    runtime: tokio::runtime::Runtime,
}

impl Session {
    /// Opens the cluster, which must be running, and warns of mistakes in its files.
    pub fn open(options: &Options) -> anyhow::Result<Session> {
        let session = Session::connect(options)?;
        session.local.iter().flat_map(mistakes::find).for_each(|mistake| warn(mistake.message));
        Ok(session)
    }

    /// The cluster's directory.
    pub fn cluster(&self) -> anyhow::Result<&Cluster> {
        self.local.as_ref().context("this needs one of the cluster's hosts")
    }

    /// Whether the cluster is known to be run by `varve up`.
    pub fn is_made_by_up(&self) -> bool {
        self.local.as_ref().is_some_and(|cluster| cluster.settings.node.is_none())
    }

    /// As [`Session::open`] without warnings, for commands that show all problems anyway.
    pub fn connect(options: &Options) -> anyhow::Result<Session> {
        if let Some(url) = options.api() {
            anyhow::ensure!(
                API_KEY.starts_with(KEY_PREFIX)
                    && API_KEY.bytes().all(|one| one.is_ascii_graphic()),
                "--api needs a key in VARVE_API_KEY: 'varve api-key create' makes one"
            );
            let remote = RemoteApi::new(url, options.ca_file())?;
            return Session::with(None, ApiClient::remote(remote, API_KEY.clone(), TIMEOUT));
        }

        let cluster = Cluster::open(&options.dir)?;
        let processes = Processes::new(&cluster.dir);
        check_not_renamed(&processes)?;
        let session = Session::new(cluster)?;

        let deadline = std::time::Instant::now() + RETURN_TIMEOUT;
        while !processes.is_running(CONTROL_PLANE) || !session.has_answer() {
            let is_late = std::time::Instant::now() > deadline;
            if is_late && processes.is_running(CONTROL_PLANE) {
                // The call that follows says what is wrong.
                break;
            }

            let is_watched = processes.list().iter().any(|process| process.running);
            if is_late || processes.is_stopped(CONTROL_PLANE) || !is_watched {
                // 'varve up' tells why it does not start.
                let dir = options.dir.display().to_string();
                return Err(match session.cluster()?.settings.node.clone() {
                    Some(name) => NotRunning::Node(name),
                    None if is_watched => NotRunning::ControlPlane(dir),
                    None => NotRunning::Cluster(dir),
                }
                .into());
            }

            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(session)
    }

    fn new(cluster: Cluster) -> anyhow::Result<Session> {
        // Report an unusable key here, rather than as a refusal of the API.
        cluster.issuer()?;
        let api = ApiClient::of_control_plane(&cluster, TIMEOUT);
        Session::with(Some(cluster), api)
    }

    fn with(local: Option<Cluster>, api: ApiClient) -> anyhow::Result<Session> {
        let given = std::env::var("VARVE_REQUEST_ID").ok().and_then(|id| RequestId::parse(&id));
        given.unwrap_or_else(RequestId::random).set_for_process();

        Ok(Session {
            local,
            api,
            runtime: tokio::runtime::Builder::new_current_thread().enable_all().build()?,
        })
    }

    /// Whether the API answers soon. The call that follows may take longer.
    fn has_answer(&self) -> bool {
        let check = async {
            tokio::time::timeout(HEALTH_CHECK_TIMEOUT, self.api.get_bytes("/healthz", &[])).await
        };
        self.block_on(check).is_ok_and(|answer| answer.is_ok())
    }

    /// Waits for any other work.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Waits for a call of the API. If that takes long, standard error tells what is wrong in the
    /// cluster.
    pub fn wait<T>(&self, call: impl Future<Output = Result<T, CallError>>) -> anyhow::Result<T> {
        let call = waiting::with_reports(&self.api, |line| warn(line), call);
        Ok(self.block_on(interrupt::wait(call))??)
    }

    /// The same for a call that an interrupted command needs in order to clean up.
    fn wait_despite_signal<T>(
        &self,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> anyhow::Result<T> {
        let call = waiting::with_reports(&self.api, |line| warn(line), call);
        Ok(self.block_on(interrupt::wait_for_cleanup(call))??)
    }
}

/// Prints a line. A closed pipe or a full disk is an error like any other.
pub fn print(line: impl Display) -> anyhow::Result<()> {
    let mut output = std::io::stdout().lock();
    writeln!(output, "{line}")?;
    Ok(output.flush()?)
}

/// The name of a process with the colon that its file name cannot have. Commands take both forms.
fn as_typed(process: &str) -> String {
    process.replace("%3A", ":")
}

/// Prints a line that is not part of a command's output, to standard error.
pub fn warn(line: impl Display) {
    // If that fails, there is nowhere else to say it.
    let _ = writeln!(std::io::stderr(), "varve: {line}");
}

/// Waits for work that needs no running cluster.
fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}

/// The word that JSON has for a state, so that tables and JSON agree.
fn word(state: impl Serialize) -> String {
    let json = serde_json::to_value(state).unwrap_or_default();
    json.as_str().unwrap_or_default().to_owned()
}

/// The inverse of [`word`], for the value of an option.
fn from_word<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, String> {
    serde_json::from_value(text.trim().into()).map_err(|error| error.to_string())
}

/// Fails if the cluster's directory was renamed while it ran. Its processes know only the old name.
fn check_not_renamed(processes: &Processes) -> anyhow::Result<()> {
    let Some(own) = processes.find(CONTROL_PLANE).filter(|own| own.running) else { return Ok(()) };
    // A container has the directory under another name, and its processes under other numbers.
    let pid = own.record.pid.to_string();
    let mounts = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/mnt")).ok();
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    let has_same_view = name.starts_with("varve") && mounts(&pid) == mounts("self");
    anyhow::ensure!(
        !has_same_view || Cluster::exists(&own.record.local_dir),
        "this cluster was started in {}, and its directory has been renamed since: run 'varve \
         down' and 'varve up' here",
        own.record.local_dir.display()
    );
    Ok(())
}

/// Prints a value as JSON.
pub fn print_json(value: &impl Serialize) -> anyhow::Result<()> {
    print(serde_json::to_string_pretty(value)?)
}

/// Prints rows in columns as wide as they need.
pub fn print_table(header: &[&str], rows: &[Vec<String>]) -> anyhow::Result<()> {
    let width = |column: usize| {
        rows.iter()
            .map(|row| row[column].chars().count())
            .chain([header[column].len()])
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..header.len()).map(width).collect();
    let line = |cells: Vec<&str>| {
        let padded: Vec<String> =
            cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        print(padded.join("  ").trim_end())
    };

    line(header.to_vec())?;
    rows.iter().try_for_each(|row| line(row.iter().map(String::as_str).collect()))
}

/// Reports an error, and chooses the exit code that `main` documents.
pub fn exit_with(outcome: anyhow::Result<ExitCode>) -> ExitCode {
    let code = outcome.unwrap_or_else(|error| report_error(&error));
    interrupt::end_process();
    code
}

fn report_error(error: &anyhow::Error) -> ExitCode {
    if error
        .downcast_ref::<std::io::Error>()
        .is_some_and(|error| error.kind() == ErrorKind::BrokenPipe)
    {
        return ExitCode::from(EXIT_CLOSED_PIPE);
    }

    warn(format_args!("{error:#}"));
    let call = error.downcast_ref::<CallError>();
    if call.is_some_and(|error| error.has_code(ErrorCode::PathNotFound)) {
        warn("the cluster seems to run an earlier version than this command: upgrade it first");
    }

    if matches!(call, Some(CallError::Refused { status, .. }) if status.as_u16() == 500)
        && let Some(id) = RequestId::current()
    {
        warn(format_args!("the cluster's logs may have more under the request id {}", id.as_str()));
    }

    ExitCode::from(exit_code(error))
}

/// The message of an error that another process has had, and its [`exit_code`].
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct WithExitCode(String, u8);

fn exit_code(error: &anyhow::Error) -> u8 {
    match error.downcast_ref::<CallError>() {
        Some(error) if error.is_not_found() && !error.has_code(ErrorCode::PathNotFound) => 3,
        Some(CallError::Refused { status, .. }) if status.as_u16() == 503 => 4,
        Some(CallError::Unreachable { .. }) => 4,
        _ if error.is::<NotRunning>() => 4,
        _ => error.downcast_ref().map_or(1, |WithExitCode(_, code)| *code),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_yes_skips_questions() {
        let read = ["1", "TRUE", "", "off", "maybe"].map(|text| yes_or_no(text).ok());
        assert_eq!(read, [Some(true), Some(true), Some(false), Some(false), None]);
    }
}
