//! Records about SLRUs: new pages, multixacts, truncation; and what the ends of transactions write
//! there.
//!
//! Pages of SLRUs carry no LSN; recovery applies every record. A page that is missing counts as
//! zeros, as in recovery (`SimpleLruReadPage` with `InRecovery`), since Postgres creates some
//! without WAL (hazard H-P12).

use pgformat::records::{clog, commit_ts, multixact};
use pgformat::wal::Record;
use pgformat::{Cursor, Layout, Short};
use types::{Major, SLRU_PAGES_PER_SEGMENT, SlruKind, Xid};

use crate::changes::Changes;
use crate::error::Fault;
use crate::page::PageChange;
use crate::slru_layout::{MEMBERS_PER_PAGE, block, entries_per_page, place, precedes};
use crate::state::ClusterState;

/// The lowest transaction id that is not special.
const FIRST_XID: Xid = 3;
/// The lowest multixact id.
const FIRST_MULTI: u32 = 1;

fn change_page(
    changes: &mut Changes<'_>,
    kind: SlruKind,
    page: u32,
    change: &PageChange<'_>,
) -> Result<(), Fault> {
    let (file, block) = block(kind, page);
    changes.change_page(file, block, change)
}

/// Whether the page is in its file.
fn page_exists(changes: &Changes<'_>, kind: SlruKind, page: u32) -> Result<bool, Fault> {
    let (file, block) = block(kind, page);
    Ok(changes.blocks(file)? > block)
}

/// Reads a page number, which must fit the kind's pages.
fn page_number(kind: SlruKind, major: Major, fields: &mut Cursor<'_>) -> Result<u32, Fault> {
    let layout = Layout::of(major);
    let page = if layout.slru_page_number_size == 8 { fields.u64()? } else { fields.u32()?.into() };
    let never_wraps = kind == SlruKind::MultiMembers && layout.has_long_multixact_offsets;
    let page = u32::try_from(page)
        .ok()
        .filter(|page| never_wraps || *page <= u32::MAX / entries_per_page(kind, major));
    page.ok_or(Fault::Malformed("a page number that its SLRU does not have"))
}

/// Deletes segments that lie wholly before the page `cutoff` on the circle (`SimpleLruTruncate`).
/// `first` is the lowest ordinary id.
fn truncate(
    changes: &mut Changes<'_>,
    kind: SlruKind,
    cutoff: u32,
    first: u32,
) -> Result<(), Fault> {
    let size = entries_per_page(kind, changes.major);
    let page_precedes = |page: u32, other: u32| {
        let entry = page.wrapping_mul(size).wrapping_add(first + 1);
        let other = other.wrapping_mul(size).wrapping_add(first + 1);
        precedes(entry, other) && precedes(entry, other.wrapping_add(size - 1))
    };

    remove_segments(changes, kind, |segment| {
        let page = segment.wrapping_mul(SLRU_PAGES_PER_SEGMENT);
        page_precedes(page, cutoff) && page_precedes(page + SLRU_PAGES_PER_SEGMENT - 1, cutoff)
    })
}

fn remove_segments(
    changes: &mut Changes<'_>,
    kind: SlruKind,
    is_obsolete: impl Fn(u32) -> bool,
) -> Result<(), Fault> {
    for (file, _) in changes.files(0, kind as u32)? {
        if is_obsolete(file.rel) {
            changes.remove_file(file)?;
        }
    }
    Ok(())
}

/// `pg_xact`: new pages and truncation. `page`, and for truncation
/// `oldest xid u32 | its database u32`.
pub fn clog_redo(
    state: &mut ClusterState,
    record: &Record,
    changes: &mut Changes<'_>,
) -> Result<(), Fault> {
    let mut fields = Cursor::new(&record.main);
    let page = page_number(SlruKind::Xact, record.major, &mut fields)?;
    match record.kind() {
        clog::ZEROPAGE => change_page(changes, SlruKind::Xact, page, &PageChange::Zero),
        clog::TRUNCATE => {
            // Otherwise `pg_xact_status` would look for the deleted files until the next
            // checkpoint.
            state.advance_oldest_xid(fields.u32()?, fields.u32()?);
            truncate(changes, SlruKind::Xact, page, FIRST_XID)
        }
        _ => Err(Fault::Unsupported),
    }
}

/// `pg_commit_ts`: new pages; truncation, `page | oldest xid u32`.
pub fn commit_ts_redo(
    state: &mut ClusterState,
    record: &Record,
    changes: &mut Changes<'_>,
) -> Result<(), Fault> {
    let mut fields = Cursor::new(&record.main);
    let page = page_number(SlruKind::CommitTs, record.major, &mut fields)?;
    match record.kind() {
        commit_ts::ZEROPAGE => change_page(changes, SlruKind::CommitTs, page, &PageChange::Zero),
        commit_ts::TRUNCATE => {
            state.advance_oldest_commit_ts(fields.u32()?);
            truncate(changes, SlruKind::CommitTs, page, FIRST_XID)
        }
        _ => Err(Fault::Unsupported),
    }
}

