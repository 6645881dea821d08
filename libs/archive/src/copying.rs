//! What a backup needs to know of a timeline's archive: which objects to copy, how to check each by
//! itself, and how far their WAL reaches.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use types::{Lsn, TimelineId};

use crate::error::ArchiveError;
use crate::folder::Archive;
use crate::object::{Object, Segment, name_parts};
use crate::pieces::Piece;

/// One object of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Its key.
    pub key: String,
    /// Its length.
    pub bytes: u64,
    /// The WAL that it holds. That is empty for a mark.
    pub wal: Range<Lsn>,
    /// The CRC-32C of that WAL, if its name tells it.
    checksum: Option<u32>,
}

impl Listed {
    /// Where the archive begins, if this is the mark of that.
    pub fn begin_lsn(&self) -> Option<Lsn> {
        u64::from_str_radix(self.key.rsplit_once("/begin/")?.1, 16).ok().map(Lsn)
    }

    /// Compares its `content` with its name, and with the checksum of its compression.
    pub fn check(&self, content: &[u8]) -> Result<(), String> {
        let len = self.wal.end.bytes_since(self.wal.start) as usize;
        let unpacked;
        let mut wal = content;
        if Object::compressed(&self.key).is_some() {
            unpacked = zstd::bulk::decompress(content, len)
                .map_err(|error| format!("its compression is damaged ({error})"))?;
            wal = &unpacked;
        }

        if wal.len() != len {
            return Err(format!("it has {} bytes instead of {len}", wal.len()));
        }
        if self.checksum.is_some_and(|checksum| checksum != crc32c::crc32c(wal)) {
            return Err("it does not match its checksum".into());
        }
        Ok(())
    }
}

/// How far the `ranges` of WAL reach from `lsn` on, without a gap. `None` if none touches `lsn`.
pub fn wal_end(lsn: Lsn, ranges: impl IntoIterator<Item = Range<Lsn>>) -> Option<Lsn> {
    let mut ranges = Vec::from_iter(ranges);
    ranges.sort_by_key(|range| range.start);
    let mut end = None;
    for range in ranges {
        let reached = end.unwrap_or(lsn);
        if range.start <= reached && reached <= range.end && !range.is_empty() {
            end = Some(range.end);
        }
    }
    end
}

impl Archive {
    /// Whether the archive has WAL up to `lsn`, whose last byte is in the segment `last`. The
    /// requests for that do not grow with its size.
    pub async fn reaches(&self, last: Segment, lsn: Lsn) -> Result<bool, ArchiveError> {
        let id = last.timeline_id;
        let pieces = self.pieces(id).await?;
        Ok(pieces.first().is_some_and(|piece| piece.end_lsn >= lsn)
            || !self.copies(id, &last.name()).await?.is_empty())
    }

    /// What a copy of a timeline's archive needs, the oldest WAL first. The objects of one group
    /// have the same WAL, so any one of them will do.
    pub async fn list_for_copy(
        &self,
        id: TimelineId,
        segment_size: u32,
    ) -> Result<Vec<Vec<Listed>>, ArchiveError> {
        let folder = self.folder(id);
        let mut sizes = BTreeMap::from_iter(self.bucket.sizes(&folder).await?);
        // A term is put before its WAL, and a beginning before any WAL is removed.
        for marks in ["terms", "begin"] {
            let keys = self.bucket.list(&format!("{folder}{marks}/"), usize::MAX).await?;
            sizes.extend(keys.into_iter().map(|key| (key, 0)));
        }
        Ok(group(&folder, &sizes, |name| Segment::named(id, name, segment_size)))
    }
}

