//! `varve endpoint`

use anyhow::{Context as _, ensure};
use catalog::roles::EndpointKind;
use clap::{ArgGroup, Args, Subcommand};
use control::endpoints::options::ChangeEndpoint;
use control::endpoints::sleep::SetSleep;
use control::endpoints::{Endpoint as EndpointRecord, EndpointState};
use serde::Serialize;
use wire::http::ErrorCode;
use wire::problems::{Problem, ProblemCode};

use crate::cli::clients::Clients;
use crate::cli::replica::{self, Which};
use crate::cli::size;
use crate::cli::{
    Options, Session, duration, path_among, path_in, print, print_json, print_table, warm, warn,
    word,
};

/// Names one endpoint.
#[derive(Args)]
pub struct EndpointName {
    /// The branch; --branch BRANCH says the same.
    #[arg(default_value = "main")]
    branch: String,
    #[command(flatten)]
    which: Which,
    /// Its first replica, as a standby: the next primary starts where that runs, with its pages.
    #[arg(long)]
    standby: bool,
}

/// Subcommands of `varve endpoint`.
#[derive(Subcommand)]
pub enum Endpoint {
    /// Start a branch's Postgres; returns once it accepts connections.
    ///
    /// Like 'restart', it prints the endpoint's problems, such as settings that were left out.
    Start(EndpointName),
    /// Stop it until a command starts it again; all data stays.
    Stop(EndpointName),
    /// Stop and start it. If something is missing that a start needs, it goes on running.
    Restart(EndpointName),
    /// Start it, and fetch the branch's pages to its disk ahead of their use, as far as they fit.
    ///
    /// Clients can work meanwhile. After Ctrl-C the endpoint goes on fetching.
    Warm {
        /// The branch; --branch BRANCH says the same.
        #[arg(default_value = "main")]
        branch: String,
    },
    /// Set an endpoint's memory and CPU, and after how long without work it sleeps.
    Set(Set),
    /// List an endpoint's clients, pooled ones too, or disconnect them.
    Clients(Clients),
    /// List the endpoints of a project.
    List,
}

/// Options of `varve endpoint set`.
#[derive(Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
pub struct Set {
    /// The branch; --branch BRANCH says the same.
    #[arg(default_value = "main")]
    branch: String,
    #[command(flatten)]
    which: Which,
    /// A time such as 5m, 'never', or 'default' for that of the project. Without --replica it
    /// counts for all endpoints of the branch.
    #[arg(long, value_name = "DURATION|never|default", value_parser = sleep_after)]
    #[arg(group = "change")]
    sleep_after: Option<SetSleep>,
    /// Its memory, such as 4GB. Postgres's buffers follow it.
    #[arg(long, value_name = "SIZE|default", value_parser = size::or_default(size::bytes))]
    #[arg(group = "change")]
    memory: Option<u64>,
    /// Its processor time, such as 2 or 0.5.
    #[arg(long, value_name = "CORES|default", value_parser = size::or_default(size::millicores))]
    #[arg(group = "change")]
    cpu: Option<u64>,
    /// Restart it with the new size if it is awake, which disconnects its clients.
    #[arg(long)]
    now: bool,
}

/// Reads a time of idleness as the API takes it, with 0 for `never`.
pub fn idle_seconds(text: &str) -> Result<u64, String> {
    if ["never", "none", "off"].contains(&text.trim()) {
        return Ok(0);
    }
    duration::seconds(text).map_err(|error| error.to_string())
}

fn sleep_after(text: &str) -> Result<SetSleep, String> {
    Ok(SetSleep { seconds: (text.trim() != "default").then(|| idle_seconds(text)).transpose()? })
}

/// What `start`, `stop` and `restart` print with `--json`.
#[derive(Serialize)]
struct Outcome {
    #[serde(flatten)]
    endpoint: EndpointRecord,
    /// What is wrong with the running endpoint, such as settings that its start left out.
    problems: Vec<Problem>,
}

