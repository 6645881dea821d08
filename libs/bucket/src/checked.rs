//! What a scrub has found out about stored data.

/// The result of reading stored data and comparing it with its checksums.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checked {
    /// How much was read.
    pub bytes: u64,
    /// What state it is in.
    pub verdict: Verdict,
}

/// The state of stored data. Each text says what is or was wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is as it was written, or is no longer needed.
    Intact,
    /// It was damaged, and is intact now.
    Repaired(String),
    /// It is damaged or missing, and there is no other copy.
    Damaged(String),
}

impl From<Result<(), String>> for Verdict {
    fn from(outcome: Result<(), String>) -> Verdict {
        outcome.map_or_else(Verdict::Damaged, |()| Verdict::Intact)
    }
}
