//! Finds out whether clients have written to the `main` of an imported project, by reading its WAL
//! since the copy.

use catalog::CatalogError;
use import::writes::Writes;
use node::shared::blocking;
use node::shared::state::SharedState;
use pgformat::segment;
use types::{Lsn, TimelineId};
use wire::http::{ApiError, ErrorCode};

use crate::branches::history;

/// How much WAL is in memory at once.
const CHUNK_BYTES: u64 = 4 << 20;

/// How far the WAL was read, so that a second check reads only what is new.
#[derive(Default)]
pub struct Written(Option<(TimelineId, Lsn, Writes)>);

impl Written {
    /// Fails if the `main` of `project` has a write, or may have one.
    pub async fn check(&mut self, state: &SharedState, project: &str) -> Result<(), ApiError> {
        let catalog = state.catalog.get().await?;
        let main = catalog.check_refreshable(project, None)?;
        let has_work = |reason: String| ApiError::from(CatalogError::has_work(project, reason));
        let expired = |error: ApiError| match error.code {
            ErrorCode::LsnExpired => has_work(
                "may have been written to: its history no longer reaches back to the copy".into(),
            ),
            _ => error,
        };
        if main.is_followed {
            return Ok(());
        }
        let Some(start) = catalog.end_of_copy(main) else {
            return Err(has_work(
                "may have been written to: it was restored, or an earlier version has imported it"
                    .into(),
            ));
        };
        // No client gets in before the first start has ended.
        if main.preparation.is_under_way() {
            return Ok(());
        }

        let id = main.timeline_id;
        let end = history::position_at(state, main, None).await?.lsn;
        let system = catalog.system_of(main);
        let size = system.wal_segment_size;
        let (mut at, mut writes) = match self.0.take() {
            Some((timeline, at, writes)) if timeline == id => (at, writes),
            _ if start >= end => return Ok(()),
            _ => (start, Writes::new(start, system.postgres_version, size)),
        };
        while at < end {
            let to = end.min(segment::round_up(Lsn(at.0 + 1), size)).min(Lsn(at.0 + CHUNK_BYTES));
            let wal = state.storage.wal(id, at, to).await.map_err(expired)?;
            let read = move || Ok((writes.feed(at, &wal)?, writes));
            let found;
            (found, writes) = blocking::run(read).await?;
            if let Some(lsn) = found {
                return Err(has_work(format!("was written to at {lsn}")));
            }
            at = to;
        }
        self.0 = Some((id, at, writes));
        Ok(())
    }
}