fn group(
    folder: &str,
    sizes: &BTreeMap<String, u64>,
    named: impl Fn(&str) -> Option<Segment>,
) -> Vec<Vec<Listed>> {
    let below = |place: &'static str| {
        sizes
            .keys()
            .filter(move |key| key.strip_prefix(folder).is_some_and(|own| own.starts_with(place)))
    };
    let hex = |digits: &str| u64::from_str_radix(digits, 16).ok();
    let begin = below("begin/").filter_map(|key| hex(name_parts(key)[0])).max().unwrap_or(0);
    let listed = |key: &str, wal, checksum| {
        Some(Listed { key: key.into(), bytes: *sizes.get(key)?, wal, checksum })
    };

    let compressed = below("segments/").filter_map(|key| {
        let object = Object::compressed(key)?;
        Some((named(&object.segment_name)?, object.checksum, object.key))
    });
    let plain = below("checksums/").filter_map(|key| {
        let [name, checksum] = name_parts(key)[..] else { return None };
        Some((named(name)?, Some(hex(checksum)? as u32), format!("{folder}{name}")))
    });
    let mut whole: BTreeMap<(Lsn, Option<u32>), Vec<Listed>> = BTreeMap::new();
    for (segment, checksum, key) in compressed.chain(plain) {
        let copy = listed(&key, segment.start()..segment.end(), checksum);
        whole.entry((segment.start(), checksum)).or_default().extend(copy);
    }

    let starts = BTreeSet::from_iter(whole.keys().map(|(start, _)| *start));
    let pieces = below("pieces/").filter_map(|key| Piece::compressed(key));
    let pieces = pieces.chain(below("partial/").filter_map(|key| Piece::plain(key)));
    let pieces = pieces.filter_map(|piece| {
        let segment =
            named(&piece.object.segment_name).filter(|own| !starts.contains(&own.start()))?;
        let start = piece.start_lsn.max(segment.start());
        let checksum = if start == segment.start() { piece.object.checksum } else { None };
        let is_possible = start < piece.end_lsn && piece.end_lsn <= segment.end();
        is_possible.then(|| listed(&piece.object.key, start..piece.end_lsn, checksum))?
    });

    let mut groups = Vec::from_iter(whole.into_values().chain(pieces.map(|piece| vec![piece])));
    groups.retain(|copies| copies.first().is_some_and(|first| first.wal.end > Lsn(begin)));
    let marks = sizes.iter().filter(|(_, bytes)| **bytes == 0).map(|(key, _)| key);
    let marks =
        marks.filter(|key| named(name_parts(key)[0]).is_none() || key.contains("/checksums/"));
    groups.extend(marks.map(|key| Vec::from_iter(listed(key, Lsn(0)..Lsn(0), None))));
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u32 = 1 << 20;

    #[test]
    fn a_copy_needs_each_stretch_of_wal_once_and_ends_at_the_first_gap() {
        let keys = [
            ("begin/0000000000200000", 0),
            ("segments/000000010000000000000001.0000000a.9.1.zst", 9),
            ("segments/000000010000000000000002.0000000b.9.1.zst", 9),
            ("segments/000000010000000000000002.0000000b.9.2.zst", 9),
            ("pieces/000000010000000000000002.200000-200100.0000000c.5.1.zst", 5),
            ("pieces/000000010000000000000003.300000-300100.0000000c.5.1.zst", 5),
            ("pieces/000000010000000000000003.300200-300300.0000000d.5.1.zst", 5),
        ];
        let sizes = keys.map(|(key, bytes)| (format!("w/{key}"), bytes)).into();
        let groups = group("w/", &sizes, |name| Segment::named(TimelineId([1; 16]), name, SIZE));
        assert!(groups.iter().map(Vec::len).eq([2, 1, 1, 1]));
        assert_eq!(groups[3][0].key, "w/begin/0000000000200000");

        let end = |lsn| wal_end(Lsn(lsn), groups.iter().map(|copies| copies[0].wal.clone()));
        assert_eq!([0x20_0000, 0x30_0100].map(end), [Some(Lsn(0x30_0100)); 2]);
        assert_eq!([0x1f_0000, 0x30_0101].map(end), [None; 2]);
        assert_eq!(end(0x30_0200), Some(Lsn(0x30_0300)));
    }
}
