//! Links the local files of a mount into the directory of a seal (`files::seal`), and describes
//! them.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use pagefs::{LoggedFile, UnloggedFile};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use types::Fork;

use super::files::Files;

/// Links the main forks of logged relations into `directory`, each named by its index in the
/// returned list. They are not synced: each block has its checksum.
pub fn link_logged(files: &Files, directory: &Path) -> io::Result<Vec<LoggedFile>> {
    let mut linked = Vec::new();
    for (path, file) in files.read().files() {
        if file.is_logged() && file.contents().in_use().next().is_some() {
            let link = directory.join(linked.len().to_string());
            let chunks = file.hand_over(&link, pagefs::Contents::seal)?;
            linked.extend(chunks.map(|chunks| LoggedFile { path, chunks }));
        }
    }
    Ok(linked)
}

/// The same for all files of unlogged relations but their init forks. These are synced.
pub fn link_unlogged(files: &Files, directory: &Path) -> io::Result<Vec<UnloggedFile>> {
    let tree = files.read();
    // Each with the path that it has after a start.
    let if_unlogged = |(path, file): (String, _)| {
        let (tag, segment) = pagefs::parse(&path).filter(|(tag, _)| tag.fork != Fork::Init)?;
        tree.resolve(&files.sibling(&path, Fork::Init, 0)?)?;
        Some((pagefs::path(files.major, tag, segment)?, file))
    };

    let mut linked = Vec::new();
    for (path, file) in tree.files().into_iter().filter_map(if_unlogged) {
        let link = directory.join(linked.len().to_string());
        file.make_local_file()?;
        let handed = file.hand_over(&link, |contents| {
            (contents.size(), contents.hand_over(), contents.extents().to_vec())
        })?;
        let (size, remote, extents) =
            handed.ok_or_else(|| io::Error::other(format!("{path} was deleted")))?;

        File::open(&link)?.sync_all()?;
        linked.push(UnloggedFile { path, size, sum: checksum(&link)?, remote, extents });
    }
    Ok(linked)
}

/// The CRC-32C of a whole file. It does not read the holes that spilled pages have left, which may
/// be far larger than the disk.
pub fn checksum(path: &Path) -> io::Result<u32> {
    let file = File::open(path)?;
    let len = file.metadata()?.len();
    let mut sum = 0;
    let mut at = 0;
    while at < len {
        let start = match seek(&file, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => len,
            found => found?,
        };
        // The sum is kept inverted. Without that, zeros only shift it.
        sum = !crc32c::crc32c_combine(!sum, 0, (start - at) as usize);
        if start == len {
            break;
        }

        at = seek(&file, SeekFrom::Hole(start))?;
        seek(&file, SeekFrom::Start(start))?;
        let mut writer = crc32c::Crc32cWriter::new_with_seed(io::sink(), sum);
        io::copy(
            &mut io::BufReader::with_capacity(1 << 20, (&file).take(at - start)),
            &mut writer,
        )?;
        sum = writer.crc32c();
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn holes_count_as_zeros_and_are_not_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let is_right = || {
            checksum(file.path()).unwrap() == crc32c::crc32c(&std::fs::read(file.path()).unwrap())
        };
        assert!(is_right());
        for offset in [70_000, 300_001, 0] {
            file.as_file().write_all_at(b"a page", offset).unwrap();
            assert!(is_right(), "{offset}");
        }
        file.as_file().set_len(1 << 20).unwrap();
        assert!(is_right());

        // Reading this much would outlast the test's time.
        let before = checksum(file.path()).unwrap();
        file.as_file().set_len(1 << 43).unwrap();
        assert_ne!(checksum(file.path()).unwrap(), before);
    }
}
