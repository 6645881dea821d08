//! From a record to versions: hands it to the file that knows its resource manager, as Postgres's
//! recovery does.

use pgformat::records::{CUSTOM_RMGR_MIN, rmgr};
use pgformat::wal::Record;
use types::{Key, Lsn, Value};

use crate::changes::{Changes, FileCopy};
use crate::error::{Fault, IngestError};
use crate::page::RecordEncoder;
use crate::state::ClusterState;
use crate::view::View;
use crate::{block_references, checkpoints, databases, epilogue, relations, slru, transactions};

/// Turns the records of one timeline into versions.
#[derive(Clone, Debug)]
pub struct Ingest {
    state: ClusterState,
    encoder: RecordEncoder,
}

impl Ingest {
    /// Goes on from `state`, which belongs to the end of the last ingested record.
    pub fn new(state: ClusterState) -> Ingest {
        Ingest { state, encoder: RecordEncoder::default() }
    }

    /// The cluster's counters and settings after the last record.
    pub const fn state(&self) -> &ClusterState {
        &self.state
    }

    /// Adds to `out` the versions that the record in `[start, end)` makes, all of them at `end`,
    /// one for each key, and returns the files that are to be copied. `view` shows everything up to
    /// `start`, versions from earlier calls included. After an error throw this `Ingest` away, and
    /// what it has added.
    pub fn apply(
        &mut self,
        start: Lsn,
        end: Lsn,
        record: &Record,
        view: &dyn View,
        out: &mut Vec<(Key, Lsn, Value)>,
    ) -> Result<Vec<FileCopy>, IngestError> {
        let mut changes = Changes::new(record.major, start, end, view, &mut self.encoder, out);
        redo(&mut self.state, record, &mut changes).map_err(|fault| fault.of(record, start))?;
        self.state.save(&mut changes);
        Ok(changes.finish())
    }
}

/// Does what recovery does with a record, except that pages stay as they are: the record is stored
/// beside them.
fn redo(state: &mut ClusterState, record: &Record, changes: &mut Changes<'_>) -> Result<(), Fault> {
    state.advance_next_xid_past(record.xid);
    state.sequences.note_record(record, changes)?;
    state.uncommitted_files.note_record(record, state.last_commit(), changes)?;

    match record.rmid {
        rmgr::XLOG => checkpoints::xlog_redo(state, record, changes)?,
        rmgr::XACT => transactions::xact_redo(state, record, changes)?,
        rmgr::SMGR => relations::smgr_redo(record, changes)?,
        rmgr::CLOG => slru::clog_redo(state, record, changes)?,
        rmgr::DBASE => databases::dbase_redo(record, changes)?,
        rmgr::TBLSPC => databases::tblspc_redo(record, changes)?,
        rmgr::MULTIXACT => slru::multixact_redo(state, record, changes)?,
        rmgr::RELMAP => databases::relmap_redo(record, changes)?,
        rmgr::STANDBY => checkpoints::standby_redo(state, record)?,
        rmgr::COMMIT_TS => slru::commit_ts_redo(state, record, changes)?,
        rmgr::REPLORIGIN => transactions::replorigin_redo(state, record, changes)?,
        rmgr::LOGICAL_MESSAGE => {
            let is_clean_stop = epilogue::logicalmsg_redo(record, changes)?;
            if is_clean_stop {
                state.note_consistent_end(changes);
            }
        }
        rmgr::HEAP | rmgr::HEAP2 => block_references::clear_visibility(record, changes)?,
        rmgr::BTREE..=rmgr::BRIN | rmgr::GENERIC | CUSTOM_RMGR_MIN.. => {}
        _ => return Err(Fault::Unsupported),
    }

    block_references::store_record(record, state.hints_are_logged(), changes)
}
