//! The cluster's counters and settings, as recovery keeps them in memory: what a compute finds in
//! `pg_control` when it starts at any LSN.

use std::collections::BTreeMap;

use bytes::Bytes;
use pgformat::control::{CheckPoint, ControlFile, DbState, Settings};
use pgformat::wal::{PAGE_SIZE, PageHeader};
use pgformat::{Cursor, Layout, Short};
use types::{Key, Lsn, Major, PgTimelineId, Xid};

use crate::changes::Changes;
use crate::clock_steps::{ClockSteps, STEP_MIN};
use crate::commit_times::SECOND;
use crate::sequences::Sequences;
use crate::slru_layout::{COMMIT_TIMES_PER_PAGE, XACTS_PER_PAGE, precedes};
use crate::uncommitted_files::UncommittedFiles;
use crate::view::{View, ViewError};
use crate::{commit_times, keys};

/// `next_xid` is stored in steps of this many transactions. It may be too high, which wastes a few
/// ids after a crash, and never too low, which would lose data. It never needs a page of `pg_xact`
/// that does not exist: the step divides the number of transactions on a page, so at most the first
/// transaction of the next page is next, and with that one Postgres makes the page. Pages of
/// `pg_commit_ts` have another size, so a step also ends where one of them does (hazard H-P51).
const XID_STEP: u64 = 128;
const _: () = assert!((XACTS_PER_PAGE as u64).is_multiple_of(XID_STEP));

/// The first transaction id that is not special.
const FIRST_XID: Xid = 3;

/// Counters and settings after one record. Written into the store when they change, as versions of
/// their own, so that they can be loaded as of any LSN.
///
/// ```text
/// 0 counters (88, a checkpoint record's content) | 88 settings (28)
/// 116 page of multixact offsets made early u32 | 120 highest time i64
/// 128 the last checkpoint record u64
/// ```
#[derive(Clone, Debug)]
pub struct ClusterState {
    /// `pg_control` as it was imported: identity and build.
    control: ControlFile,
    counters: CheckPoint,
    /// Start of the last checkpoint's record. `counters.redo` is that checkpoint's.
    check_point_lsn: Lsn,
    settings: Settings,
    /// A page of `pg_multixact/offsets` that exists although its record is still to come.
    early_offsets_page: Option<u32>,
    /// The highest time of a commit since the last of `clock_steps`, in Postgres's microseconds
    /// since 2000.
    latest_time: i64,
    /// `latest_time` as it was last stored.
    stored_time: i64,
    clock_steps: ClockSteps,
    /// End of the last commit or clean stop, if one is known: [`keys::LAST_COMMIT`].
    last_commit: Option<Lsn>,
    /// How far each replication origin has been replayed.
    origins: BTreeMap<u16, Lsn>,
    /// Sequences that could give a number twice.
    pub(crate) sequences: Sequences,
    /// Files of transactions that have not ended.
    pub(crate) uncommitted_files: UncommittedFiles,
    /// Whether [`keys::STATE`] has to be stored again.
    changed: bool,
    /// Whether [`keys::MULTIXACT`] has to be stored again.
    multixact_changed: bool,
}

impl ClusterState {
    /// The state as of the end of everything that `view` shows.
    pub fn load(view: &dyn View) -> Result<ClusterState, ViewError> {
        let (from, _) = keys::range(keys::CLUSTER);
        let (_, to) = keys::range(keys::ORIGIN);
        let mut entries = view.scan(from, to)?;
        let (from, to) = keys::range(keys::UNCOMMITTED_FILE);
        entries.extend(view.scan(from, to)?);
        let mut state = ClusterState::read(&entries)?;
        state.sequences = Sequences::load(view)?;

        // The highest time may have risen since it was stored, but not into another second.
        let next_second = (state.latest_time.div_euclid(SECOND) + 1).saturating_mul(SECOND);
        let later = view.scan(
            commit_times::key(state.latest_time.saturating_add(1)),
            commit_times::key(next_second),
        )?;
        let is_after_last_step = |value| {
            commit_times::boundary_before(value)
                .is_some_and(|lsn| lsn >= state.clock_steps.last_lsn())
        };
        if let Some((key, _)) = later.iter().rfind(|(_, value)| is_after_last_step(value)) {
            state.latest_time = commit_times::time_of(key);
        }
        Ok(state)
    }