/// `pg_multixact`: new pages, new multixacts, truncation.
pub fn multixact_redo(
    state: &mut ClusterState,
    record: &Record,
    changes: &mut Changes<'_>,
) -> Result<(), Fault> {
    let mut fields = Cursor::new(&record.main);
    match record.kind() {
        multixact::ZERO_OFF_PAGE => {
            let page = page_number(SlruKind::MultiOffsets, record.major, &mut fields)?;
            // Already made by the multixact before it, which may have written its first entry.
            if state.take_early_offsets_page() == Some(page) {
                return Ok(());
            }
            change_page(changes, SlruKind::MultiOffsets, page, &PageChange::Zero)
        }
        multixact::ZERO_MEM_PAGE => {
            let page = page_number(SlruKind::MultiMembers, record.major, &mut fields)?;
            change_page(changes, SlruKind::MultiMembers, page, &PageChange::Zero)
        }
        multixact::CREATE_ID => create_multixact(state, fields, changes),
        multixact::TRUNCATE_ID => truncate_multixacts(state, fields, changes),
        _ => Err(Fault::Unsupported),
    }
}

/// A new multixact: `id u32 | offset u32, in 19 pad and u64 | count i32 | per member: xid u32,
/// status u32` (`RecordNewMultiXact`).
fn create_multixact(
    state: &mut ClusterState,
    mut fields: Cursor<'_>,
    changes: &mut Changes<'_>,
) -> Result<(), Fault> {
    let is_long = Layout::of(changes.major).has_long_multixact_offsets;
    let id = fields.u32()?;
    let offset =
        if is_long { fields.u32().and_then(|_pad| fields.u64())? } else { fields.u32()?.into() };
    let count = fields.u32()?;

    let mut list = Cursor::new(fields.take((count as usize).checked_mul(8).ok_or(Short)?)?);
    let mut members = Vec::with_capacity(count as usize);
    for _ in 0..count {
        let xid = list.u32()?;
        let status = u8::try_from(list.u32()?)
            .map_err(|_| Fault::Malformed("an unknown status of a multixact's member"))?;
        state.advance_next_xid_past(xid);
        members.push((xid, status));
    }

    let next = id.wrapping_add(1).max(FIRST_MULTI);
    let next_offset = put_members(offset, &members, changes)?;
    put_offsets(state, (id, offset), (next, next_offset.max(1)), changes)?;
    state.advance_multixact(next, next_offset);
    Ok(())
}

/// Writes the offsets at which the members of this multixact and of the next one begin. The latter
/// is also where this one's members end. `this` and `next` are pairs of id and offset. Offset 0
/// means "not set", so it is never assigned.
fn put_offsets(
    state: &mut ClusterState,
    this: (u32, u64),
    next: (u32, u64),
    changes: &mut Changes<'_>,
) -> Result<(), Fault> {
    const KIND: SlruKind = SlruKind::MultiOffsets;
    let put = |changes: &mut Changes<'_>, page, entries: &[(u16, u64)]| {
        if Layout::of(changes.major).has_long_multixact_offsets {
            return change_page(changes, KIND, page, &PageChange::LongOffsets(entries));
        }
        let entries: Vec<(u16, u32)> =
            entries.iter().map(|(index, offset)| (*index, *offset as u32)).collect();
        change_page(changes, KIND, page, &PageChange::Offsets(&entries))
    };

    let (page, index) = place(KIND, changes.major, this.0);
    let (next_page, next_index) = place(KIND, changes.major, next.0);
    if page == next_page {
        return put(changes, page, &[(index, this.1), (next_index, next.1)]);
    }

    // Older releases create the next page only with its first multixact; that record must not wipe
    // what is written here.
    if !page_exists(changes, KIND, next_page)? {
        change_page(changes, KIND, next_page, &PageChange::Zero)?;
        state.set_early_offsets_page(next_page);
    }

    put(changes, page, &[(index, this.1)])?;
    put(changes, next_page, &[(next_index, next.1)])
}

/// The page of `pg_multixact/members` that holds the member at `offset`.
fn members_page(offset: u64) -> Result<u32, Fault> {
    u32::try_from(offset / u64::from(MEMBERS_PER_PAGE))
        .map_err(|_| Fault::Malformed("more members of multixacts than Varve can number"))
}

