//! The bytes of manifests, in both directions. Pure: no IO.
//!
//! ```text
//! {"format": 2, "checksum": CRC-32C of the text of the edit, "edit": {..}}
//! ```
//! A manifest is an *edit*: it says what has changed since the one before, and names that one's
//! checksum, so that a lost or foreign edit is noticed (hazard H-S12). Now and then it is a
//! *snapshot*: an edit of an empty timeline, after which the earlier ones are not needed.
//!
//! The first manifest after one of format 1 is a snapshot with which a writer attaches. So it is
//! never deleted, and programs that only know format 1 find the next number taken by something that
//! they refuse (hazard H-S6).
//!
//! Format 3 has the same bytes. It marks a manifest with an [`Overlap`](super::Overlap), which
//! programs that only know format 2 would misread. The next manifest without one is a snapshot, so
//! that they can open the timeline again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use types::{Lsn, TimelineId};

use super::{Content, Head, Stamp, format_1, rules};
use crate::key_lsn::KeyLsn;
use crate::layer_meta::{LayerMeta, LayerName};
use crate::tree::{Run, SharedRun};

/// The format that is written.
const FORMAT: u32 = 2;
/// The format that is written instead while a timeline has an overlap.
const OVERLAP_FORMAT: u32 = 3;
/// Most edits after a snapshot: opening a timeline reads all of them.
const EDITS_MAX: u64 = 128;
/// Edits may grow to the size of their snapshot, and at least to this.
const EDIT_BYTES_MIN: usize = 8 << 10;

#[derive(Deserialize)]
struct Format {
    format: u32,
}

#[derive(Serialize, Deserialize)]
struct Envelope {
    format: u32,
    checksum: u32,
    edit: Box<RawValue>,
}

#[derive(Serialize, Deserialize)]
struct Edit {
    stamp: Stamp,
    /// Number of the snapshot on which it builds; its own if it is one.
    snapshot: u64,
    /// Checksum of the manifest before it; none in a snapshot.
    previous: Option<u32>,
    /// In a snapshot: the numbers of the manifests that can be deleted now.
    obsolete: Vec<u64>,
    head: Head,
    changes: Vec<Change>,
}

/// A new value for a part of [`Content`]; `None` removes it.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Change {
    Attributes(serde_json::Value),
    Pin(TimelineId, Option<Lsn>),
    Layer(LayerName, Option<Arc<LayerMeta>>),
    Shared(Vec<SharedRun>),
    #[serde(rename = "cell")]
    Partition(KeyLsn, Option<Vec<Run>>),
}

/// A manifest, with everything that it and the edits before it say.
#[derive(Clone, Debug)]
pub struct Manifest {
    /// Its number and writer.
    pub stamp: Stamp,
    /// What the timeline consists of.
    pub content: Content,
    chain: Chain,
}

/// The last snapshot and the edits since.
#[derive(Clone, Debug, Default)]
pub struct Chain {
    /// Number of the snapshot.
    snapshot: u64,
    /// Checksum of the last manifest; none in format 1.
    checksum: Option<u32>,
    /// Bytes of edits that may still follow.
    room: usize,
    /// The manifests that the snapshot has made obsolete.
    obsolete: Vec<u64>,
    /// The manifests that the next snapshot will make obsolete.
    deletable: Vec<u64>,
}

