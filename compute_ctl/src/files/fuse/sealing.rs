//! Links the local files of a mount into the directory of a seal (`files::seal`), and describes
//! them.

use std::fs::File;
use std::io;
use std::path::Path;

use pagefs::{LoggedFile, UnloggedFile};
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

/// The CRC-32C of a whole file.
pub fn checksum(path: &Path) -> io::Result<u32> {
    let mut sum = crc32c::Crc32cWriter::new(io::sink());
    io::copy(&mut io::BufReader::with_capacity(1 << 20, File::open(path)?), &mut sum)?;
    Ok(sum.crc32c())
}
