//! Holds the files of a tar archive until all have arrived, one after the other in a single file.
//! Making a thousand small files would take longer than storing their pages, and a name in the
//! archive never becomes a path here.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Component, Path};

use tar::EntryType;

/// The files of an archive.
pub struct Spool {
    file: File,
    /// Where each lies in `file`, by its path without a leading `./`.
    files: BTreeMap<String, Range<u64>>,
    /// Whether `pg_tblspc` has anything in it.
    pub has_tablespaces: bool,
}

/// `None` if the path leads out of the directory, or is not UTF-8 as all of Postgres's are.
fn plain_path(path: &Path) -> Option<String> {
    let parts =
        path.components().filter(|part| *part != Component::CurDir).map(|part| match part {
            Component::Normal(name) => name.to_str(),
            _ => None,
        });
    Some(parts.collect::<Option<Vec<_>>>()?.join("/"))
}

impl Spool {
    /// Copies the files of `tar` into a new file at `path`.
    pub fn fill(path: &Path, tar: impl Read) -> io::Result<Spool> {
        let file = File::create_new(path)?;
        let mut writer = BufWriter::with_capacity(256 << 10, &file);
        let mut files = BTreeMap::new();
        let mut end = 0;
        let mut has_tablespaces = false;

        for entry in tar::Archive::new(tar).entries()? {
            let mut entry = entry?;
            let Some(name) = plain_path(&entry.path()?) else { continue };
            has_tablespaces |= name.starts_with("pg_tblspc/");
            match entry.header().entry_type() {
                EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                    let len = io::copy(&mut entry, &mut writer)?;
                    if len < entry.size() {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    files.insert(name, end..end + len);
                    end += len;
                }
                EntryType::Link => {
                    let target = entry.link_name()?.and_then(|target| plain_path(&target));
                    let range = target.and_then(|target| files.get(&target).cloned());
                    files.insert(name, range.ok_or(io::ErrorKind::NotFound)?);
                }
                _ => {}
            }
        }

        writer.flush()?;
        drop(writer);
        Ok(Spool { file, files, has_tablespaces })
    }

    /// The paths of all files, with their lengths.
    pub fn list(&self) -> impl Iterator<Item = (&str, u64)> {
        self.files.iter().map(|(path, range)| (path.as_str(), range.end - range.start))
    }

    /// At most `len` bytes of a file, from `offset` on.
    pub fn read(&self, path: &str, offset: u64, len: u64) -> io::Result<Vec<u8>> {
        let range = self.files.get(path).ok_or(io::ErrorKind::NotFound)?;
        let start = range.end.min(range.start + offset);
        let mut bytes = vec![0; len.min(range.end - start) as usize];
        self.file.read_exact_at(&mut bytes, start).map(|()| bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_hard_links_are_kept_and_an_archive_that_is_cut_off_is_refused() {
        let mut tar = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(5);
        tar.append_data(&mut header, "./base/1/2", &b"hello"[..]).unwrap();
        header.set_size(0);
        header.set_entry_type(EntryType::Link);
        tar.append_link(&mut header, "base/1/3", "./base/1/2").unwrap();
        let tar = tar.into_inner().unwrap();
        let dir = tempfile::tempdir().unwrap();

        let spool = Spool::fill(&dir.path().join("whole"), &tar[..]).unwrap();
        assert_eq!(Vec::from_iter(spool.list()), [("base/1/2", 5), ("base/1/3", 5)]);
        assert_eq!(spool.read("base/1/3", 3, 9).unwrap(), b"lo");
        assert!(Spool::fill(&dir.path().join("cut"), &tar[..514]).is_err());
    }
}
