//! `varve project`

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use catalog::project::Limits;
use catalog::{DEFAULT_PROJECT, MAIN};
use clap::{Args, Subcommand};
use control::endpoints::clients::ClientRules;
use control::endpoints::options::SizeRules;
use control::project_moves::MoveProject;
use control::projects::{ChangeProject, NewProject, ProjectInfo, ProjectState};
use control::usage::Usage;
use indicatif::BinaryBytes;
use types::{Architecture, Major};

use crate::cli::branch_script::Script;
use crate::cli::operations::restore_project::Restore;
use crate::cli::{
    Options, Session, confirm, duration, endpoint, history, moment, print, print_json, print_table,
    project_path, size, warn, word,
};

/// Subcommands of `varve project`.
#[derive(Subcommand)]
pub enum Project {
    /// Make a project with a branch 'main', and print its owner's password.
    ///
    /// Its storage is made at its first connection.
    #[command(mut_arg("architecture", |option| option.hide(true)))]
    Create {
        /// The new project's name.
        name: String,
        /// Its major of Postgres, which a node must have [default: the first project's]
        #[arg(long, value_name = "MAJOR")]
        postgres_version: Option<Major>,
        /// Give its pages checksums.
        #[arg(long)]
        data_checksums: bool,
        /// The locale of its databases, such as de_DE.UTF-8. Every host needs it, with the same
        /// version of the C library [default: text sorts by code point]
        #[arg(long)]
        locale: Option<String>,
        /// The role that owns it [default: owner]
        #[arg(long, value_name = "ROLE")]
        owner: Option<String>,
        /// Make that role a superuser, who can run programs on the hosts.
        #[arg(long)]
        superuser: bool,
        #[command(flatten)]
        settings: Settings,
    },
    /// List all projects.
    List {
        /// Only those whose names begin with this.
        #[arg(long, value_name = "TEXT")]
        prefix: Option<String>,
    },
    /// Change a project's retention period, extensions, limits or rules for clients.
    ///
    /// Endpoints take extensions and limits at their next start. 'none' removes a limit.
    #[command(mut_group("Settings", |group| group.required(true)))]
    Set {
        /// The project.
        name: String,
        #[command(flatten)]
        settings: Settings,
        /// Restart the endpoints that are awake, so that they get new limits and extensions.
        #[arg(long)]
        now: bool,
    },
    /// Show or set the SQL that runs on each new branch before anybody can connect.
    Script(Script),
    /// Move a project to a pageserver that it has to itself, or to one that it shares.
    ///
    /// Its endpoints go on running. Queries that need the pageserver wait for a moment.
    Move {
        /// The project.
        name: String,
        /// The pageserver to share, such as pageserver-2 [default: a new one, for it alone]
        #[arg(long, value_name = "PAGESERVER")]
        to: Option<String>,
    },
    /// Close a project, and delete its data after 7 days.
    Delete {
        /// The project.
        name: String,
        /// Delete its data at once and for good, which frees its name.
        #[arg(long)]
        now: bool,
    },
    /// Make a project from a backup of one, with all its branches and their history.
    Restore(Restore),
    /// Bring a deleted project back.
    Recover {
        /// The project.
        name: String,
    },
}

