//! `global/pg_control` and the content of checkpoint records.

use types::{BLOCK_SIZE, Lsn, Major, Oid, PgTimelineId, Xid};

use crate::{Cursor, Layout, Page, Short, segment};

/// Why a control file is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// The file is shorter than Postgres writes it.
    #[error("pg_control ends too early")]
    Short,
    /// Versions of the control file and of the catalogs that no known major has.
    #[error(
        "pg_control has version {0} and catalog version {1}, which no release of PostgreSQL 15 to \
         19 that Varve knows has"
    )]
    Version(u32, u32),
    /// Bits changed since Postgres wrote it.
    #[error("pg_control has a wrong checksum")]
    Checksum,
    /// Postgres was built with other sizes than usual.
    #[error("the cluster's {0} is not the usual one")]
    Build(&'static str),
    /// A value that Postgres never writes.
    #[error("pg_control holds an impossible {0}")]
    Value(&'static str),
}

impl From<Short> for ControlError {
    fn from(_: Short) -> ControlError {
        ControlError::Short
    }
}

/// The content of a checkpoint record (`CheckPoint`, catalog/pg_control.h): the cluster's counters
/// at that point.
///
/// ```text
/// 0 redo u64 | 8 timeline | 12 previous timeline | 16 full page writes u8, pad | 20 wal_level
/// 24 next xid u64 | 32 next oid | 36 next multixact | 40 next multixact offset
/// 44 oldest xid | 48 its database | 52 oldest multixact | 56 its database | 60 pad | 64 time i64
/// 72 oldest, 76 newest xid with a commit timestamp | 80 oldest active xid | 84 pad
/// ```
/// Postgres 15 and 16 have zeros for `wal_level`. Postgres 19 has eight more bytes at offset 24: a
/// padded u8 that says whether logical decoding is on. Its multixact offset is a u64, and in
/// exchange there is no padding before the time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckPoint {
    /// Where replay starts.
    pub redo: Lsn,
    /// Timeline of the record.
    pub timeline: PgTimelineId,
    /// The timeline before, if the record begins one; else the same.
    pub prev_timeline: PgTimelineId,
    /// `full_page_writes`
    pub full_page_writes: bool,
    /// `wal_level`: 0 minimal, 1 replica, 2 logical.
    pub wal_level: i32,
    /// Since Postgres 19: whether the WAL supports logical decoding. A slot can turn this on
    /// regardless of `wal_level`.
    pub logical_decoding: bool,
    /// Next transaction id, with its epoch in the high half.
    pub next_xid: u64,
    /// Next object id.
    pub next_oid: Oid,
    /// Next multixact id.
    pub next_multi: u32,
    /// Next free offset among multixact members.
    pub next_multi_offset: u64,
    /// Oldest `datfrozenxid`.
    pub oldest_xid: Xid,
    /// Database with the oldest `datfrozenxid`.
    pub oldest_xid_db: Oid,
    /// Oldest `datminmxid`.
    pub oldest_multi: u32,
    /// Database with the oldest `datminmxid`.
    pub oldest_multi_db: Oid,
    /// Seconds since 1970.
    pub time: i64,
    /// Oldest transaction with a commit timestamp, or zero.
    pub oldest_commit_ts_xid: Xid,
    /// Newest transaction with a commit timestamp, or zero.
    pub newest_commit_ts_xid: Xid,
    /// Oldest running transaction; only in online checkpoints.
    pub oldest_active_xid: Xid,
}

impl CheckPoint {
    /// Reads the main data of a checkpoint record.
    pub fn decode(bytes: &[u8], major: Major) -> Result<CheckPoint, Short> {
        let layout = Layout::of(major);
        // A longer record comes from another major, whose fields are at other offsets.
        if bytes.len() != layout.check_point_size {
            return Err(Short);
        }

        let mut fields = Cursor::new(bytes);
        let redo = Lsn(fields.u64()?);
        let timeline = PgTimelineId(fields.u32()?);
        let prev_timeline = PgTimelineId(fields.u32()?);
        let full_page_writes = fields.u8()? != 0;
        fields.take(3)?;
        let mut check_point = CheckPoint {
            redo,
            timeline,
            prev_timeline,
            full_page_writes,
            wal_level: fields.i32()?,
            ..CheckPoint::default()
        };

        if major >= Major::V19 {
            check_point.logical_decoding = fields.take(8)?[0] != 0;
        }
        check_point.next_xid = fields.u64()?;
        check_point.next_oid = fields.u32()?;
        check_point.next_multi = fields.u32()?;
        check_point.next_multi_offset =
            if layout.has_long_multixact_offsets { fields.u64()? } else { fields.u32()?.into() };

        check_point.oldest_xid = fields.u32()?;
        check_point.oldest_xid_db = fields.u32()?;
        check_point.oldest_multi = fields.u32()?;
        check_point.oldest_multi_db = fields.u32()?;
        if !layout.has_long_multixact_offsets {
            fields.take(4)?;
        }

        check_point.time = fields.i64()?;
        check_point.oldest_commit_ts_xid = fields.u32()?;
        check_point.newest_commit_ts_xid = fields.u32()?;
        check_point.oldest_active_xid = fields.u32()?;
        Ok(check_point)
    }