impl Manifest {
    /// The manifest that says `content` after `before`, and its bytes.
    pub fn encode(
        before: Option<&Manifest>,
        stamp: Stamp,
        content: Content,
    ) -> serde_json::Result<(Manifest, Bytes)> {
        let has_room = |before: &&Manifest| {
            before.chain.room > 0 && stamp.sequence - before.chain.snapshot <= EDITS_MAX
        };
        let has_overlap = content.head.overlap.is_some();
        let ends_overlap =
            !has_overlap && before.is_some_and(|before| before.content.head.overlap.is_some());
        let base =
            if content.head.deleted || ends_overlap { None } else { before.filter(has_room) };

        let edit = Edit {
            stamp,
            snapshot: base.map_or(stamp.sequence, |base| base.chain.snapshot),
            previous: base.and_then(|base| base.chain.checksum),
            obsolete: match before {
                Some(before) if base.is_none() => before.deletable(&stamp),
                _ => Vec::new(),
            },
            head: content.head,
            changes: changes(base.map_or(&blank(content.head), |base| &base.content), &content),
        };

        let format = if has_overlap { OVERLAP_FORMAT } else { FORMAT };
        let text = serde_json::value::to_raw_value(&edit)?;
        let checksum = crc32c::crc32c(text.get().as_bytes());
        let bytes = serde_json::to_vec(&Envelope { format, checksum, edit: text })?;
        Ok((
            Manifest { stamp, content, chain: chain(base, &edit, checksum, bytes.len()) },
            bytes.into(),
        ))
    }

    /// Whether it builds on no other.
    pub const fn is_snapshot(&self) -> bool {
        self.chain.snapshot == self.stamp.sequence
    }

    /// All that it says, as the bytes of one snapshot, and how it is really stored.
    pub fn to_copy(&self) -> serde_json::Result<(Bytes, Chain)> {
        let (_, bytes) = Manifest::encode(None, self.stamp, self.content.clone())?;
        Ok((bytes, self.chain.clone()))
    }

    /// Reads what [`Manifest::to_copy`] has made.
    pub fn from_copy(bytes: &[u8], chain: Chain) -> Result<Manifest, String> {
        Ok(Manifest { chain, ..Manifest::decode(None, bytes)? })
    }

    /// Checks the bytes of one manifest, without those that it builds on.
    pub fn check(bytes: &[u8]) -> Result<(), String> {
        let text = |error: serde_json::Error| error.to_string();
        let Some((edit, _)) = read_edit(bytes)? else {
            return format_1::decode(bytes).map(drop).map_err(text);
        };

        // The checksum does not cover the number of the format.
        let format = serde_json::from_slice::<Format>(bytes).map_err(text)?.format;
        if (format == OVERLAP_FORMAT) != edit.head.overlap.is_some() {
            return Err(format!("its content does not fit format {format}"));
        }
        Ok(())
    }

    /// The numbers of the manifests that have to be decoded before this one.
    pub fn builds_on(bytes: &[u8]) -> Result<Range<u64>, String> {
        Ok(read_edit(bytes)?.map_or(0..0, |(edit, _)| edit.snapshot..edit.stamp.sequence))
    }

    /// Reads the manifest that follows `before`, or a snapshot.
    pub fn decode(before: Option<Manifest>, bytes: &[u8]) -> Result<Manifest, String> {
        let Some((edit, checksum)) = read_edit(bytes)? else {
            let (stamp, content) = format_1::decode(bytes).map_err(|error| error.to_string())?;
            let kept = stamp.sequence.saturating_sub(format_1::KEPT)..stamp.sequence;
            let deletable = kept.filter(|number| *number > stamp.attached_at).collect();
            return Ok(Manifest { stamp, content, chain: Chain { deletable, ..Chain::default() } });
        };

        if edit.previous != before.as_ref().and_then(|before| before.chain.checksum) {
            return Err("it does not follow the manifest before it".into());
        }

        let chain = chain(before.as_ref(), &edit, checksum, bytes.len());
        let mut content = before.map_or_else(
            || blank(edit.head),
            |before| Content { head: edit.head, ..before.content },
        );
        edit.changes.into_iter().for_each(|change| apply(&mut content, change));

        Ok(Manifest { stamp: edit.stamp, content, chain })
    }

    /// The numbers of the manifests that are to be deleted once this one is durable. A writer that
    /// attaches repeats the last deletion: its predecessor may have died before it.
    pub fn obsolete(&self) -> &[u64] {
        if [self.chain.snapshot, self.stamp.attached_at].contains(&self.stamp.sequence) {
            &self.chain.obsolete
        } else {
            &[]
        }
    }

