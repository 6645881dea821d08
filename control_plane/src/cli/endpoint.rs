//! `varve endpoint`

use anyhow::ensure;
use catalog::roles::EndpointKind;
use clap::{Args, Subcommand};
use control::endpoints::sleep::SetSleep;
use control::endpoints::{Endpoint as EndpointRecord, EndpointState};
use serde::Serialize;
use wire::http::ErrorCode;
use wire::problems::{Problem, ProblemCode};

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
    /// Its read replica instead: a hot standby that follows what is committed.
    #[arg(long)]
    replica: bool,
    /// The same, as a standby: the next primary starts where it runs, with the pages that it has.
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
    /// Set after how long without work a branch's endpoints sleep. The next client wakes them.
    Set {
        /// The branch; --branch BRANCH says the same.
        #[arg(default_value = "main")]
        branch: String,
        /// A time such as 5m, 'never', or 'default' for that of the project.
        #[arg(long, value_name = "DURATION|never|default", value_parser = sleep_after)]
        sleep_after: SetSleep,
    },
    /// List the endpoints of a project.
    List,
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
            Endpoint::Set { branch, sleep_after } => {
                return set_sleep(&session, &options.branch(&branch), sleep_after, options);
            }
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
        let which =
            if name.standby { "standby=true".into() } else { format!("replica={}", name.replica) };
        let endpoint = change(&session, &path, verb, &which)?;

        let problems = problems_of(&session, &path, &endpoint);
        for problem in &problems {
            warn(&problem.message);
        }
        if options.json {
            return print_json(&Outcome { endpoint, problems });
        }

        let kind = if endpoint.standby {
            "standby"
        } else if endpoint.replica {
            "read replica"
        } else {
            "endpoint"
        };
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
        let path = format!("{path}/problems");
        session.wait(session.api.get(&path, &[("replica", endpoint.replica.to_string())]))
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

fn set_sleep(
    session: &Session,
    branch: &str,
    sleep: SetSleep,
    options: &Options,
) -> anyhow::Result<()> {
    let path = format!("{}/sleep", path_among("endpoints", branch)?);
    let endpoint: EndpointRecord = session.wait(session.api.put(&path, &sleep))?;
    if options.json {
        return print_json(&endpoint);
    }
    match endpoint.sleep_after_seconds.map(duration::in_words) {
        Some(time) => {
            print(format_args!("The endpoints of '{branch}' sleep after {time} without work."))
        }
        None => print(format_args!("The endpoints of '{branch}' never sleep.")),
    }
}

fn list(session: &Session, options: &Options) -> anyhow::Result<()> {
    let path = path_in(options.project(), "endpoints")?;
    let endpoints: Vec<EndpointRecord> = session.wait(session.api.get(&path, &[]))?;
    if options.json {
        return print_json(&endpoints);
    }

    let rows = endpoints.into_iter().map(|endpoint| {
        let kind = if endpoint.standby {
            "standby"
        } else if endpoint.replica {
            "replica"
        } else {
            "primary"
        };
        let mut state = match endpoint.node {
            _ if endpoint.state == EndpointState::Asleep => word(endpoint.state),
            Some(node) if endpoint.state == EndpointState::Running => format!("running on {node}"),
            Some(node) if endpoint.node_is_down => format!("on {node}, which does not answer"),
            Some(node) => format!("starting on {node}"),
            None => word(endpoint.state),
        };
        if let Some(script) = endpoint.script {
            state = script.in_words().into();
        } else if !endpoint.kept_awake_by.is_empty() {
            state += &format!(" ({})", endpoint.kept_awake_by.join("; "));
        }
        let url = endpoint.connection_string.unwrap_or_default();
        vec![endpoint.branch, kind.into(), state, endpoint.id, url]
    });
    print_table(&["BRANCH", "KIND", "STATE", "ID", "CONNECTION STRING"], &rows.collect::<Vec<_>>())
}

/// Starts an endpoint of the branch with this full name if needed, and returns it running.
pub fn start(
    session: &Session,
    branch: &str,
    kind: EndpointKind,
) -> anyhow::Result<EndpointRecord> {
    let path = path_among("endpoints", branch)?;
    let is_replica = kind == EndpointKind::Replica;
    let endpoint = change(session, &path, "start", &format!("replica={is_replica}"))?;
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