/// Writes the members of a multixact, which may lie on several pages, and returns the offset after
/// them.
fn put_members(
    mut offset: u64,
    mut members: &[(Xid, u8)],
    changes: &mut Changes<'_>,
) -> Result<u64, Fault> {
    let wraps_at =
        if Layout::of(changes.major).has_long_multixact_offsets { u64::MAX } else { 1 << 32 };
    while !members.is_empty() {
        let page = members_page(offset)?;
        let index = offset % u64::from(MEMBERS_PER_PAGE);
        // The last page of all ends early, where the numbers wrap around.
        let room = (u64::from(MEMBERS_PER_PAGE) - index).min(wraps_at - offset) as usize;
        let (here, later) = members.split_at(members.len().min(room));
        change_page(
            changes,
            SlruKind::MultiMembers,
            page,
            &PageChange::Members(index as u16, here),
        )?;
        offset = (offset + here.len() as u64) % wraps_at;
        members = later;
    }
    Ok(offset)
}

/// `database u32 | multixacts: from u32, up to u32 | members: from u32, up to u32`; in 19 `database
/// u32 | oldest multixact u32 | oldest member u64`.
fn truncate_multixacts(
    state: &mut ClusterState,
    mut fields: Cursor<'_>,
    changes: &mut Changes<'_>,
) -> Result<(), Fault> {
    let segment = |offset: u64| members_page(offset).map(|page| page / SLRU_PAGES_PER_SEGMENT);
    let database = fields.u32()?;
    let (oldest, from, to) = if Layout::of(changes.major).has_long_multixact_offsets {
        (fields.u32()?, 0, segment(fields.u64()?.saturating_sub(1))?)
    } else {
        let _oldest_before = fields.u32()?;
        (fields.u32()?, segment(fields.u32()?.into())?, segment(fields.u32()?.into())?)
    };

    state.set_oldest_multixact(oldest, database);
    remove_segments(changes, SlruKind::MultiMembers, |segment| match from <= to {
        true => (from..to).contains(&segment),
        false => segment >= from || segment < to,
    })?;

    let before = if oldest == FIRST_MULTI { u32::MAX } else { oldest.wrapping_sub(1) };
    truncate(
        changes,
        SlruKind::MultiOffsets,
        place(SlruKind::MultiOffsets, changes.major, before).0,
        FIRST_MULTI,
    )
}

/// Makes sure that `pg_commit_ts` has the page of `xid`, as `ActivateCommitTs` does without WAL
/// (hazard H-P12).
pub fn activate_commit_ts(changes: &mut Changes<'_>, xid: Xid) -> Result<(), Fault> {
    let (page, _) = place(SlruKind::CommitTs, changes.major, xid);
    if page_exists(changes, SlruKind::CommitTs, page)? {
        return Ok(());
    }
    change_page(changes, SlruKind::CommitTs, page, &PageChange::Zero)
}

/// Deletes all of `pg_commit_ts`, as `DeactivateCommitTs` does without WAL (hazard H-P12).
pub fn deactivate_commit_ts(changes: &mut Changes<'_>) -> Result<(), Fault> {
    remove_segments(changes, SlruKind::CommitTs, |_| true)
}

/// Marks transactions as committed (1) or aborted (2).
pub fn set_status(
    changes: &mut Changes<'_>,
    status: u8,
    xids: impl Iterator<Item = Xid>,
) -> Result<(), Fault> {
    for_each_page(SlruKind::Xact, changes.major, xids, |page, indexes| {
        change_page(changes, SlruKind::Xact, page, &PageChange::Status(status, indexes))
    })
}

/// Notes when transactions were committed.
pub fn set_commit_time(
    changes: &mut Changes<'_>,
    time: i64,
    origin: u16,
    xids: impl Iterator<Item = Xid>,
) -> Result<(), Fault> {
    for_each_page(SlruKind::CommitTs, changes.major, xids, |page, indexes| {
        change_page(
            changes,
            SlruKind::CommitTs,
            page,
            &PageChange::CommitTime(time, origin, indexes),
        )
    })
}

/// Calls `change` for each run of `entries` that lie on one page, with their indexes there.
fn for_each_page(
    kind: SlruKind,
    major: Major,
    entries: impl Iterator<Item = u32>,
    mut change: impl FnMut(u32, &[u16]) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let mut indexes: Vec<u16> = Vec::new();
    let mut current = None;
    for entry in entries {
        let (page, index) = place(kind, major, entry);
        match current {
            Some(old) if old != page => {
                change(old, &indexes)?;
                indexes.clear();
            }
            _ => {}
        }
        current = Some(page);
        indexes.push(index);
    }
    current.map_or(Ok(()), |page| change(page, &indexes))
}