/// Settings of a project, given at its creation or later.
#[derive(Args)]
pub struct Settings {
    /// How far back its branches can be read and restored: 12h, 30d. A new project begins with the
    /// first one's period.
    #[arg(long, value_name = "DURATION", value_parser = duration::seconds)]
    history: Option<u64>,
    /// The extensions that its owner may create, beside those that Postgres trusts. A new project
    /// begins with pg_stat_statements,postgis,vector.
    #[arg(long, value_name = "NAME,...|none", value_parser = extensions)]
    extensions: Option<BTreeSet<String>>,
    /// The most branches that it may have.
    #[arg(long, value_name = "COUNT", value_parser = limit(count))]
    max_branches: Option<u64>,
    /// The most clients of each endpoint.
    #[arg(long, value_name = "COUNT", value_parser = limit(count))]
    max_connections: Option<u64>,
    /// The most that the tables and indexes of each branch may take: 10GB.
    #[arg(long, value_name = "SIZE", value_parser = limit(size::bytes))]
    max_size: Option<u64>,
    /// The most local disk for each endpoint.
    #[arg(long, value_name = "SIZE", value_parser = limit(size::bytes))]
    max_local_disk: Option<u64>,
    /// The most memory for each endpoint.
    #[arg(long, value_name = "SIZE", value_parser = limit(size::bytes))]
    max_memory: Option<u64>,
    /// The most processor time for each endpoint: 2, 0.5.
    #[arg(long, value_name = "CORES", value_parser = limit(size::millicores))]
    max_cpu: Option<u64>,
    /// The memory of each endpoint of a new branch [default: --max-memory]
    #[arg(long, value_name = "SIZE|default", value_parser = size::or_default(size::bytes))]
    memory: Option<u64>,
    /// The processor time of each endpoint of a new branch [default: --max-cpu]
    #[arg(long, value_name = "CORES|default", value_parser = size::or_default(size::millicores))]
    cpu: Option<u64>,
    /// Let compute units in Neon's API set an endpoint's size: 4GB and one core each.
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    compute_units: Option<bool>,
    /// After how long without work its endpoints sleep. A new project begins with 5m.
    #[arg(long, value_name = "DURATION|never", value_parser = endpoint::idle_seconds)]
    sleep_after: Option<u64>,
    /// The addresses and networks from which the proxy takes its clients: 10.0.0.0/8,192.0.2.7
    #[arg(long, value_name = "ADDRESS,...|all", value_parser = networks)]
    allow: Option<BTreeSet<String>>,
    /// Whether the proxy refuses its clients unless they use TLS.
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    require_tls: Option<bool>,
    /// Move it to hosts with this kind of processor. Before PostgreSQL 18, its indexes of pg_trgm
    /// then need REINDEX.
    #[arg(long, value_name = "x86-64|arm64")]
    architecture: Option<Architecture>,
}

/// Reads a limit as the API takes it, with 0 for `none`.
fn limit(read: fn(&str) -> Result<u64, String>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| if text.eq_ignore_ascii_case("none") { Ok(0) } else { read(text) }
}

fn count(text: &str) -> Result<u64, String> {
    let count = text.trim().parse().ok().filter(|count| *count > 0);
    count.ok_or_else(|| "give a number above 0, or 'none' for no limit".into())
}

fn extensions(text: &str) -> Result<BTreeSet<String>, String> {
    let names = text.split(',').map(str::trim).filter(|name| !["", "none"].contains(name));
    Ok(names.map(Into::into).collect())
}

fn networks(text: &str) -> Result<BTreeSet<String>, String> {
    if text.trim() == "all" {
        return Ok(BTreeSet::new());
    }
    text.split(',').map(|one| wire::proxy::parse_network(one).map(|own| own.to_string())).collect()
}

impl Settings {
    fn clients(&self) -> ClientRules {
        ClientRules {
            allowed_addresses: self.allow.clone().map(Vec::from_iter),
            require_tls: self.require_tls,
            sleep_after_seconds: self.sleep_after,
        }
    }

    fn sizes(&self) -> SizeRules {
        SizeRules {
            memory_bytes: self.memory,
            cpu_millicores: self.cpu,
            compute_units: self.compute_units,
        }
    }

    fn limits(&self) -> Limits {
        Limits {
            branches: self.max_branches,
            connections: self.max_connections,
            size_bytes: self.max_size,
            local_disk_bytes: self.max_local_disk,
            memory_bytes: self.max_memory,
            cpu_millicores: self.max_cpu,
        }
    }
}

