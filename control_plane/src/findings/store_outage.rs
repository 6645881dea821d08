//! Merges all problems caused by an outage of the object store into one. No IO.
//!
//! Each job that needs the store reports its own failure, with the store's sentence
//! (`bucket::outage`) in the message. That sentence, and not the code, tells which problems belong
//! to the outage: the same codes also stand for damage, which must stay visible.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bucket::outage::{self, Cause};
use wire::problems::Problem;

use crate::findings::ClusterProblem;

/// The code of the one problem, and of a node's own report.
pub const STORE_AWAY: &str = "store-away";
/// Problems whose jobs try again all the time, so that their messages are about the present. Others
/// may quote an outage that is over.
const WITNESSES: [&str; 10] = [
    STORE_AWAY,
    "not-registered",
    "archive-behind",
    "archive-trouble",
    "catalog-unreadable",
    "storage-work-failing",
    "history-stuck",
    "timeline-not-open",
    "history-pending",
    "deletion",
];
/// Problems that follow from any outage, and do not name their cause.
const CONSEQUENCES: [&str; 3] = ["no-control", "upload-behind", "ingest-slowed"];
/// Problems that make commits wait. People must see them, whatever the cause.
const NEVER_MERGED: [&str; 3] = ["no-quorum", "waiting", "refusing-wal"];

/// The problems to show, with the outage first if there is one, and those that it stands for.
pub fn merge(problems: Vec<ClusterProblem>) -> (Vec<ClusterProblem>, Vec<ClusterProblem>) {
    let Some(sentence) = best_sentence(&problems) else { return (problems, Vec::new()) };
    let (merged, others): (Vec<_>, Vec<_>) = problems.into_iter().partition(belongs_to_outage);

    let nodes: BTreeSet<&str> = merged
        .iter()
        .filter(|found| found.problem.code == STORE_AWAY)
        .map(|found| found.process.as_str())
        .collect();
    let (process, message) = match Vec::from_iter(nodes)[..] {
        [] => ("cluster".to_owned(), sentence),
        [node] => (node.to_owned(), sentence),
        ref nodes => ("nodes".to_owned(), format!("on {}, {sentence}", nodes.join(", "))),
    };

    let outage = ClusterProblem {
        process,
        problem: Problem { code: STORE_AWAY.into(), subject: String::new(), message },
    };
    ([vec![outage], others].concat(), merged)
}

/// The cause that most witnesses name. A timeout ranks last: a job that gave up early never learned
/// the real cause.
fn best_sentence(problems: &[ClusterProblem]) -> Option<String> {
    let witnesses =
        problems.iter().filter(|found| WITNESSES.contains(&found.problem.code.as_str()));
    let said: Vec<(Cause, &str)> =
        witnesses.filter_map(|found| outage::find(&found.problem.message)).collect();
    let votes = |cause: Cause| said.iter().filter(|(other, _)| *other == cause).count();
    let best = Cause::ALL
        .iter()
        .filter(|cause| votes(**cause) > 0)
        .min_by_key(|cause| (**cause == Cause::Timeout, Reverse(votes(**cause))));
    if let Some((_, sentence)) = said.iter().find(|(cause, _)| Some(cause) == best) {
        return Some((*sentence).to_owned());
    }

    // The store went back in time, or the node is of an earlier version.
    problems
        .iter()
        .find(|found| found.problem.code == STORE_AWAY)
        .map(|found| found.problem.message.clone())
}

fn belongs_to_outage(found: &ClusterProblem) -> bool {
    let Problem { code, message, .. } = &found.problem;
    match code.as_str() {
        code if NEVER_MERGED.contains(&code) => false,
        code if code == STORE_AWAY || CONSEQUENCES.contains(&code) => true,
        // The archive makes no progress, as seen from outside. A single safekeeper's problem says
        // why.
        "archive-behind" if found.process == "safekeepers" => true,
        // An attempt is under way, and has not failed yet.
        "deletion" if message.ends_with("is being deleted") => true,
        // The last two are the words of earlier versions.
        _ => {
            outage::find(message).is_some()
                || message.contains("object store does not answer")
                || message.contains("store refuses:")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::findings::Findings;

    fn merged(problems: &[(&str, &str, &str)]) -> Vec<(String, String, String)> {
        let mut findings = Findings::default();
        for (process, code, message) in problems {
            findings.add(process, code, "", *message);
        }
        let (shown, hidden) = merge(findings.0);
        assert_eq!(
            shown.len() + hidden.len(),
            problems.len() + usize::from(!hidden.is_empty()),
            "nothing is lost"
        );
        shown
            .into_iter()
            .map(|found| (found.process, found.problem.code, found.problem.message))
            .collect()
    }

    #[test]
    fn one_outage_is_one_problem() {
        let refused = Cause::ConnectionRefused.sentence("s3://b at http://s:1", "");
        let late = Cause::Timeout.sentence("s3://b at http://s:1", "");
        let quoted = format!("uploading fails and is tried again: {refused}. Make room");
        let mut problems = vec![
            ("safekeeper-1", "not-registered", late.as_str()),
            ("safekeeper-2", "not-registered", &late),
            (
                "safekeeper-3",
                "archive-behind",
                "the object store does not answer: DispatchFailure { source: … }",
            ),
            ("pageserver", "storage-work-failing", &quoted),
            ("pageserver", "upload-behind", "it has not moved"),
            ("safekeepers", "archive-behind", "it has not moved"),
        ];

        assert_eq!(merged(&problems), [("cluster".into(), STORE_AWAY.into(), refused.clone())]);

        problems.push(("n2", STORE_AWAY, &quoted));
        assert_eq!(merged(&problems), [("n2".into(), STORE_AWAY.into(), refused.clone())]);

        problems.extend([
            ("n1", STORE_AWAY, late.as_str()),
            ("nodes", "no-control", "nothing is moved"),
        ]);
        assert_eq!(
            merged(&problems),
            [("nodes".into(), STORE_AWAY.into(), format!("on n1, n2, {refused}"))]
        );
    }

    /// Hazard H-S71.
    #[test]
    fn an_outage_hides_neither_damage_nor_waiting_commits() {
        let full = Cause::Full.sentence("/objects", "");
        let shown = merged(&[
            ("safekeeper-1", "archive-behind", "a copy is damaged"),
            ("safekeeper-2", "archive-behind", &full),
            ("safekeeper-2", "refusing-wal", &full),
            ("control-plane", "change-pending", "deleting the branch 'dev' may still happen"),
        ]);
        let codes: Vec<&str> = shown.iter().map(|(_, code, _)| code.as_str()).collect();
        assert_eq!(codes, [STORE_AWAY, "archive-behind", "refusing-wal", "change-pending"]);
    }

    #[test]
    fn an_old_log_is_no_outage() {
        let log = format!("it ended: {}", Cause::Denied.sentence("s3://b", ""));
        let shown = merged(&[
            ("pageserver", "process-ended", &log),
            ("pageserver", "upload-behind", "it has not moved"),
        ]);
        assert!(
            shown.iter().all(|(_, code, _)| code != STORE_AWAY) && shown.len() == 2,
            "{shown:?}"
        );
    }
}