    /// The main data of a checkpoint record.
    pub fn encode(&self, major: Major) -> Vec<u8> {
        let layout = Layout::of(major);
        let mut out = Fields { bytes: [0; 96], at: 0 };

        out.put(&self.redo.0.to_le_bytes());
        out.u32(self.timeline.0);
        out.u32(self.prev_timeline.0);
        out.u32(u32::from(self.full_page_writes));
        out.put(&self.wal_level.to_le_bytes());
        if major >= Major::V19 {
            out.put(&u64::from(self.logical_decoding).to_le_bytes());
        }

        out.put(&self.next_xid.to_le_bytes());
        out.u32(self.next_oid);
        out.u32(self.next_multi);
        out.put(
            &self.next_multi_offset.to_le_bytes()
                [..if layout.has_long_multixact_offsets { 8 } else { 4 }],
        );

        [self.oldest_xid, self.oldest_xid_db, self.oldest_multi, self.oldest_multi_db]
            .into_iter()
            .for_each(|number| out.u32(number));
        out.at = out.at.next_multiple_of(8);

        out.put(&self.time.to_le_bytes());
        [self.oldest_commit_ts_xid, self.newest_commit_ts_xid, self.oldest_active_xid]
            .into_iter()
            .for_each(|xid| out.u32(xid));

        out.bytes[..layout.check_point_size].to_vec()
    }
}

/// Settings whose last values Postgres keeps in `pg_control` and reports in `XLOG_PARAMETER_CHANGE`
/// records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// `wal_level`: 0 minimal, 1 replica, 2 logical.
    pub wal_level: i32,
    /// `wal_log_hints`
    pub wal_log_hints: bool,
    /// `max_connections`
    pub max_connections: i32,
    /// `max_worker_processes`
    pub max_worker_processes: i32,
    /// `max_wal_senders`
    pub max_wal_senders: i32,
    /// `max_prepared_transactions`
    pub max_prepared_transactions: i32,
    /// `max_locks_per_transaction`
    pub max_locks_per_transaction: i32,
    /// `track_commit_timestamp`
    pub track_commit_timestamp: bool,
}

impl Settings {
    /// Reads the main data of an `XLOG_PARAMETER_CHANGE` record (`xl_parameter_change`).
    pub fn decode(main: &[u8]) -> Result<Settings, Short> {
        let mut fields = Cursor::new(main);
        Ok(Settings {
            max_connections: fields.i32()?,
            max_worker_processes: fields.i32()?,
            max_wal_senders: fields.i32()?,
            max_prepared_transactions: fields.i32()?,
            max_locks_per_transaction: fields.i32()?,
            wal_level: fields.i32()?,
            wal_log_hints: fields.u8()? != 0,
            track_commit_timestamp: fields.u8()? != 0,
        })
    }

    /// The main data of an `XLOG_PARAMETER_CHANGE` record.
    pub fn encode(&self) -> [u8; 28] {
        let mut out = Fields { bytes: [0; 28], at: 0 };
        let counts = [
            self.max_connections,
            self.max_worker_processes,
            self.max_wal_senders,
            self.max_prepared_transactions,
        ];
        let numbers = counts.into_iter().chain([self.max_locks_per_transaction, self.wal_level]);
        numbers.for_each(|number| out.put(&number.to_le_bytes()));
        out.put(&[u8::from(self.wal_log_hints), u8::from(self.track_commit_timestamp)]);
        out.bytes
    }
}

/// What a cluster was doing when `pg_control` was written (`DBState`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i32)]
pub enum DbState {
    /// Being started for the first time.
    Startup = 0,
    /// Stopped cleanly.
    ShutDown = 1,
    /// A standby, stopped cleanly.
    ShutDownInRecovery = 2,
    /// Stopping.
    ShuttingDown = 3,
    /// Replaying WAL after a crash.
    InCrashRecovery = 4,
    /// A standby, or a restore.
    InArchiveRecovery = 5,
    /// Running, or crashed.
    InProduction = 6,
}

