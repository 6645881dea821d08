//! What is wrong in a cluster: problems with the process that each was noticed in, for programs and
//! for people.

pub mod store_outage;

use std::collections::BTreeMap;

use catalog::Catalog;
use catalog::roles::EndpointKind;
use node::processes::api_client::{CallError, root_cause};
use serde::{Deserialize, Serialize};
use types::Message;
use wire::problems::{Problem, ProblemCode};

/// The problems whose subject is the name of a branch.
const ABOUT_A_BRANCH: [ProblemCode; 5] = [
    ProblemCode::BranchExpired,
    ProblemCode::BranchIncomplete,
    ProblemCode::HistoryPending,
    ProblemCode::LostByFailover,
    ProblemCode::SourceDiffers,
];

/// One thing that is wrong, and who says so.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ClusterProblem {
    /// The process that it was noticed in, or that it is about.
    pub process: String,
    /// What is wrong.
    #[serde(flatten)]
    pub problem: Problem,
    /// Its project, if it concerns only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

impl ClusterProblem {
    /// The project of the endpoint, the timeline or the branch that the problem is about.
    fn find_project(&self, catalog: &Catalog) -> Option<String> {
        let Problem { code, subject, .. } = &self.problem;
        // On several hosts, " on NODE" follows the process.
        let of_endpoint =
            |id: &str| catalog.branches.named(&EndpointKind::of_process(id.split(' ').next()?)?.1);
        let branch = if ABOUT_A_BRANCH.iter().any(|known| *code == *known) {
            catalog.branches.named(subject)
        } else {
            let of_timeline = || catalog.branches.get(subject.parse().ok()?);
            let of_id = || catalog.branches.live(catalog.endpoint_with(subject)?.0);
            let of_process = of_endpoint(&self.process).or_else(|| of_endpoint(subject));
            of_process.or_else(of_timeline).or_else(of_id)
        };
        branch.map(|branch| branch.project().into())
    }
}

/// Collects problems during one check of the cluster.
#[derive(Default)]
pub struct Findings(pub Vec<ClusterProblem>);

impl Findings {
    /// Adds one problem. `subject` is empty if the whole process is concerned.
    pub fn add(
        &mut self,
        process: &str,
        code: ProblemCode,
        subject: &str,
        message: impl Into<Message>,
    ) {
        let problem = Problem::new(code, subject, message);
        self.0.push(ClusterProblem { process: process.into(), problem, project: None });
    }

    /// Adds what a process reports itself.
    pub fn add_all(&mut self, process: &str, problems: Vec<Problem>) {
        self.0.extend(problems.into_iter().map(|problem| ClusterProblem {
            process: process.into(),
            problem,
            project: None,
        }));
    }

    /// Adds that a running process did not answer in time.
    pub fn add_no_answer(&mut self, process: &str, error: &CallError) {
        // Among nodes the address is a relay's, which means nothing to users.
        let reason = match error {
            CallError::Unreachable { cause, .. } => root_cause(&**cause),
            CallError::Refused { .. } => error.to_string(),
        };
        let message = format!(
            "it runs and does not answer: {reason}. Its log may tell why. If it hangs, end it with \
             kill -9, and it is started again"
        );
        self.add(process, ProblemCode::NoAnswer, "", message);
    }

    /// Drops the pageserver's complaints that it gets no WAL of a timeline which awaits its
    /// recovery. The plan or another problem names that.
    pub fn excuse_recoveries(&mut self, catalog: &Catalog) {
        self.0.retain(|ClusterProblem { problem, .. }| {
            let branch = problem.subject.parse().ok().and_then(|id| catalog.branches.get(id));
            let lacks_wal = problem.code == ProblemCode::IngestWaiting
                || problem.code == ProblemCode::TimelineTrouble;
            !(lacks_wal && branch.is_some_and(|branch| branch.awaits_recovery()))
        });
    }

    /// Fills in the project of each problem.
    pub fn name_projects(&mut self, catalog: &Catalog) {
        self.0.iter_mut().for_each(|found| found.project = found.find_project(catalog));
    }

    /// The problems for people: with names of branches instead of timeline ids, and once for all
    /// processes that say the same. `branches` has the names by timeline id.
    pub fn in_words(&self, branches: &BTreeMap<String, &str>) -> Vec<String> {
        let mut texts: Vec<(String, Vec<&str>)> = Vec::new();
        let mut indexes = BTreeMap::new();
        for ClusterProblem { process, problem, .. } in
            self.0.iter().filter(|one| !self.repeats(one))
        {
            let message = &problem.message;
            let text = match branches.get(&problem.subject) {
                Some(branch) => format!(" ('{branch}'): {message}"),
                None => format!(": {message}"),
            };

            let index = *indexes.entry(text.clone()).or_insert(texts.len());
            match texts.get_mut(index) {
                Some((_, processes)) if processes.last() == Some(&process.as_str()) => {}
                Some((_, processes)) => processes.push(process),
                None => texts.push((text, vec![process])),
            }
        }

        texts.into_iter().map(|(text, processes)| processes.join(", ") + &text).collect()
    }

    /// Whether `found` says what another problem says too. An endpoint without a quorum reports
    /// that under two codes, and programs may rely on either.
    fn repeats(&self, found: &ClusterProblem) -> bool {
        let is_cause = |other: &ClusterProblem| {
            other.process == found.process && other.problem.code == ProblemCode::NoQuorum
        };
        found.problem.code == ProblemCode::Waiting
            && found.problem.subject.is_empty()
            && self.0.iter().any(is_cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_has_the_project_of_its_endpoint_or_timeline_or_branch() {
        let catalog = catalog::testing::catalog();
        let dev = catalog.branch("dev").unwrap();
        let timeline = dev.timeline_id.to_string();
        let endpoint = catalog.endpoint_id(dev.branch_id, EndpointKind::Primary);
        for (process, code, subject, has_project) in [
            ("endpoint-dev on n1", ProblemCode::SlotLost, "slot", true),
            ("n1", ProblemCode::ScriptFailed, "endpoint-dev", true),
            ("pageserver", ProblemCode::Unreadable, &timeline, true),
            ("proxy", ProblemCode::Waiting, &endpoint, true),
            ("n1", ProblemCode::BranchExpired, "dev", true),
            ("n1", ProblemCode::NodeCutOff, "dev", false),
            ("pageserver", ProblemCode::NoAnswer, "", false),
        ] {
            let mut findings = Findings::default();
            findings.add(process, code, subject, "");
            findings.name_projects(&catalog);
            assert_eq!(findings.0[0].project, has_project.then(|| "default".into()), "{code:?}");
        }
    }

    #[test]
    fn people_read_names_and_each_thing_once() {
        let mut findings = Findings::default();
        for node in ["safekeeper-1", "safekeeper-1", "safekeeper-2"] {
            findings.add(node, ProblemCode::Waiting, "abc", "no room");
        }
        findings.add("pageserver", ProblemCode::Waiting, "", "it lags");
        findings.add("safekeeper-1", ProblemCode::Waiting, "", "it lags");
        findings.add("pageserver", ProblemCode::Waiting, "abc", "it is stuck");
        findings.add("endpoint-main", ProblemCode::Waiting, "", "waiting for a quorum");
        findings.add("endpoint-main", ProblemCode::NoQuorum, "", "commits wait");
        let words = findings.in_words(&[("abc".to_owned(), "main")].into());
        assert_eq!(
            words,
            [
                "safekeeper-1, safekeeper-2 ('main'): no room",
                "pageserver, safekeeper-1: it lags",
                "pageserver ('main'): it is stuck",
                "endpoint-main: commits wait"
            ]
        );
    }
}