impl Project {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let (project, text) = match self {
            Project::List { prefix } => return list(&session, prefix, options.json),
            Project::Restore(restore) => return restore.run(&session, options),
            Project::Script(script) => return script.run(&session, options),
            Project::Create {
                name,
                postgres_version,
                data_checksums,
                locale,
                owner,
                superuser,
                settings,
            } => {
                anyhow::ensure!(
                    settings.architecture.is_none(),
                    "a new project gets the architecture of the hosts: change it afterwards, with \
                     'varve project set'"
                );
                let new = NewProject {
                    name,
                    postgres_version,
                    data_checksums,
                    locale,
                    owner,
                    superuser,
                    history_seconds: settings.history,
                    limits: settings.limits(),
                    clients: settings.clients(),
                    sizes: settings.sizes(),
                    extensions: settings.extensions,
                    ..NewProject::default()
                };
                create(&session, &new)?
            }
            Project::Set { name, settings, now } => set(&session, &name, settings, now, options)?,
            Project::Move { name, to } => move_to(&session, &name, to)?,
            Project::Delete { name, now } => delete(&session, &name, now, options)?,
            Project::Recover { name } => {
                let path = format!("{}/recover", project_path(&name)?);
                let project: ProjectInfo = session.wait(session.api.post(&path, &()))?;
                let next = match project.state {
                    ProjectState::Importing => {
                        format!("Its import is not complete: varve import --project {name}")
                    }
                    _ => format!("Connect with: varve psql {name}:{MAIN}"),
                };
                (project, format!("Project '{name}' is back. {next}"))
            }
        };
        project.warnings.iter().for_each(warn);
        if options.json { print_json(&project) } else { print(text) }
    }
}

