//! What a timeline needs besides its WAL: its identity, and what this member has promised.
//!
//! ```text
//! timelines/ID/control    CRC-32C of the JSON, 8 hexadecimal digits, a line end, then the JSON
//! ```
//! The file is replaced as a whole, so a crash leaves the old or the new one. A damaged file is an
//! error and is never recreated: the member would vote as if it had promised nothing (hazard H-D2).

use std::path::Path;
use std::{fs, io};

use archive::Segment;
use consensus::{Configuration, History, Saved};
use pgformat::encode::WalIdentity;
use pgformat::segment;
use serde::{Deserialize, Serialize};
use types::{Lsn, Major, PgTimelineId, Term, TimelineId};
use wire::durable_file;
use wire::safekeeper::{Ancestor, NewTimeline};

/// The file's name in a timeline's directory.
pub const CONTROL_FILE: &str = "control";

/// What never changes after a timeline was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Where its WAL begins: a record boundary.
    pub start_lsn: Lsn,
    /// Start of the record that ends at `start_lsn`.
    pub prev_record_lsn: Lsn,
    /// Postgres's identifier of the database cluster.
    pub system_id: u64,
    /// Postgres's id of the timeline.
    pub pg_timeline_id: PgTimelineId,
    /// Bytes in a segment file.
    pub wal_segment_size: u32,
    /// The major of Postgres that writes the WAL.
    #[serde(default, skip_serializing_if = "Major::is_implied")]
    pub postgres_version: Major,
    /// Postgres timelines that hold this one's past, oldest first.
    #[serde(default)]
    pub ancestors: Vec<Ancestor>,
}

impl Identity {
    /// What the headers of WAL pages say.
    pub const fn wal(&self) -> WalIdentity {
        WalIdentity {
            major: self.postgres_version,
            system_id: self.system_id,
            timeline: self.pg_timeline_id,
            segment_size: self.wal_segment_size,
        }
    }

    /// Number of the segment that holds the byte at `lsn`.
    pub const fn segment_number(&self, lsn: Lsn) -> u64 {
        lsn.segment_number(self.wal_segment_size)
    }

    /// Position of a segment's first byte.
    pub const fn segment_start(&self, number: u64) -> Lsn {
        segment::start(number, self.wal_segment_size)
    }

    /// The segment of the timeline `id` that holds the byte at `lsn`.
    pub const fn segment_at(&self, id: TimelineId, lsn: Lsn) -> Segment {
        Segment {
            timeline_id: id,
            pg_timeline_id: self.pg_timeline_id,
            number: self.segment_number(lsn),
            size: self.wal_segment_size,
        }
    }

    /// File name of a segment, as in Postgres's `pg_wal`.
    pub fn segment_name(&self, number: u64) -> String {
        segment::file_name(self.pg_timeline_id, number, self.wal_segment_size)
    }
}

/// Content of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlFile {
    /// Version of this format: 1; 2 with a `local_from_lsn`; 3 with a `postgres_version`. A program
    /// that does not know these fields would take holes for WAL, or make up page headers of the
    /// wrong major.
    pub version: u32,
    /// What never changes.
    pub identity: Identity,
    /// The quorum that this member belongs to. Its generation never falls.
    pub configuration: Configuration,
    /// Highest term that was promised to a proposer. Never falls.
    pub term: Term,
    /// Which leader wrote which part of the WAL.
    pub history: History,
    /// WAL up to here was known to be committed when this was written.
    pub commit_lsn: Lsn,
    /// WAL up to here was durable when this was written. If a start finds less, the disk has lost
    /// WAL that others count on.
    pub flush_lsn_min: Lsn,
    /// While `commit_lsn` is not beyond this, nothing is left to archive or to delete here, and a
    /// start need not ask the object store.
    #[serde(default)]
    pub resting_lsn: Lsn,
    /// WAL before this position is archived or has expired. Whatever this disk has there does not
    /// count.
    #[serde(default)]
    pub local_from_lsn: Lsn,
}

impl ControlFile {
    /// The first control file of a new timeline; an error says why there can be no such timeline.
    pub fn for_new_timeline(new: NewTimeline) -> Result<ControlFile, String> {
        if !segment::is_valid_size(new.wal_segment_size) {
            return Err(format!("Postgres has no WAL segments of {} bytes", new.wal_segment_size));
        }
        if !new.start_lsn.is_valid()
            || !new.start_lsn.0.is_multiple_of(8)
            || new.prev_record_lsn >= new.start_lsn
        {
            return Err(format!(
                "{} is not a record boundary after a record that starts at {}",
                new.start_lsn, new.prev_record_lsn
            ));
        }

        let configuration = new.configuration.checked().map_err(|error| error.to_string())?;
        let identity = Identity {
            start_lsn: new.start_lsn,
            prev_record_lsn: new.prev_record_lsn,
            system_id: new.system_id,
            pg_timeline_id: new.pg_timeline_id,
            wal_segment_size: new.wal_segment_size,
            postgres_version: new.postgres_version,
            ancestors: new.ancestors,
        };

        Ok(ControlFile {
            version: if identity.postgres_version.is_implied() { 1 } else { 3 },
            identity,
            configuration,
            term: new.term,
            history: History::new(new.start_lsn),
            commit_lsn: new.start_lsn,
            flush_lsn_min: new.start_lsn,
            resting_lsn: Lsn::INVALID,
            local_from_lsn: Lsn::INVALID,
        })
    }

    /// Notes that this disk has no WAL before `lsn`.
    pub fn give_up_before(&mut self, lsn: Lsn) {
        if lsn > self.local_from_lsn {
            self.version = self.version.max(2);
            self.local_from_lsn = lsn;
        }
    }

    /// Reads the file in a timeline's directory.
    pub fn read(dir: &Path) -> io::Result<ControlFile> {
        let text = fs::read_to_string(dir.join(CONTROL_FILE))?;

        let damaged = |what: String| {
            io::Error::new(io::ErrorKind::InvalidData, format!("damaged control file: {what}"))
        };
        let (checksum, json) =
            text.split_once('\n').ok_or_else(|| damaged("it is cut off".into()))?;
        if checksum != format!("{:08x}", crc32c::crc32c(json.as_bytes())) {
            return Err(damaged("wrong checksum".into()));
        }

        let control: ControlFile =
            serde_json::from_str(json).map_err(|error| damaged(error.to_string()))?;
        if !(1..=3).contains(&control.version) {
            return Err(damaged(format!("version {} is newer than this program", control.version)));
        }

        // The checksum is right, but a person may have edited the file, and the state machine
        // relies on the order of terms.
        History::from_term_starts(control.history.term_starts().to_vec())
            .map_err(|error| damaged(error.to_string()))?;
        Ok(control)
    }

    /// Replaces the file in a timeline's directory, durably.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        let json = serde_json::to_string(self)?;
        durable_file::replace(
            dir,
            CONTROL_FILE,
            format!("{:08x}\n{json}", crc32c::crc32c(json.as_bytes())).as_bytes(),
        )
    }

    /// What the state machine starts from, with a log that ends at `flush_lsn`.
    pub fn saved_state(&self, flush_lsn: Lsn) -> Saved {
        Saved {
            configuration: self.configuration.clone(),
            term: self.term,
            history: self.history.clone(),
            flush_lsn,
            commit_lsn: self.commit_lsn,
        }
    }
}
