//! The copy of a timeline's newest manifest among the [`OutageCopies`].
//!
//! The manifest of a terabyte has megabytes, which are not written again for each change. Its copy
//! is one edit, which has all changes since a snapshot in a second file. A small one is a snapshot.
//!
//! # Crash story
//! A new snapshot first replaces the edit, and then the second file. So the copy is whole at each
//! moment. An edit names the checksum of its snapshot, and counts as missing without that.

use types::TimelineId;

use super::Stamp;
use super::stored::Manifest;
use crate::OutageCopies;

/// Smaller snapshots cost less than a second file would.
const LARGE_BYTES: usize = 64 << 10;

/// What this process has copied of one timeline.
#[derive(Default)]
pub struct OutageCopy {
    copied: Option<Stamp>,
    /// The snapshot in the second file, and its size.
    snapshot: Option<(Box<Manifest>, usize)>,
}

impl OutageCopy {
    /// Makes sure that `copies` has the `newest` manifest of the timeline `id`.
    pub async fn update(&mut self, copies: &OutageCopies, id: TimelineId, newest: &Manifest) {
        if self.copied == Some(newest.stamp) {
            return;
        }
        // Taken, because the caller may be cancelled while that file is replaced.
        let snapshot = self.snapshot.take();
        let base = snapshot.as_ref().map(|(manifest, _)| &**manifest);
        let [name, snapshot_name] = names(id);
        let version = format!("{:016x}", newest.stamp.sequence);

        // A snapshot is made without a base, so that it has the same checksum each time.
        let encode = |base| Manifest::encode(base, newest.stamp, newest.content.clone()).ok();
        let edit = base.and_then(|base| encode(Some(base))).filter(|(copy, _)| !copy.is_snapshot());
        match edit.or_else(|| encode(None)) {
            Some((copy, bytes)) if !copy.is_snapshot() => {
                self.snapshot = snapshot.filter(|(_, size)| bytes.len() < size / 4);
                copies.put(name, version, bytes).await;
            }
            Some((copy, bytes)) if !newest.content.head.deleted => {
                // It replaces an edit with its number, which is there if the timeline has slept.
                let version = version + " snapshot";
                let size = bytes.len();
                copies.put(name, version.clone(), bytes.clone()).await;
                if size >= LARGE_BYTES && copies.put(snapshot_name, version, bytes).await {
                    self.snapshot = Some((Box::new(copy), size));
                }
            }
            _ => remove(Some(copies), id).await,
        }
        self.copied = Some(newest.stamp);
    }
}

fn names(id: TimelineId) -> [String; 2] {
    [format!("{id}.manifest"), format!("{id}.snapshot")]
}

/// Removes what [`OutageCopy::update`] has written.
pub async fn remove(copies: Option<&OutageCopies>, id: TimelineId) {
    let Some(copies) = copies else { return };
    for name in names(id) {
        copies.remove(&name).await;
    }
}

/// Reads what [`OutageCopy::update`] has written. No manifest can be put after this one.
pub async fn read(copies: &OutageCopies, id: TimelineId) -> Option<Manifest> {
    let [name, snapshot_name] = names(id);
    let bytes = copies.get(&name).await?;
    if let Ok(snapshot) = Manifest::decode(None, &bytes) {
        return Some(snapshot);
    }
    let snapshot = Manifest::decode(None, &copies.get(&snapshot_name).await?).ok()?;
    Manifest::decode(Some(snapshot), &bytes).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use types::Lsn;

    use super::*;
    use crate::manifest::{Content, Origin};

    const ID: TimelineId = TimelineId([1; 16]);

    /// The manifest after `before`, which has `count` further pins.
    fn with_pins(before: Option<&Manifest>, count: u128) -> Manifest {
        let empty = Content::empty(Origin::Root { lsn: Lsn(1) }, serde_json::Value::Null);
        let mut content = before.map_or(empty, |before| before.content.clone());
        let first = content.pins.len() as u128;
        let pins = (first..first + count).map(|number| (TimelineId(number.to_be_bytes()), Lsn(1)));
        Arc::make_mut(&mut content.pins).extend(pins);
        let stamp = before.map_or(Stamp::first(1), |before| before.stamp.next(1));
        Manifest::encode(before, stamp, content).unwrap().0
    }

    #[tokio::test]
    async fn a_large_manifest_is_copied_in_few_bytes_and_never_as_it_was_before() {
        let dir = tempfile::tempdir().unwrap();
        let copies = OutageCopies::resume(dir.path().into());
        let [edit, snapshot] = names(ID).map(|name| dir.path().join(name));
        let size = |path| std::fs::metadata(path).unwrap().len();

        let mut copy = OutageCopy::default();
        let mut newest = with_pins(None, 1500);
        let mut written = 0;
        for round in 0..140 {
            newest = with_pins(Some(&newest), 1);
            copy.update(&copies, ID, &newest).await;
            written += size(&edit);
            if round == 5 || size(&edit) == size(&snapshot) {
                // The timeline sleeps after an edit or a snapshot, and is opened again.
                copy = OutageCopy::default();
                copy.update(&copies, ID, &newest).await;
            }
            assert!(read(&copies, ID).await.unwrap().content == newest.content, "round {round}");
        }
        assert!(written < 14 * size(&snapshot), "{written} bytes");

        let intact = std::fs::read(&edit).unwrap();
        std::fs::write(&edit, "damaged").unwrap();
        assert!(read(&copies, ID).await.is_none());
        std::fs::write(&edit, intact).unwrap();
        let (_, other) = Manifest::encode(None, newest.stamp, newest.content).unwrap();
        copies.put(names(ID)[1].clone(), "newer".into(), other).await;
        assert!(read(&copies, ID).await.is_none());

        remove(Some(&copies), ID).await;
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