/// Begins a move, and waits for its end. The move goes on without this command.
fn move_to(
    session: &Session,
    name: &str,
    pageserver: Option<String>,
) -> anyhow::Result<(ProjectInfo, String)> {
    const POLL_INTERVAL: Duration = Duration::from_millis(100);
    const SILENCE_MAX: Duration = Duration::from_secs(10);

    let path = project_path(name)?;
    let mut project: ProjectInfo =
        session.wait(session.api.post(&format!("{path}/move"), &MoveProject { pageserver }))?;
    let mut silent_since = Some(Instant::now());
    while let Some(next) = &project.moving_to {
        if silent_since.take_if(|since| since.elapsed() >= SILENCE_MAX).is_some() {
            warn(format_args!(
                "'{name}' is still moving to {next}, also after Ctrl-C: 'varve status' shows what \
                 that waits for"
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
        project = session.wait(session.api.get(&path, &[]))?;
    }
    let how = if project.alone { "has to itself" } else { "may share with others" };
    let text = format!("Project '{name}' is on {}, which it {how}.", project.pageserver);
    Ok((project, text))
}

fn create(session: &Session, new: &NewProject) -> anyhow::Result<(ProjectInfo, String)> {
    let project: ProjectInfo = session.wait(session.api.post("/v1/projects", new))?;
    let ProjectInfo { name, postgres_version, owner, password, .. } = &project;
    let text = format!(
        "Project '{name}' has PostgreSQL {postgres_version}. Its owner is the role '{owner}', with \
         the password {}. Connect with: varve psql {name}:{MAIN}",
        password.as_deref().unwrap_or_default()
    );
    Ok((project, text))
}

fn set(
    session: &Session,
    name: &str,
    settings: Settings,
    now: bool,
    options: &Options,
) -> anyhow::Result<(ProjectInfo, String)> {
    let change = ChangeProject {
        now,
        architecture: settings.architecture,
        limits: settings.limits(),
        clients: settings.clients(),
        sizes: settings.sizes(),
        extensions: settings.extensions,
    };
    let mut project: ProjectInfo = session.wait(session.api.put(&project_path(name)?, &change))?;
    // Last, so that a command which is refused deletes no history.
    if let Some(seconds) = settings.history {
        history::set(session, name, seconds, options)?;
        project.history_seconds = seconds;
    }
    if !now
        && (change.extensions.is_some() || !(Limits { branches: None, ..change.limits }).is_empty())
    {
        warn("endpoints that run keep their extensions and limits until 'varve endpoint restart'");
    }

    let mut text = format!(
        "Project '{name}' keeps {} of history.",
        duration::in_words(project.history_seconds)
    );
    if !project.limits.is_empty() {
        text += &format!(" Its limits are {}.", limits_in_words(project.limits));
    }
    if let Some(size) = size::in_words(project.sizes.size()) {
        text += &format!(" The endpoints of its new branches get {size}.");
    }
    if project.sizes.compute_units == Some(true) {
        text += " Compute units set the sizes of its endpoints.";
    }
    if change.architecture.is_some() {
        text += &format!(" It is for hosts with {}.", project.architecture);
    }
    if !project.extensions.is_empty() {
        let names = Vec::from_iter(project.extensions.iter().cloned());
        text += &format!(" Its list of extensions: {}.", names.join(", "));
    }

    let ClientRules { allowed_addresses, require_tls, sleep_after_seconds } = &project.clients;
    if let Some(seconds) = sleep_after_seconds.filter(|seconds| *seconds > 0) {
        text += &format!(" Its --sleep-after is {}.", duration::in_words(seconds));
    }
    if let Some(list) = allowed_addresses.as_ref().filter(|list| !list.is_empty()) {
        text += &format!(" The proxy takes its clients from {}.", list.join(", "));
    }
    if *require_tls == Some(true) {
        text += " It requires TLS.";
    }
    Ok((project, text))
}

fn delete(
    session: &Session,
    name: &str,
    now: bool,
    options: &Options,
) -> anyhow::Result<(ProjectInfo, String)> {
    let path = project_path(name)?;
    confirm::ask(options, || {
        let ProjectInfo { branches, .. } = session.wait(session.api.get(&path, &[]))?;
        let when = if now { "now, and for good" } else { "in 7 days, unless it is recovered" };
        // The API refuses to delete the first project.
        Ok((name != DEFAULT_PROJECT).then(|| {
            format!(
                "This closes the project '{name}', and deletes its branches ({branches}) with all \
                 their data {when}."
            )
        }))
    })?;

    let project: ProjectInfo =
        session.wait(session.api.delete_json(&format!("{path}?now={now}")))?;
    let text = match project.recoverable_until {
        Some(time) => format!(
            "Project '{name}' is deleted. Until {}, 'varve project recover {name}' brings it back.",
            moment::in_words(time)
        ),
        None if session.wait(session.api.get::<ProjectInfo>(&path, &[])).is_err() => {
            format!("Project '{name}' is gone.")
        }
        None => format!(
            "Project '{name}' is deleted for good. Its name is free once its data is gone: 'varve \
             status' shows what that waits for."
        ),
    };
    Ok((project, text))
}

fn limits_in_words(limits: Limits) -> String {
    let size =
        |bytes: Option<u64>, what| bytes.map(|bytes| format!("{what}: {}", BinaryBytes(bytes)));
    let parts = [
        limits.branches.map(|count| format!("branches: {count}")),
        limits.connections.map(|count| format!("connections: {count}")),
        size(limits.size_bytes, "size"),
        size(limits.local_disk_bytes, "local disk"),
        size(limits.memory_bytes, "memory"),
        limits.cpu_millicores.map(|share| format!("cores: {}", share as f64 / 1000.0)),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join(", ")
}

fn list(session: &Session, prefix: Option<String>, json: bool) -> anyhow::Result<()> {
    let query = Vec::from_iter(prefix.map(|prefix| ("prefix", prefix)));
    let projects: Vec<ProjectInfo> = session.wait(session.api.get("/v1/projects", &query))?;
    if json {
        return print_json(&projects);
    }

    let rows = projects.into_iter().map(|project| {
        let state = match (project.state, project.recoverable_until) {
            (ProjectState::Deleted, Some(time)) => format!("deleted, kept until {time:.0}"),
            (state, _) => word(state),
        };
        let used = |words: fn(Usage) -> String| project.usage.map_or_else(|| "-".into(), words);
        vec![
            project.name,
            project.postgres_version.to_string(),
            state,
            project.owner,
            project.branches.to_string(),
            duration::in_words(project.history_seconds),
            used(|usage| BinaryBytes(usage.stored_bytes).to_string()),
            used(|usage| BinaryBytes(usage.wal_bytes).to_string()),
            used(|usage| format!("{} s", usage.compute_seconds)),
            limits_in_words(project.limits),
        ]
    });
    let header = [
        "PROJECT",
        "POSTGRES",
        "STATE",
        "OWNER",
        "BRANCHES",
        "HISTORY",
        "STORED",
        "WAL WRITTEN",
        "COMPUTE",
        "LIMITS",
    ];
    print_table(&header, &rows.collect::<Vec<_>>())
}
