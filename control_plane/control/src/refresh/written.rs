//! Finds out whether clients have written to the `main` of an imported project, by reading its WAL
//! since the copy.

use std::collections::HashSet;
use std::ops::Range;

use catalog::branch::Branch;
use catalog::{Catalog, CatalogError};
use import::writes::{Sought, Writes};
use node::shared::blocking;
use node::shared::state::SharedState;
use pgformat::segment;
use pgformat::wal::WalError;
use types::{Lsn, Oid, TimelineId};
use wire::http::{ApiError, ErrorCode};

use crate::branches::history;
use crate::postgres::tasks;

/// How much WAL is in memory at once.
const CHUNK_BYTES: u64 = 4 << 20;

/// The files that hold statistics and roles. `VACUUM FULL` gives them other numbers.
const CATALOG_FILES: &str =
    "SELECT d.oid, pg_relation_filenode(file) FROM pg_database d, pg_class c,
        unnest(ARRAY[c.oid, c.reltoastrelid]) file
    WHERE datname = current_database()
        AND c.oid IN ('pg_statistic'::regclass, 'pg_statistic_ext_data'::regclass)
    UNION ALL SELECT 0, pg_relation_filenode('pg_authid')";

/// What earlier checks have found, so that the next reads only what is new.
#[derive(Default)]
pub struct Written {
    read: Option<(TimelineId, Lsn, Writes)>,
    /// See [`Sought::Work`].
    moved: HashSet<(Oid, Oid)>,
}

impl Written {
    /// As [`Written::check`], while the endpoint may be started to tell what a write has changed.
    pub async fn check_running(
        &mut self,
        state: &SharedState,
        project: &str,
    ) -> Result<(), ApiError> {
        let refusal = match self.check(state, project).await {
            Err(error) if error.code == ErrorCode::MainHasWork => error,
            outcome => return outcome,
        };
        let main = state.catalog.get().await?.check_refreshable(project, None)?.clone();
        self.moved = catalog_files(state, &main).await.map_err(|_| refusal)?;
        self.check(state, project).await
    }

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
        let (from, writes) = match self.read.take() {
            Some((timeline, at, writes)) if timeline == id => (at, writes),
            _ if start >= end => return Ok(()),
            _ => (start, reader(&catalog, main, start, Sought::Work(self.moved.clone()))),
        };
        match find_write(state, main, from..end, writes).await.map_err(expired)? {
            (Ok(None), writes) => self.read = Some((id, end.max(from), writes)),
            (Ok(Some(lsn)), _) => return Err(has_work(format!("was written to at {lsn}"))),
            // A recovery keeps the pages, and may have lost the WAL that has made them.
            (Err(error), _) => {
                let reason = format!("may have been written to: its WAL cannot be read ({error})");
                return Err(has_work(reason));
            }
        }
        Ok(())
    }
}

/// Whether a role of `main` may have been changed in this `range` of its WAL.
pub async fn has_role_change(
    state: &SharedState,
    main: &Branch,
    range: Range<Lsn>,
) -> Result<bool, ApiError> {
    let writes = reader(&*state.catalog.get().await?, main, range.start, Sought::Roles);
    let (found, _) = find_write(state, main, range, writes).await?;
    Ok(!matches!(found, Ok(None)))
}

fn reader(catalog: &Catalog, main: &Branch, start: Lsn, sought: Sought) -> Writes {
    let system = catalog.system_of(main);
    Writes::new(start, system.postgres_version, system.wal_segment_size, sought)
}

/// Feeds `writes` with a range of the WAL of `main`, until it finds something.
async fn find_write(
    state: &SharedState,
    main: &Branch,
    Range { start: mut at, end }: Range<Lsn>,
    mut writes: Writes,
) -> Result<(Result<Option<Lsn>, WalError>, Writes), ApiError> {
    let size = state.catalog.get().await?.system_of(main).wal_segment_size;
    let mut found = Ok(None);
    while at < end && matches!(found, Ok(None)) {
        let to = end.min(segment::round_up(Lsn(at.0 + 1), size)).min(Lsn(at.0 + CHUNK_BYTES));
        let wal = state.storage.wal(main.timeline_id, at, to).await?;
        (found, writes) = blocking::run(move || Ok((writes.feed(at, &wal), writes))).await?;
        at = to;
    }
    Ok((found, writes))
}

async fn catalog_files(
    state: &SharedState,
    main: &Branch,
) -> Result<HashSet<(Oid, Oid)>, ApiError> {
    let asking = |own: Branch| async move {
        let mut files = HashSet::new();
        for database in tasks::open_databases(state, &own, None).await? {
            let query = tasks::sql_in(&database, [CATALOG_FILES.into()]);
            for row in tasks::run(state, &own, &query).await? {
                let mut numbers = row.iter().flatten().filter_map(|text| text.parse::<Oid>().ok());
                files.extend(numbers.next().zip(numbers.next()));
            }
        }
        Ok(files)
    };
    tasks::with_readable(state, main, None, asking).await
}