/// The control file (`ControlFileData`), then a CRC-32C of it, then zeros up to 8192. The offsets
/// below are those of Postgres 15 to 17. Later majors record more build parameters, and in 19
/// everything after the checkpoint lies 8 bytes later.
///
/// ```text
/// 0 system id u64 | 8 version | 12 catalog version | 16 state | 24 time i64
/// 32 checkpoint u64 | 40 its copy (88) | 128 unlogged LSN u64
/// 136 min recovery point u64 | 144 its timeline
/// 152 backup start u64 | 160 backup end u64 | 168 backup end required u8
/// 172 wal_level | 176 wal_log_hints u8 | 180 connections | 184 workers | 188 wal senders
/// 192 prepared | 196 locks | 200 commit timestamps u8
/// 204 parameters of the build and the cluster (84):
///     .. | 216 block size | 220 blocks per file | 224 WAL block size | 228 WAL segment size
///     .. | 252 checksum version | 256 nonce (32)
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlFile {
    /// The cluster's `system_identifier`.
    pub system_id: u64,
    /// The major that wrote the file, as identified by the versions of the file and of the
    /// catalogs.
    pub major: Major,
    /// What the cluster is doing.
    pub state: DbState,
    /// Seconds since 1970 of the last change of this file.
    pub time: i64,
    /// Start of the last checkpoint record.
    pub check_point_lsn: Lsn,
    /// The content of that record.
    pub check_point: CheckPoint,
    /// Next fake LSN for unlogged relations.
    pub unlogged_lsn: Lsn,
    /// Recovery must reach this before the cluster is consistent.
    pub min_recovery_point: Lsn,
    /// Timeline of `min_recovery_point`.
    pub min_recovery_timeline: PgTimelineId,
    /// Redo of the checkpoint that began an online backup being restored.
    pub backup_start: Lsn,
    /// End of an online backup of a standby being restored.
    pub backup_end: Lsn,
    /// Recovery must see the end of the backup.
    pub backup_end_required: bool,
    /// Settings as of the last time that WAL reported them.
    pub settings: Settings,
    /// The rest up to the CRC, as Postgres wrote it: sizes of the build, checksums, nonce.
    build: Vec<u8>,
}

impl ControlFile {
    /// Reads a control file. Refuses clusters of builds with other sizes than usual: nothing in
    /// Varve could read their pages.
    pub fn decode(bytes: &[u8]) -> Result<ControlFile, ControlError> {
        let mut fields = Cursor::new(bytes);
        let system_id = fields.u64()?;
        let version = fields.u32()?;
        let catalog_version = fields.u32()?;
        let major = Layout::find(|layout| {
            (layout.control_version, layout.catalog_version) == (version, catalog_version)
        });
        let major = major.ok_or(ControlError::Version(version, catalog_version))?;
        let layout = Layout::of(major);

        let content = bytes.get(..layout.control_crc_at).ok_or(ControlError::Short)?;
        if Cursor::new(&bytes[content.len()..]).u32()? != crc32c::crc32c(content) {
            return Err(ControlError::Checksum);
        }

        let state = state(fields.i32()?)?;
        fields.take(4)?;
        let time = fields.i64()?;
        let check_point_lsn = Lsn(fields.u64()?);
        let check_point = CheckPoint::decode(fields.take(layout.check_point_size)?, major)?;

        let unlogged_lsn = Lsn(fields.u64()?);
        let min_recovery_point = Lsn(fields.u64()?);
        let min_recovery_timeline = PgTimelineId(fields.u32()?);
        fields.take(4)?;
        let backup_start = Lsn(fields.u64()?);
        let backup_end = Lsn(fields.u64()?);
        let mut flag =
            |pad: usize| fields.u8().and_then(|flag| fields.take(pad).map(|_| flag != 0));
        let backup_end_required = flag(3)?;

        let mut settings = Settings { wal_level: fields.i32()?, ..Settings::default() };
        settings.wal_log_hints = fields.u32()? & 0xFF != 0;
        settings.max_connections = fields.i32()?;
        settings.max_worker_processes = fields.i32()?;
        settings.max_wal_senders = fields.i32()?;
        settings.max_prepared_transactions = fields.i32()?;
        settings.max_locks_per_transaction = fields.i32()?;
        settings.track_commit_timestamp = fields.u32()? & 0xFF != 0;

        let control = ControlFile {
            system_id,
            major,
            state,
            time,
            check_point_lsn,
            check_point,
            unlogged_lsn,
            min_recovery_point,
            min_recovery_timeline,
            backup_start,
            backup_end,
            backup_end_required,
            settings,
            build: content[bytes.len() - fields.rest().len()..].to_vec(),
        };

        control.check_build()?;
        Ok(control)
    }

