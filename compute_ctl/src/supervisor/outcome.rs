//! Tells the parent process how a compute ended. A fenced one must not be started again.

pub use types::EXIT_FENCED;
use types::EXIT_SCRIPT_FAILED;

use crate::page_client::PageClientError;
use crate::proposer::ProposerError;

/// Another compute writes the timeline now. This one has ended, and must not be started again with
/// the same generation.
#[derive(Clone, Debug, thiserror::Error)]
#[error("another compute has taken over: {0}")]
pub struct Fenced(pub String);

/// Postgres has refused the branch script.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ScriptFailed(pub String);

/// The exit code that says why a compute ended. It is 1 if another start may do better.
pub fn exit_code(error: &anyhow::Error) -> u8 {
    if error.is::<Fenced>() {
        EXIT_FENCED
    } else if error.is::<ScriptFailed>() {
        EXIT_SCRIPT_FAILED
    } else {
        1
    }
}

/// Converts every error that means a takeover by another compute into [`Fenced`], whichever
/// component noticed it.
pub fn name_fencing(error: anyhow::Error) -> anyhow::Error {
    let reason = error.chain().find_map(|cause| {
        if let Some(ProposerError::Fenced(reason)) = cause.downcast_ref() {
            return Some(reason.clone());
        }
        if let Some(PageClientError::Fenced(reason)) = cause.downcast_ref() {
            return Some(reason.clone());
        }
        None
    });
    reason.map_or(error, |reason| Fenced(reason).into())
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn whoever_notices_it_fencing_has_one_name() {
        let seen_by_reader =
            anyhow::Error::from(PageClientError::Fenced("term 5".into())).context("snapshot");
        let seen_by_writer = anyhow::Error::from(ProposerError::Fenced("term 5".into()));
        for error in [seen_by_reader, seen_by_writer] {
            assert_eq!(exit_code(&name_fencing(error)), EXIT_FENCED);
        }
        assert_eq!(exit_code(&name_fencing(anyhow!("disk"))), 1);
    }
}