impl Endpoint {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let (name, verb) = match self {
            Endpoint::Start(name) => (name, "start"),
            Endpoint::Stop(name) => (name, "stop"),
            Endpoint::Restart(name) => (name, "restart"),
            Endpoint::Set(set) => return set.run(&session, options),
            Endpoint::Clients(clients) => return clients.run(&session, options),
            Endpoint::Warm { branch } => {
                let branch = options.branch(&branch);
                let endpoint = start(&session, &branch, EndpointKind::Primary)?;
                for problem in problems_of(&session, &path_among("endpoints", &branch)?, &endpoint)
                {
                    warn(&problem.message);
                }
                return warm::run(&session, &branch, options);
            }
            Endpoint::List => return list(&session, options),
        };

        let path = path_among("endpoints", &options.branch(&name.branch))?;
        let which = name.which.kind().query() + if name.standby { "&standby=true" } else { "" };
        let endpoint = change(&session, &path, verb, &which)?;

        let problems = problems_of(&session, &path, &endpoint);
        for problem in &problems {
            warn(&problem.message);
        }
        if options.json {
            return print_json(&Outcome { endpoint, problems });
        }

        // A standby that is stopped is an ordinary replica again.
        let kind = if name.standby { "standby".into() } else { in_words(&endpoint) };
        let address = endpoint.connection_string.unwrap_or_default();
        print(
            format!(
                "The {kind} of '{}' is {}. {address}",
                options.branch(&name.branch),
                word(endpoint.state)
            )
            .trim_end(),
        )
    }
}

/// What is wrong with `endpoint` if it runs, and else what its stop has lost. The command has
/// succeeded, so a failure to find out is only a warning.
fn problems_of(session: &Session, path: &str, endpoint: &EndpointRecord) -> Vec<Problem> {
    let ask = || -> anyhow::Result<Vec<Problem>> {
        let path = format!("{path}/problems?{}", kind_of(endpoint).query());
        session.wait(session.api.get(&path, &[]))
    };
    if endpoint.state == EndpointState::Stopped {
        let is_loss = |problem: &Problem| problem.code == ProblemCode::UnloggedEmptied;
        return ask().into_iter().flatten().filter(is_loss).collect();
    }

    ask().unwrap_or_else(|error| {
        warn(format!(
            "'varve status' tells whether the start left out a setting. Asking for that failed: \
             {error:#}"
        ));
        Vec::new()
    })
}

/// An earlier version tells no number.
fn kind_of(endpoint: &EndpointRecord) -> EndpointKind {
    if endpoint.replica {
        EndpointKind::Replica(endpoint.number.max(1))
    } else {
        EndpointKind::Primary
    }
}

fn in_words(endpoint: &EndpointRecord) -> String {
    match kind_of(endpoint) {
        _ if endpoint.standby => "standby".into(),
        EndpointKind::Primary => "endpoint".into(),
        EndpointKind::Replica(number) => format!("read {}", replica::name(number)),
    }
}

impl Set {
    fn run(self, session: &Session, options: &Options) -> anyhow::Result<()> {
        let branch = options.branch(&self.branch);
        let path = path_among("endpoints", &branch)?;
        let kind = self.which.kind();
        let resizes = self.memory.or(self.cpu).is_some();
        let mut of_branch = self.sleep_after;
        let mut answer: Option<EndpointRecord> = None;
        if resizes || kind.is_replica() {
            let sleep = if kind.is_replica() { of_branch.take() } else { None };
            let change = ChangeEndpoint {
                memory_bytes: self.memory,
                cpu_millicores: self.cpu,
                sleep,
                now: self.now && resizes,
            };
            answer = session.wait(session.api.put(&format!("{path}?{}", kind.query()), &change))?;
        }
        if let Some(sleep) = of_branch {
            answer = session.wait(session.api.put(&format!("{path}/sleep"), &sleep))?;
        }

        let endpoint = answer.context("there is nothing to set")?;
        if resizes && endpoint.state == EndpointState::Running {
            if self.now {
                problems_of(session, &path, &endpoint)
                    .iter()
                    .for_each(|problem| warn(&problem.message));
            } else {
                warn("it keeps its present size until its next start, or 'varve endpoint restart'");
            }
        }
        if options.json {
            return print_json(&endpoint);
        }
        let own = format!("The {} of '{branch}'", in_words(&endpoint));
        if resizes {
            let size = size::in_words(endpoint.size).unwrap_or_else(|| "all of its host".into());
            print(format_args!("{own} may use {size}."))?;
        }
        let (who, verb) = if kind.is_replica() {
            (own, "sleeps")
        } else {
            (format!("The endpoints of '{branch}'"), "sleep")
        };
        match endpoint.sleep_after_seconds.map(duration::in_words) {
            _ if self.sleep_after.is_none() => Ok(()),
            Some(time) => print(format_args!("{who} {verb} after {time} without work.")),
            None => print(format_args!("{who} never {verb}.")),
        }
    }
}

