//! Paths of files of pages below PGDATA, as `common/relpath.c` and `access/transam/slru.c` build
//! them.

use pgformat::Layout;
use pgformat::layout::tablespace_directory;
use types::{BlockNumber, FileTag, Fork, Major, Oid, SlruKind};

/// Blocks in a segment file of a relation fork (`RELSEG_SIZE`): 1 GiB. Builds with another size are
/// refused.
pub const BLOCKS_PER_SEGMENT: BlockNumber = 131_072;

/// A file of pages, and the number of one of its segments.
pub type Segment = (FileTag, u32);

/// Where the files of user tablespaces really are. `pg_tblspc/OID` leads to `varve_tblspc/OID`
/// below the same data directory and never outside, whatever `CREATE TABLESPACE` says: there a
/// later compute would find an older one's files (hazard H-P9).
pub const TABLESPACES_DIRECTORY: &str = "varve_tblspc";

/// Most segments that a relation fork can have: its blocks are numbered with 32 bits.
const SEGMENTS_MAX: u32 = u32::MAX / BLOCKS_PER_SEGMENT + 1;

/// The path, relative to PGDATA, of the segment file of `file` that starts with block `segment` *
/// [`BLOCKS_PER_SEGMENT`].
///
/// `None` if Postgres has no such file: an unknown SLRU, or a further segment of one.
pub fn path(major: Major, file: FileTag, segment: u32) -> Option<String> {
    let FileTag { spc, db, rel, fork } = file;
    if spc == 0 {
        let (kind, number) = file.as_slru()?;
        let digits =
            if kind == SlruKind::MultiMembers && Layout::of(major).has_long_multixact_offsets {
                15
            } else {
                4
            };
        return (segment == 0 && fork == Fork::Main)
            .then(|| format!("{}/{number:0digits$X}", kind.directory()));
    }

    let directory = match spc {
        FileTag::DEFAULT_TABLESPACE => format!("base/{db}"),
        FileTag::GLOBAL_TABLESPACE => "global".into(),
        _ => format!("{TABLESPACES_DIRECTORY}/{spc}/{}/{db}", tablespace_directory(major)),
    };
    let suffix = fork.suffix();
    match segment {
        0 => Some(format!("{directory}/{rel}{suffix}")),
        _ if segment < SEGMENTS_MAX => Some(format!("{directory}/{rel}{suffix}.{segment}")),
        _ => None,
    }
}

/// Whether `name` is that of a file of a temporary relation, such as `t3_16384.1`.
pub fn is_temporary(name: &str) -> bool {
    let parts = name.strip_prefix('t').and_then(|rest| rest.split_once('_'));
    parts.is_some_and(|(backend, _)| backend.parse::<u32>().is_ok())
}

/// Which file of pages `path` names, relative to PGDATA, and which segment of it; `None` for any
/// other file, temporary relations among them.
pub fn parse(path: &str) -> Option<(FileTag, u32)> {
    let (directory, name) = path.rsplit_once('/')?;
    if let Some(kind) = SlruKind::ALL.into_iter().find(|kind| kind.directory() == directory) {
        let is_long = kind == SlruKind::MultiMembers && name.len() == 15;
        let is_number = (is_long || (4..=6).contains(&name.len()))
            && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'A'..=b'F'));
        return is_number
            .then(|| u32::from_str_radix(name, 16).ok())
            .flatten()
            .map(|number| (FileTag::slru(kind, number), 0));
    }

    let (spc, db) = match directory.split('/').collect::<Vec<_>>()[..] {
        ["global"] => (FileTag::GLOBAL_TABLESPACE, 0),
        ["base", db] => (FileTag::DEFAULT_TABLESPACE, oid(db)?),
        [TABLESPACES_DIRECTORY | "pg_tblspc", spc, version, db]
            if Major::ALL.into_iter().any(|major| version == tablespace_directory(major)) =>
        {
            (oid(spc)?, oid(db)?)
        }
        _ => return None,
    };

    let (name, segment) = match name.split_once('.') {
        None => (name, 0),
        Some((name, segment)) => (name, oid(segment).filter(|segment| *segment < SEGMENTS_MAX)?),
    };
    let (rel, fork) = match name.split_once('_') {
        None => (name, Fork::Main),
        Some((rel, "fsm")) => (rel, Fork::Fsm),
        Some((rel, "vm")) => (rel, Fork::Vm),
        Some((rel, "init")) => (rel, Fork::Init),
        Some(_) => return None,
    };
    Some((FileTag { spc, db, rel: oid(rel)?, fork }, segment))
}

/// A number as Postgres writes it: decimal, positive, without leading zeros.
fn oid(text: &str) -> Option<Oid> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit()) && !text.starts_with('0');
    if is_plain { text.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn paths_are_postgres_own() {
        for (text, file, segment) in [
            ("base/5/16384", FileTag::new(1663, 5, 16384, Fork::Main), 0),
            ("base/5/16384_vm.2", FileTag::new(1663, 5, 16384, Fork::Vm), 2),
            ("global/1262_fsm", FileTag::new(1664, 0, 1262, Fork::Fsm), 0),
            (
                "varve_tblspc/16500/PG_17_202406281/5/16384_init",
                FileTag::new(16500, 5, 16384, Fork::Init),
                0,
            ),
            ("pg_xact/000A", FileTag::slru(SlruKind::Xact, 10), 0),
            ("pg_multixact/members/14078", FileTag::slru(SlruKind::MultiMembers, 0x14078), 0),
        ] {
            assert_eq!(parse(text), Some((file, segment)));
            assert_eq!(path(Major::V17, file, segment).as_deref(), Some(text));
        }

        let members = FileTag::slru(SlruKind::MultiMembers, 10);
        assert_eq!(path(Major::V19, members, 0).unwrap(), "pg_multixact/members/00000000000000A");
        assert_eq!(parse("pg_multixact/members/00000000000000A"), Some((members, 0)));
    }

    #[test]
    fn other_files_are_not_taken_for_pages() {
        for text in [
            "16384",
            "base/16384",
            "base/5/PG_VERSION",
            "base/5/pg_filenode.map",
            "base/5/t3_16384",
            "base/5/016384",
            "base/5/+1",
            "base/5/16384.0",
            "base/5/16384.99999",
            "base/5/16384_fsm_vm",
            "base/5/0",
            "base/5/99999999999",
            "base/pgsql_tmp/1",
            "global/pg_control",
            "pg_tblspc/16500/PG_14_202107181/5/16384",
            "pg_subtrans/0000",
            "pg_xact/000a",
            "pg_xact/000",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }

        assert_eq!(path(Major::V17, FileTag::new(0, 9, 1, Fork::Main), 0), None);
        assert_eq!(path(Major::V17, FileTag::slru(SlruKind::Xact, 1), 1), None);
    }

    proptest! {
        #[test]
        fn names_round_trip(
            spc in prop_oneof![Just(1663u32), 16384u32..],
            db in 1u32..,
            rel in 1u32..,
            fork in 0u8..4,
            segment in 0..SEGMENTS_MAX
        ) {
            let file = FileTag::new(spc, db, rel, Fork::from_number(fork).unwrap());
            let text = path(Major::V17, file, segment).unwrap();
            prop_assert_eq!(parse(&text), Some((file, segment)));
        }
    }
}