    /// The manifests up to this one that a snapshot makes obsolete, if `next` follows it.
    fn deletable(&self, next: &Stamp) -> Vec<u64> {
        let itself = rules::can_delete_manifest(&self.stamp, next).then_some(self.stamp.sequence);
        self.chain.deletable.iter().copied().chain(itself).collect()
    }
}

/// The empty content to which a snapshot's changes apply.
fn blank(head: Head) -> Content {
    Content { head, ..Content::empty(head.origin, serde_json::Value::Null) }
}

/// The chain that ends with `edit`, which has `bytes` and is a snapshot unless there is a `base`.
fn chain(base: Option<&Manifest>, edit: &Edit, checksum: u32, bytes: usize) -> Chain {
    Chain {
        snapshot: edit.snapshot,
        checksum: Some(checksum),
        room: base.map_or(bytes.max(EDIT_BYTES_MIN), |base| base.chain.room.saturating_sub(bytes)),
        obsolete: base.map_or(&edit.obsolete, |base| &base.chain.obsolete).clone(),
        deletable: base.map(|base| base.deletable(&edit.stamp)).unwrap_or_default(),
    }
}

/// A stored edit with its checksum; `None` for format 1.
fn read_edit(bytes: &[u8]) -> Result<Option<(Edit, u32)>, String> {
    let text = |error: serde_json::Error| error.to_string();
    match serde_json::from_slice::<Format>(bytes).map_err(text)?.format {
        1 => return Ok(None),
        FORMAT | OVERLAP_FORMAT => {}
        other => {
            return Err(format!(
                "it has format {other}, and this version of Varve reads formats 1 to \
                 {OVERLAP_FORMAT}: use a newer one"
            ));
        }
    }

    let Envelope { checksum, edit, .. } = serde_json::from_slice(bytes).map_err(text)?;
    if crc32c::crc32c(edit.get().as_bytes()) != checksum {
        return Err("it does not match its checksum".into());
    }

    Ok(Some((serde_json::from_str(edit.get()).map_err(text)?, checksum)))
}

fn changes(old: &Content, new: &Content) -> Vec<Change> {
    let mut changes = Vec::new();
    if old.attributes != new.attributes {
        changes.push(Change::Attributes(new.attributes.clone()));
    }
    changes.extend(differences(&old.pins, &new.pins, Change::Pin));
    changes.extend(differences(&old.tree.layers, &new.tree.layers, Change::Layer));
    if old.tree.shared != new.tree.shared {
        changes.push(Change::Shared(new.tree.shared.clone()));
    }
    changes.extend(differences(&old.tree.partitions, &new.tree.partitions, Change::Partition));
    changes
}

fn differences<K: Copy + Ord, V: Clone + Eq>(
    old: &BTreeMap<K, V>,
    new: &BTreeMap<K, V>,
    change: fn(K, Option<V>) -> Change,
) -> Vec<Change> {
    let mut changes = Vec::new();
    if std::ptr::eq(old, new) {
        return changes;
    }

    let mut old = old.iter().peekable();
    for (key, value) in new {
        while let Some((removed, _)) = old.next_if(|(old_key, _)| *old_key < key) {
            changes.push(change(*removed, None));
        }
        if old
            .next_if(|(old_key, _)| *old_key == key)
            .is_none_or(|(_, old_value)| old_value != value)
        {
            changes.push(change(*key, Some(value.clone())));
        }
    }
    changes.extend(old.map(|(removed, _)| change(*removed, None)));
    changes
}

fn apply(content: &mut Content, change: Change) {
    fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }

    match change {
        Change::Attributes(attributes) => content.attributes = attributes,
        Change::Pin(child, lsn) => set(Arc::make_mut(&mut content.pins), child, lsn),
        Change::Layer(name, layer) => {
            set(&mut Arc::make_mut(&mut content.tree).layers, name, layer)
        }
        Change::Shared(runs) => Arc::make_mut(&mut content.tree).shared = runs,
        Change::Partition(start, runs) => {
            set(&mut Arc::make_mut(&mut content.tree).partitions, start, runs)
        }
    }
}
