//! Merges all problems caused by an outage of the object store into one. No IO.
//!
//! Each job that needs the store reports its own failure. A problem's cause, and not its code,
//! tells whether it belongs to the outage: the same codes also stand for damage, which must stay
//! visible.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bucket::outage::Cause;
use types::Message;
use wire::problems::{Problem, ProblemCode};

use crate::status::findings::ClusterProblem;

/// Problems whose jobs try again all the time, so that their messages are about the present. Others
/// may quote an outage that is over.
const WITNESSES: [ProblemCode; 9] = [
    ProblemCode::StoreAway,
    ProblemCode::NotRegistered,
    ProblemCode::ArchiveBehind,
    ProblemCode::CatalogUnreadable,
    ProblemCode::StorageWorkFailing,
    ProblemCode::HistoryStuck,
    ProblemCode::TimelineNotOpen,
    ProblemCode::HistoryPending,
    ProblemCode::Deletion,
];
/// Problems that follow from any outage, and may not name their cause. The last two only repeat a
/// problem that does.
const CONSEQUENCES: [ProblemCode; 8] = [
    ProblemCode::NoControl,
    ProblemCode::UploadBehind,
    ProblemCode::IngestSlowed,
    ProblemCode::Deletion,
    ProblemCode::GarbageCollection,
    ProblemCode::ScrubWaiting,
    ProblemCode::ArchiveTrouble,
    ProblemCode::TimelineTrouble,
];
/// Problems that make commits wait. People must see them, whatever the cause.
const NEVER_MERGED: [ProblemCode; 3] =
    [ProblemCode::NoQuorum, ProblemCode::Waiting, ProblemCode::RefusingWal];

/// The problems to show, with the outage first if there is one, and those that it stands for.
pub fn merge(problems: Vec<ClusterProblem>) -> (Vec<ClusterProblem>, Vec<ClusterProblem>) {
    let Some(sentence) = best_sentence(&problems) else { return (problems, Vec::new()) };
    let (merged, others): (Vec<_>, Vec<_>) = problems.into_iter().partition(belongs_to_outage);

    let nodes: BTreeSet<&str> = merged
        .iter()
        .filter(|found| found.problem.code == ProblemCode::StoreAway)
        .map(|found| found.process.as_str())
        .collect();
    let (process, message) = match Vec::from_iter(nodes)[..] {
        [] => ("cluster".to_owned(), sentence),
        [node] => (node.to_owned(), sentence),
        ref nodes => (
            "nodes".to_owned(),
            Message { text: format!("on {}, {sentence}", nodes.join(", ")), ..sentence },
        ),
    };

    let outage = ClusterProblem {
        process,
        project: None,
        problem: Problem::new(ProblemCode::StoreAway, "", message),
    };
    ([vec![outage], others].concat(), merged)
}

/// The cause that most witnesses name. A job that gave up early never learned the real cause, and
/// an offline pageserver has not even asked, so those rank last.
fn best_sentence(problems: &[ClusterProblem]) -> Option<Message> {
    let witnesses =
        problems.iter().filter(|found| WITNESSES.iter().any(|code| found.problem.code == *code));
    let causes = witnesses.filter_map(|found| found.problem.cause.as_deref());
    let said = Vec::from_iter(causes.filter_map(|cause| Some((Cause::of(cause)?, cause))));
    let votes = |cause: Cause| said.iter().filter(|(other, _)| *other == cause).count();
    let best = Cause::ALL.iter().filter(|cause| votes(**cause) > 0).min_by_key(|cause| {
        (**cause == Cause::NotAsked, **cause == Cause::Timeout, Reverse(votes(**cause)))
    });
    if let Some((_, sentence)) = said.iter().find(|(cause, _)| Some(cause) == best) {
        return Some((*sentence).clone().into());
    }

    // The store went back in time, or the node is of an earlier version.
    problems
        .iter()
        .find(|found| found.problem.code == ProblemCode::StoreAway)
        .map(|found| found.problem.message.as_str().into())
}