    /// Reads the state from the store's small values.
    pub fn read(entries: &[(Key, Bytes)]) -> Result<ClusterState, ViewError> {
        let error = |what: &str| {
            ViewError(format!("the timeline has no valid {what}: was a cluster imported?").into())
        };
        let find = |key: Key| {
            entries
                .iter()
                .find(|(other, _)| *other == key)
                .and_then(|(_, value)| keys::content(value))
        };

        let control = find(keys::CONTROL_FILE)
            .and_then(|bytes| ControlFile::decode(&bytes).ok())
            .ok_or_else(|| error("control file"))?;
        let state = find(keys::STATE).ok_or_else(|| error("counters"))?;
        let mut state = ClusterState::decode(control, &state).map_err(|_| error("counters"))?;

        if let Some(multixact) = find(keys::MULTIXACT) {
            let mut fields = Cursor::new(&multixact);
            state.counters.next_multi = fields.u32().map_err(|_| error("multixact counters"))?;
            let offset = if state.layout().has_long_multixact_offsets {
                fields.u64()
            } else {
                fields.u32().map(u64::from)
            };
            state.counters.next_multi_offset = offset.map_err(|_| error("multixact counters"))?;
        }

        if let Some(last) = find(keys::LAST_COMMIT) {
            state.last_commit =
                Some(Lsn(Cursor::new(&last).u64().map_err(|_| error("last commit"))?));
        }

        if let Some((_, steps)) = entries.iter().find(|(key, _)| *key == keys::CLOCK_STEPS) {
            state.clock_steps =
                ClockSteps::decode(steps).ok_or_else(|| error("list of clock steps"))?;
        }

        state.uncommitted_files = UncommittedFiles::read(entries);
        for (key, value) in entries.iter().filter(|(key, _)| key.spc == keys::ORIGIN) {
            if let Some(value) = keys::content(value) {
                state.origins.insert(
                    key.db as u16,
                    Lsn(Cursor::new(&value).u64().map_err(|_| error("replication origin"))?),
                );
            }
        }
        Ok(state)
    }

    fn decode(control: ControlFile, bytes: &[u8]) -> Result<ClusterState, Short> {
        let mut fields = Cursor::new(bytes);
        let counters = CheckPoint::decode(
            fields.take(Layout::of(control.major).check_point_size)?,
            control.major,
        )?;
        let settings = Settings::decode(fields.take(28)?)?;
        let early_offsets_page = Some(fields.u32()?).filter(|page| *page != u32::MAX);
        let latest_time = fields.i64()?;
        let check_point_lsn = Lsn(fields.u64()?);

        let state = ClusterState::imported(control);
        Ok(ClusterState {
            counters,
            check_point_lsn,
            settings,
            early_offsets_page,
            latest_time,
            stored_time: latest_time,
            ..state
        })
    }

    /// The state of a cluster that was stopped cleanly.
    pub(crate) fn imported(control: ControlFile) -> ClusterState {
        ClusterState {
            counters: control.check_point.clone(),
            check_point_lsn: control.check_point_lsn,
            settings: control.settings,
            control,
            early_offsets_page: None,
            latest_time: i64::MIN,
            stored_time: i64::MIN,
            clock_steps: ClockSteps::default(),
            last_commit: None,
            origins: BTreeMap::new(),
            sequences: Sequences::default(),
            uncommitted_files: UncommittedFiles::default(),
            changed: false,
            multixact_changed: false,
        }
    }