    fn check_build(&self) -> Result<(), ControlError> {
        let block_size = BLOCK_SIZE as u32;
        let layout = Layout::of(self.major);
        let start = layout.control_crc_at - self.build.len();
        let mut usual = vec![
            (start, 8, "alignment"),
            (start + 12, block_size, "block size"),
            (start + 16, 131_072, "relation file size"),
            (layout.control_wal_block_size_at, block_size, "WAL block size"),
        ];
        if self.major >= Major::V19 {
            usual.push((start + 20, types::SLRU_PAGES_PER_SEGMENT, "SLRU file size"));
        }

        for (offset, expected, name) in usual {
            if self.build_number(offset) != expected {
                return Err(ControlError::Build(name));
            }
        }

        if segment::is_valid_size(self.segment_size()) {
            Ok(())
        } else {
            Err(ControlError::Value("WAL segment size"))
        }
    }

    fn build_number(&self, offset: usize) -> u32 {
        let at = offset + self.build.len() - Layout::of(self.major).control_crc_at;
        u32::from_le_bytes([
            self.build[at],
            self.build[at + 1],
            self.build[at + 2],
            self.build[at + 3],
        ])
    }

    /// Bytes of a WAL segment.
    pub fn segment_size(&self) -> u32 {
        self.build_number(Layout::of(self.major).control_wal_block_size_at + 4)
    }

    /// Whether pages carry checksums.
    pub fn data_checksums(&self) -> bool {
        self.build_number(Layout::of(self.major).control_checksums_at) != 0
    }

    /// Replaces the nonce from which SCRAM makes up the salts of unknown users.
    pub fn set_nonce(&mut self, nonce: [u8; 32]) {
        let layout = Layout::of(self.major);
        let at = layout.control_nonce_at + self.build.len() - layout.control_crc_at;
        self.build[at..][..nonce.len()].copy_from_slice(&nonce);
    }

    /// The file as Postgres writes it.
    pub fn encode(&self) -> Box<Page> {
        let mut out = Fields { bytes: [0; BLOCK_SIZE], at: 0 };

        out.put(&self.system_id.to_le_bytes());
        let layout = Layout::of(self.major);
        [layout.control_version, layout.catalog_version, self.state as u32, 0]
            .into_iter()
            .for_each(|number| out.u32(number));

        out.put(&self.time.to_le_bytes());
        out.put(&self.check_point_lsn.0.to_le_bytes());
        out.put(&self.check_point.encode(self.major));

        out.put(&self.unlogged_lsn.0.to_le_bytes());
        out.put(&self.min_recovery_point.0.to_le_bytes());
        out.put(&u64::from(self.min_recovery_timeline.0).to_le_bytes());
        out.put(&self.backup_start.0.to_le_bytes());
        out.put(&self.backup_end.0.to_le_bytes());
        out.u32(u32::from(self.backup_end_required));

        let settings = &self.settings;
        out.put(&settings.wal_level.to_le_bytes());
        out.u32(u32::from(settings.wal_log_hints));
        let counts =
            [settings.max_connections, settings.max_worker_processes, settings.max_wal_senders];
        let counts = counts
            .into_iter()
            .chain([settings.max_prepared_transactions, settings.max_locks_per_transaction]);
        counts.for_each(|count| out.put(&count.to_le_bytes()));
        out.u32(u32::from(settings.track_commit_timestamp));

        out.put(&self.build);
        let checksum = crc32c::crc32c(&out.bytes[..out.at]);
        out.u32(checksum);
        Box::new(out.bytes)
    }
}

fn state(number: i32) -> Result<DbState, ControlError> {
    use DbState::{
        InArchiveRecovery, InCrashRecovery, InProduction, ShutDown, ShutDownInRecovery,
        ShuttingDown, Startup,
    };
    let all = [
        Startup,
        ShutDown,
        ShutDownInRecovery,
        ShuttingDown,
        InCrashRecovery,
        InArchiveRecovery,
        InProduction,
    ];
    all.into_iter().find(|state| *state as i32 == number).ok_or(ControlError::Value("state"))
}

/// Writes little-endian fields, one after another, into a buffer of fixed size.
struct Fields<const N: usize> {
    bytes: [u8; N],
    at: usize,
}

impl<const N: usize> Fields<N> {
    fn put(&mut self, field: &[u8]) {
        self.bytes[self.at..self.at + field.len()].copy_from_slice(field);
        self.at += field.len();
    }

    fn u32(&mut self, number: u32) {
        self.put(&number.to_le_bytes());
    }
}

#[cfg(test)]
mod tests;
