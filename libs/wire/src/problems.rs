//! What needs an operator's attention in one process: the same list for its management API, its
//! metrics and `varve status`.
//!
//! Code that notices a wait, a lag or abandoned work [sets](Problems::set) a problem, and
//! [clears](Problems::clear) it when that is over. Nothing here is durable: a restarted process
//! detects its problems again.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use types::{Cause, Message};

pub use crate::problem_code::ProblemCode;

/// The maximum number of problems kept, so that ten thousand failing timelines do not fill memory
/// and responses.
const PROBLEMS_MAX: usize = 1000;

/// One thing that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Problem {
    /// Stable word for programs, for example `archive-behind`.
    pub code: String,
    /// Which timeline, slot or setting it is about; empty if it concerns the whole process.
    pub subject: String,
    /// What is wrong and what to do about it, for people.
    pub message: String,
    /// What to do about it, without the details that the message has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// What lies behind it, if that has a code: an object with `code`, `message` and `hint`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub cause: Option<Box<Cause>>,
}

impl Problem {
    /// A problem of this version.
    pub fn new(code: ProblemCode, subject: &str, message: impl Into<Message>) -> Problem {
        let Message { text, cause } = message.into();
        let general = || without_markdown(code.explanation().1);
        let hint = Some(cause.as_ref().map_or_else(general, |cause| cause.hint.clone()));
        Problem { code: code.into(), subject: subject.into(), message: text, hint, cause }
    }
}

/// The advice of the manual as plain text. A link keeps its page, in parentheses.
fn without_markdown(text: &str) -> String {
    let mut plain = text.replace('`', "'");
    while let Some((before, after)) = plain.split_once("](") {
        let (start, words) = before.rsplit_once('[').unwrap_or(("", before));
        plain = format!("{start}{words} (docs/{after}");
    }
    plain
}

/// The problems of one process. Clones share one list.
#[derive(Clone, Debug, Default)]
pub struct Problems(Arc<Mutex<BTreeMap<(&'static str, String), Problem>>>);

impl Problems {
    fn all(&self) -> MutexGuard<'_, BTreeMap<(&'static str, String), Problem>> {
        self.0.lock()
    }

    /// Records a problem, or updates its message. Returns whether the problem is new, so that the
    /// caller logs it once.
    pub fn set(
        &self,
        code: ProblemCode,
        subject: impl Into<String>,
        message: impl Into<Message>,
    ) -> bool {
        let key = (code.as_str(), subject.into());
        let mut all = self.all();
        let is_new = !all.contains_key(&key);

        if !is_new || all.len() < PROBLEMS_MAX {
            let problem = Problem::new(code, &key.1, message);
            all.insert(key, problem);
        }
        is_new
    }

    /// Says that a problem is over. Nothing happens if there was none.
    pub fn clear(&self, code: ProblemCode, subject: &str) {
        self.all().remove(&(code.as_str(), subject.to_owned()));
    }

    /// Drops everything about a timeline, slot or setting that is gone.
    pub fn clear_subject(&self, subject: &str) {
        self.all().retain(|(_, other), _| other != subject);
    }

    /// Drops everything: the work that had these problems is another process's now.
    pub fn clear_all(&self) {
        self.all().clear();
    }

    /// What is wrong now, sorted by code and subject.
    pub fn list(&self) -> Vec<Problem> {
        self.all().values().cloned().collect()
    }

    /// The list as `varve_problem{code="…",subject="…"} 1` in Prometheus's text format, to be
    /// appended to other metrics.
    pub fn metrics(&self) -> String {
        metrics(&self.list())
    }
}

/// Formats `problems` for Prometheus, as [`Problems::metrics`] does.
pub fn metrics(problems: &[Problem]) -> String {
    let help = "Something that needs attention; the management API says what to do";
    let series = problems.iter().map(|problem| ([&problem.code, &problem.subject], 1));
    types::metrics::family("varve_problem", help, ["code", "subject"], series)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_news_once_and_ends() {
        let problems = Problems::default();
        assert!(problems.set(ProblemCode::SlotLost, "a\"b", "gone"));
        assert!(!problems.clone().set(ProblemCode::SlotLost, "a\"b", "still gone"));

        assert_eq!(problems.list(), [Problem::new(ProblemCode::SlotLost, "a\"b", "still gone")]);
        assert!(
            problems
                .metrics()
                .ends_with("\nvarve_problem{code=\"slot-lost\",subject=\"a\\\"b\"} 1\n"),
            "{}",
            problems.metrics()
        );

        problems.clear(ProblemCode::SlotLost, "another");
        assert_eq!(problems.list().len(), 1);
        problems.clear(ProblemCode::SlotLost, "a\"b");
        assert!(problems.list().is_empty() && problems.set(ProblemCode::SlotLost, "a\"b", "again"));

        problems.clear_subject("a\"b");
        assert!(problems.list().is_empty());
    }

    #[test]
    fn the_list_is_bounded() {
        let problems = Problems::default();
        for number in 0..2 * PROBLEMS_MAX {
            problems.set(ProblemCode::Waiting, number.to_string(), "");
        }
        assert_eq!(problems.list().len(), PROBLEMS_MAX);
    }
}