    /// The values of [`keys::STATE`] and [`keys::MULTIXACT`].
    pub(crate) fn encode(&self) -> [(Key, Bytes); 2] {
        let early_offsets_page = self.early_offsets_page.unwrap_or(u32::MAX).to_le_bytes();
        let latest_time = self.latest_time.to_le_bytes();
        let check_point_lsn = self.check_point_lsn.0.to_le_bytes();
        let state = [
            &self.counters.encode(self.major())[..],
            &self.settings.encode(),
            &early_offsets_page,
            &latest_time,
            &check_point_lsn,
        ]
        .concat();

        let offset = &self.counters.next_multi_offset.to_le_bytes()
            [..if self.layout().has_long_multixact_offsets { 8 } else { 4 }];
        let multixact = [&self.counters.next_multi.to_le_bytes(), offset].concat();
        [(keys::STATE, keys::present(&state)), (keys::MULTIXACT, keys::present(&multixact))]
    }

    /// The cluster's major version of Postgres.
    pub const fn major(&self) -> Major {
        self.control.major
    }

    const fn layout(&self) -> &'static Layout {
        Layout::of(self.major())
    }

    /// Puts what the record changed.
    pub(crate) fn save(&mut self, changes: &mut Changes<'_>) {
        self.uncommitted_files.save(self.last_commit(), changes);
        if !self.changed && !self.multixact_changed {
            return;
        }

        let [(state_key, state), (multixact_key, multixact)] = self.encode();
        if std::mem::take(&mut self.changed) {
            changes.put_whole(state_key, state);
            self.stored_time = self.latest_time;
        }
        if std::mem::take(&mut self.multixact_changed) {
            changes.put_whole(multixact_key, multixact);
        }
    }

    /// `pg_control` as a compute needs it to start here: stopped cleanly, with the current
    /// counters, and settings as the WAL last reported them (hazard H-P12). It names the last
    /// checkpoint, from which a standby starts; a primary writes one of its own.
    pub fn control_file(&self) -> ControlFile {
        let mut control = self.control.clone();
        control.state = DbState::ShutDown;
        control.check_point_lsn = self.check_point_lsn;
        control.check_point = self.counters.clone();
        control.settings = self.settings;

        if self.tracks_commit_times() {
            // The counter is as of the last checkpoint. Too high is harmless: transactions without
            // a time have none.
            control.check_point.newest_commit_ts_xid = match self.next_xid().wrapping_sub(1) {
                xid @ FIRST_XID.. => xid,
                _ => Xid::MAX,
            };
        }

        control.min_recovery_point = Lsn::INVALID;
        control.min_recovery_timeline = PgTimelineId(0);
        control.backup_start = Lsn::INVALID;
        control.backup_end = Lsn::INVALID;
        control.backup_end_required = false;
        control
    }

    /// The highest time of a commit since the clock last stepped back, in microseconds since 1970.
    /// After [`ClusterState::read`] only its second is exact.
    pub fn latest_commit_time(&self) -> Option<i64> {
        (self.latest_time > i64::MIN)
            .then(|| commit_times::commit_time(&commit_times::key(self.latest_time)))
    }

    /// The end of the last commit, prepared transaction or clean stop; zero if none is known.
    pub(crate) fn last_commit(&self) -> Lsn {
        self.last_commit.unwrap_or(Lsn::INVALID)
    }

    /// How far each replication origin has been replayed.
    pub(crate) const fn origins(&self) -> &BTreeMap<u16, Lsn> {
        &self.origins
    }

    /// Whether setting hint bits is logged (`XLogHintBitIsNeeded`).
    pub(crate) fn hints_are_logged(&self) -> bool {
        self.settings.wal_log_hints || self.control.data_checksums()
    }

    pub(crate) const fn tracks_commit_times(&self) -> bool {
        self.settings.track_commit_timestamp
    }

    /// The next transaction id without its epoch.
    pub(crate) const fn next_xid(&self) -> Xid {
        self.counters.next_xid as Xid
    }

    /// The oldest transaction whose status `pg_xact` has.
    pub(crate) const fn oldest_xid(&self) -> Xid {
        self.counters.oldest_xid
    }

    /// The key of a prepared transaction that is not in the future. Where the name of its file has
    /// no epoch, that is zero.
    pub(crate) fn prepared_key(&self, xid: Xid) -> Key {
        let next = self.counters.next_xid;
        let epoch = ((next >> 32) as u32).wrapping_sub(u32::from(xid > next as u32));
        keys::prepared(if self.layout().prepared_names_have_epoch { epoch } else { 0 }, xid)
    }

    /// Makes sure that `next_xid` is beyond `xid` (`AdvanceNextFullTransactionIdPastXid`).
    pub(crate) fn advance_next_xid_past(&mut self, xid: Xid) {
        let next = self.counters.next_xid;
        if xid < FIRST_XID || precedes(xid, next as u32) {
            return;
        }

        let epoch = (next >> 32) + u64::from(xid < next as u32);
        let after = u64::from(xid) + 1;
        let mut rounded = after.next_multiple_of(XID_STEP);
        if self.tracks_commit_times() {
            rounded = rounded.min(after.next_multiple_of(COMMIT_TIMES_PER_PAGE.into()));
        }

        let beyond = (epoch << 32) + rounded;
        self.counters.next_xid =
            if beyond as u32 == 0 { beyond + u64::from(FIRST_XID) } else { beyond };
        self.changed = true;
    }

    /// Takes over the timeline on which a promoted standby goes on (hazard H-I13).
    pub(crate) const fn set_timeline(&mut self, timeline: PgTimelineId) {
        self.counters.timeline = timeline;
        self.changed = true;
    }

    pub(crate) const fn set_next_oid(&mut self, next: u32) {
        self.counters.next_oid = next;
        self.changed = true;
    }

    pub(crate) const fn set_full_page_writes(&mut self, full_page_writes: bool) {
        self.counters.full_page_writes = full_page_writes;
        self.changed = true;
    }

    pub(crate) const fn set_logical_decoding(&mut self, is_on: bool) {
        self.counters.logical_decoding = is_on;
        self.changed = true;
    }

    pub(crate) fn advance_multixact(&mut self, next: u32, next_offset: u64) {
        if precedes(self.counters.next_multi, next) {
            self.counters.next_multi = next;
            self.multixact_changed = true;
        }

        let offset = self.counters.next_multi_offset;
        let is_later = if self.layout().has_long_multixact_offsets {
            offset < next_offset
        } else {
            precedes(offset as u32, next_offset as u32)
        };
        if is_later {
            self.counters.next_multi_offset = next_offset;
            self.multixact_changed = true;
        }
    }

    pub(crate) const fn set_oldest_multixact(&mut self, oldest: u32, database: u32) {
        self.counters.oldest_multi = oldest;
        self.counters.oldest_multi_db = database;
        self.changed = true;
    }

    /// Remembers that a page of `pg_multixact/offsets` was made before its record.
    pub(crate) const fn set_early_offsets_page(&mut self, page: u32) {
        self.early_offsets_page = Some(page);
        self.changed = true;
    }

    /// Forgets that page, and returns which it was.
    pub(crate) fn take_early_offsets_page(&mut self) -> Option<u32> {
        self.changed |= self.early_offsets_page.is_some();
        self.early_offsets_page.take()
    }

    pub(crate) fn advance_oldest_xid(&mut self, xid: Xid, database: u32) {
        if precedes(self.counters.oldest_xid, xid) {
            self.counters.oldest_xid = xid;
            self.counters.oldest_xid_db = database;
            self.changed = true;
        }
    }

    pub(crate) fn advance_oldest_commit_ts(&mut self, xid: Xid) {
        if self.counters.oldest_commit_ts_xid != 0
            && xid != 0
            && precedes(self.counters.oldest_commit_ts_xid, xid)
        {
            self.counters.oldest_commit_ts_xid = xid;
            self.changed = true;
        }
    }

    /// Takes over the counters of a shutdown checkpoint whose record starts at `at`. Nothing runs
    /// any more, so they are exact.
    pub(crate) fn take_shutdown_checkpoint(&mut self, at: Lsn, check_point: CheckPoint) {
        self.counters = check_point;
        self.check_point_lsn = at;
        self.changed = true;
        self.multixact_changed = true;
    }

    /// Takes over the counters of an online checkpoint whose record starts at `at`. They are those
    /// of the checkpoint's start, so each is only a minimum. `next_oid` may be older than what
    /// `XLOG_NEXTOID` said.
    pub(crate) fn take_online_checkpoint(&mut self, at: Lsn, check_point: &CheckPoint) {
        self.check_point_lsn = at;
        let counters = &mut self.counters;
        counters.redo = check_point.redo;
        counters.timeline = check_point.timeline;
        counters.next_xid = counters.next_xid.max(check_point.next_xid);
        if precedes(counters.oldest_multi, check_point.oldest_multi) {
            counters.oldest_multi = check_point.oldest_multi;
            counters.oldest_multi_db = check_point.oldest_multi_db;
        }

        counters.wal_level = check_point.wal_level;
        counters.full_page_writes = check_point.full_page_writes;
        self.changed = true;

        self.advance_oldest_xid(check_point.oldest_xid, check_point.oldest_xid_db);
        self.advance_oldest_commit_ts(check_point.oldest_commit_ts_xid);
        self.advance_multixact(check_point.next_multi, check_point.next_multi_offset);
    }

    /// Takes over settings. The counters of `pg_commit_ts` begin and end with
    /// `track_commit_timestamp`.
    pub(crate) const fn set_settings(&mut self, settings: Settings) {
        let next = self.next_xid();
        let counters = &mut self.counters;
        match (self.settings.track_commit_timestamp, settings.track_commit_timestamp) {
            (false, true) if counters.oldest_commit_ts_xid == 0 => {
                counters.oldest_commit_ts_xid = next;
                counters.newest_commit_ts_xid = next;
            }
            (true, false) => {
                counters.oldest_commit_ts_xid = 0;
                counters.newest_commit_ts_xid = 0;
            }
            _ => {}
        }

        self.settings = settings;
        self.changed = true;
    }

    /// Notes the time of a commit, for [`commit_times`], and its end.
    pub(crate) fn note_commit(&mut self, time: i64, changes: &mut Changes<'_>) {
        let has_stepped_back = self.latest_time.saturating_sub(time) > STEP_MIN;
        if time > self.latest_time || has_stepped_back {
            // The last commit is unknown before the first one, and until there is one after an
            // upgrade from the first release.
            let before = self.last_commit.unwrap_or_else(|| self.boundary(changes.start));
            if has_stepped_back {
                self.clock_steps.push(before, self.latest_time, time);
                changes.put_whole(keys::CLOCK_STEPS, self.clock_steps.encode());
            }

            self.latest_time = time;
            changes.put_whole(commit_times::key(time), commit_times::value(before));
            self.changed |= time.div_euclid(SECOND) != self.stored_time.div_euclid(SECOND);
        }
        self.note_consistent_end(changes);
    }

    /// Notes that at the end of this record nothing is half done. A moment in time always means the
    /// end of such a record.
    pub(crate) fn note_consistent_end(&mut self, changes: &mut Changes<'_>) {
        self.last_commit = Some(changes.end);
        changes.put_whole(keys::LAST_COMMIT, keys::present(&changes.end.0.to_le_bytes()));
    }

    /// The end of the record before the one that starts at `start`: page headers in between belong
    /// to neither.
    fn boundary(&self, start: Lsn) -> Lsn {
        let page = Lsn(start.0 - start.0 % PAGE_SIZE as u64);
        if start.0 - page.0 == PageHeader::size_at(page, self.control.segment_size()) as u64 {
            page
        } else {
            start
        }
    }

    /// Moves a replication origin forward, or anywhere if `force` is set.
    pub(crate) fn advance_origin(
        &mut self,
        id: u16,
        lsn: Lsn,
        force: bool,
        changes: &mut Changes<'_>,
    ) {
        // The highest id marks changes that are not to be replicated at all.
        if id == u16::MAX || (!force && self.origins.get(&id).is_some_and(|old| *old >= lsn)) {
            return;
        }
        self.origins.insert(id, lsn);
        changes.put_whole(keys::origin(id), keys::present(&lsn.0.to_le_bytes()));
    }

    pub(crate) fn remove_origin(&mut self, id: u16, changes: &mut Changes<'_>) {
        if self.origins.remove(&id).is_some() {
            changes.put_whole(keys::origin(id), keys::absent());
        }
    }
}