/// Prints the endpoints of the project.
pub fn list(session: &Session, options: &Options) -> anyhow::Result<()> {
    let path = path_in(options.project(), "endpoints")?;
    let endpoints: Vec<EndpointRecord> = session.wait(session.api.get(&path, &[]))?;
    if options.json {
        return print_json(&endpoints);
    }

    // Only the first project has ports of its own.
    let has_strings = endpoints.iter().any(|endpoint| endpoint.connection_string.is_some());
    let rows = endpoints.into_iter().map(|endpoint| {
        let kind = if endpoint.standby {
            "standby".into()
        } else {
            replica::name(kind_of(&endpoint).number())
        };
        let mut state = match endpoint.node {
            _ if endpoint.state == EndpointState::Asleep => word(endpoint.state),
            Some(node) if endpoint.starting => format!("starting on {node}"),
            None if endpoint.starting => "starting".into(),
            Some(node) if endpoint.state == EndpointState::Running => format!("running on {node}"),
            Some(node) if endpoint.node_is_down => format!("on {node}, which does not answer"),
            Some(node) => format!("starting on {node}"),
            None if endpoint.state == EndpointState::Stopped && endpoint.should_run => {
                "down ('varve status' says why)".into()
            }
            None => word(endpoint.state),
        };
        if let Some(script) = endpoint.script {
            state = script.in_words().into();
        } else if !endpoint.kept_awake_by.is_empty() {
            state += &format!(" ({})", endpoint.kept_awake_by.join("; "));
        }
        let size = match endpoint.present_size {
            Some(present) => [present, endpoint.size]
                .map(|size| size::in_words(size).unwrap_or_else(|| "no limit".into()))
                .join(", after a restart "),
            None => size::in_words(endpoint.size).unwrap_or_default(),
        };
        let mut row = vec![endpoint.branch, kind, state, endpoint.id, size];
        row.extend(has_strings.then(|| endpoint.connection_string.unwrap_or_default()));
        row
    });
    let mut header = vec!["BRANCH", "KIND", "STATE", "ID", "SIZE"];
    header.extend(has_strings.then_some("CONNECTION STRING"));
    print_table(&header, &Vec::from_iter(rows))
}

/// Starts an endpoint of the branch with this full name if needed, and returns it running.
pub fn start(
    session: &Session,
    branch: &str,
    kind: EndpointKind,
) -> anyhow::Result<EndpointRecord> {
    let path = path_among("endpoints", branch)?;

    let endpoint = change(session, &path, "start", &kind.query())?;
    ensure!(
        endpoint.state != EndpointState::Stopped,
        "the endpoint stopped again right after its start: 'varve logs {branch}' shows its log"
    );
    Ok(endpoint)
}

/// Starts, stops or restarts an endpoint at `path`, and waits for as long as its script runs.
fn change(
    session: &Session,
    path: &str,
    verb: &str,
    query: &str,
) -> anyhow::Result<EndpointRecord> {
    let call = async |verb| session.api.post(&format!("{path}/{verb}?{query}"), &()).await;
    session.wait(async {
        let mut outcome = call(verb).await;
        // Each call waits for about a minute.
        while outcome.as_ref().is_err_and(|error| error.has_code(ErrorCode::ScriptRunning)) {
            outcome = call("start").await;
        }
        outcome
    })
}
