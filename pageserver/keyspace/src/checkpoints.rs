//! Records of the WAL machinery itself: checkpoints, settings, and what hot standbys need.

use pgformat::Cursor;
use pgformat::control::{CheckPoint, Settings};
use pgformat::records::{standby, xlog};
use pgformat::wal::Record;
use types::{Major, PgTimelineId};

use crate::changes::Changes;
use crate::error::Fault;
use crate::state::ClusterState;
use crate::{epilogue, slru};

/// Checkpoints, counters and settings. Page images are handled in `block_references`.
pub fn xlog_redo(
    state: &mut ClusterState,
    record: &Record,
    changes: &mut Changes<'_>,
) -> Result<(), Fault> {
    let mut fields = Cursor::new(&record.main);
    match record.kind() {
        xlog::CHECKPOINT_SHUTDOWN => {
            state.take_shutdown_checkpoint(
                changes.start,
                CheckPoint::decode(&record.main, record.major)?,
            );
            state.uncommitted_files.forget_unlisted(state.oldest_xid(), changes);
            epilogue::discard(changes)?;
        }
        xlog::CHECKPOINT_ONLINE => state.take_online_checkpoint(
            changes.start,
            &CheckPoint::decode(&record.main, record.major)?,
        ),
        xlog::END_OF_RECOVERY => {
            // After the time of the promotion.
            fields.take(8)?;
            state.set_timeline(PgTimelineId(fields.u32()?));
        }
        xlog::NEXTOID => state.set_next_oid(fields.u32()?),
        xlog::PARAMETER_CHANGE => change_settings(state, Settings::decode(&record.main)?, changes)?,
        xlog::FPW_CHANGE => state.set_full_page_writes(fields.u8()? != 0),
        xlog::LOGICAL_DECODING_STATUS_CHANGE if record.major >= Major::V19 => {
            state.set_logical_decoding(fields.u8()? != 0)
        }
        xlog::ASSIGN_LSN if record.major >= Major::V19 => {}
        xlog::NOOP
        | xlog::SWITCH
        | xlog::BACKUP_END
        | xlog::RESTORE_POINT
        | xlog::FPI_FOR_HINT
        | xlog::FPI
        | xlog::OVERWRITE_CONTRECORD
        | xlog::CHECKPOINT_REDO => {}
        _ => return Err(Fault::Unsupported),
    }
    Ok(())
}

/// Postgres creates and deletes `pg_commit_ts` with its setting, without any other record (hazard
/// H-P12).
fn change_settings(
    state: &mut ClusterState,
    settings: Settings,
    changes: &mut Changes<'_>,
) -> Result<(), Fault> {
    let tracked_commit_times = state.tracks_commit_times();
    state.set_settings(settings);
    match (tracked_commit_times, state.tracks_commit_times()) {
        (false, true) => slru::activate_commit_ts(changes, state.next_xid()),
        (true, false) => slru::deactivate_commit_ts(changes),
        _ => Ok(()),
    }
}

/// Running transactions: `count i32 | subtransactions i32 | overflow u8, pad | next xid u32 | ..`.
/// Locks and invalidations change nothing here.
pub fn standby_redo(state: &mut ClusterState, record: &Record) -> Result<(), Fault> {
    match record.kind() {
        standby::RUNNING_XACTS => {
            let mut fields = Cursor::new(&record.main);
            fields.take(12)?;
            state.advance_next_xid_past(fields.u32()?.wrapping_sub(1));
            Ok(())
        }
        standby::LOCK | standby::INVALIDATIONS => Ok(()),
        _ => Err(Fault::Unsupported),
    }
}