fn belongs_to_outage(found: &ClusterProblem) -> bool {
    let Problem { code, cause, .. } = &found.problem;
    match ProblemCode::parse(code) {
        Some(code) if NEVER_MERGED.contains(&code) => false,
        Some(code) if code == ProblemCode::StoreAway || CONSEQUENCES.contains(&code) => true,
        // The archive makes no progress, as seen from outside. A single safekeeper's problem says
        // why.
        Some(ProblemCode::ArchiveBehind) if found.process == "safekeepers" => true,
        _ => cause.as_deref().and_then(Cause::of).is_some(),
    }
}

#[cfg(test)]
mod tests {
    use types::HasCause as _;

    use super::*;
    use crate::status::findings::Findings;

    fn merged(problems: &[(&str, ProblemCode, &Message)]) -> Vec<(String, String, String)> {
        let mut findings = Findings::default();
        for (process, code, message) in problems {
            findings.add(process, *code, "", (*message).clone());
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
        let quoted =
            refused.explain(format!("uploading fails and is tried again: {refused}. Make room"));
        let stuck = Message::from("it has not moved");
        let mut problems = vec![
            ("safekeeper-1", ProblemCode::NotRegistered, &late),
            ("safekeeper-2", ProblemCode::NotRegistered, &late),
            ("pageserver", ProblemCode::StorageWorkFailing, &quoted),
            ("pageserver", ProblemCode::UploadBehind, &stuck),
            ("safekeepers", ProblemCode::ArchiveBehind, &stuck),
        ];

        assert_eq!(
            merged(&problems),
            [("cluster".into(), ProblemCode::StoreAway.into(), refused.to_string())]
        );

        problems.push(("n2", ProblemCode::StoreAway, &quoted));
        assert_eq!(
            merged(&problems),
            [("n2".into(), ProblemCode::StoreAway.into(), refused.to_string())]
        );

        problems.extend([
            ("n1", ProblemCode::StoreAway, &late),
            ("nodes", ProblemCode::NoControl, &stuck),
        ]);
        assert_eq!(
            merged(&problems),
            [("nodes".into(), ProblemCode::StoreAway.into(), format!("on n1, n2, {refused}"))]
        );
    }

    #[test]
    fn an_offline_pageserver_does_not_hide_the_cause() {
        let [late, offline] = [Cause::Timeout, Cause::NotAsked].map(|it| it.sentence("s3://b", ""));
        let shown = merged(&[
            ("pageserver", ProblemCode::StorageWorkFailing, &offline),
            ("n1", ProblemCode::StoreAway, &late),
        ]);
        assert_eq!(shown[0].2, late.text);
    }

    /// Hazard H-S71.
    #[test]
    fn an_outage_hides_neither_damage_nor_waiting_commits() {
        let full = Cause::Full.sentence("/objects", "");
        let shown = merged(&[
            ("safekeeper-1", ProblemCode::ArchiveBehind, &"a copy is damaged".into()),
            ("safekeeper-2", ProblemCode::ArchiveBehind, &full),
            ("safekeeper-2", ProblemCode::RefusingWal, &full),
            (
                "control-plane",
                ProblemCode::ChangePending,
                &"deleting the branch 'dev' may still happen".into(),
            ),
        ]);
        let codes: Vec<String> = shown.into_iter().map(|(_, code, _)| code).collect();
        assert_eq!(
            codes,
            [
                ProblemCode::StoreAway,
                ProblemCode::ArchiveBehind,
                ProblemCode::RefusingWal,
                ProblemCode::ChangePending
            ]
        );
    }

    #[test]
    fn an_old_log_is_no_outage() {
        let log = Cause::Denied.sentence("s3://b", "");
        let shown = merged(&[
            ("pageserver", ProblemCode::ProcessEnded, &log),
            ("pageserver", ProblemCode::UploadBehind, &"it has not moved".into()),
        ]);
        assert!(
            shown.iter().all(|(_, code, _)| *code != ProblemCode::StoreAway) && shown.len() == 2,
            "{shown:?}"
        );
    }
}
