//! Which files of a data directory are imported, and how a stream of tar is cut into their parts.
//! No IO.
//!
//! Only what is listed here leaves the source: none of its configuration, keys or logs (hazard
//! H-I12).

use anyhow::ensure;
use bytes::{Bytes, BytesMut};
use pgformat::layout::tablespace_directory;
use types::{BufferPool, Major};
use wire::import::{FilePart, PART_BYTES};

/// The control file, which the pageserver gets last.
pub const CONTROL_FILE: &str = "global/pg_control";
/// No file without pages comes near this size, except for a very large prepared transaction.
const WHOLE_BYTES_MAX: u64 = 48 << 20;
const TAR_BLOCK: usize = 512;

/// Whether the file at `path`, below the data directory of `major`, is imported.
pub fn is_imported(path: &str, major: Major) -> bool {
    match path.split('/').collect::<Vec<_>>()[..] {
        // Other clusters may share the location of a tablespace.
        ["pg_tblspc", _, version, ..] if version != tablespace_directory(major) => false,
        ["global", "pg_control" | "pg_filenode.map"]
        | ["base", _, "PG_VERSION" | "pg_filenode.map"]
        | ["pg_tblspc", _, _, _, "PG_VERSION" | "pg_filenode.map"]
        | ["pg_twophase", _]
        | ["pg_logical", "replorigin_checkpoint"] => true,
        ["base" | "global" | "pg_tblspc" | "pg_xact" | "pg_multixact" | "pg_commit_ts", ..] => {
            pagefs::parse(path).is_some()
        }
        _ => false,
    }
}

/// How many bytes each part of an imported file of `len` bytes has.
pub fn part_len(path: &str, len: u64) -> anyhow::Result<usize> {
    if pagefs::parse(path).is_some() {
        return Ok(PART_BYTES);
    }
    ensure!(len <= WHOLE_BYTES_MAX, "{path} has {len} bytes, which is too much for such a file");
    Ok(WHOLE_BYTES_MAX as usize)
}

/// What stands for a tablespace itself. Its location is of no use elsewhere.
pub fn tablespace(oid: &str) -> FilePart {
    FilePart { path: format!("pg_tblspc/{oid}"), offset: 0, is_last: true, bytes: Bytes::new() }
}

/// Reads one archive of a base backup, which arrives in pieces of any size. Postgres writes plain
/// ustar, without long names.
pub struct TarStream {
    major: Major,
    /// Where the archive's files lie below the data directory.
    prefix: String,
    /// Of a header, or of a part.
    held: BytesMut,
    pool: BufferPool<PART_BYTES>,
    file: Option<OpenFile>,
    /// Padding, and the content of files that are not imported.
    to_skip: u64,
}

struct OpenFile {
    path: String,
    offset: u64,
    len: u64,
    part_len: usize,
}

impl TarStream {
    /// For `base.tar`, or for `OID.tar` of a tablespace.
    pub fn new(archive: &str, major: Major) -> TarStream {
        TarStream {
            major,
            prefix: prefix_of(archive),
            held: BytesMut::new(),
            pool: BufferPool::default(),
            file: None,
            to_skip: 0,
        }
    }

    /// Takes the next bytes, and adds the parts that they complete to `parts`.
    pub fn feed(&mut self, mut bytes: &[u8], parts: &mut Vec<FilePart>) -> anyhow::Result<()> {
        loop {
            let skipped = self.to_skip.min(bytes.len() as u64);
            (self.to_skip, bytes) = (self.to_skip - skipped, &bytes[skipped as usize..]);

            let rest =
                |file: &OpenFile| (file.len - file.offset).min(file.part_len as u64) as usize;
            let wanted = self.file.as_ref().map_or(TAR_BLOCK, rest);
            let missing = wanted - self.held.len();
            if wanted == PART_BYTES && self.held.is_empty() {
                self.held = self.pool.take();
            }
            self.held.reserve(missing);
            self.held.extend_from_slice(&bytes[..missing.min(bytes.len())]);
            let Some(later) = bytes.get(missing..) else { return Ok(()) };
            bytes = later;

            let whole = std::mem::take(&mut self.held).freeze();
            match self.file.take() {
                None => self.begin_file(tar::Header::from_byte_slice(&whole))?,
                Some(file) => parts.push(self.advance(file, whole)),
            }
        }
    }

    fn begin_file(&mut self, header: &tar::Header) -> anyhow::Result<()> {
        if header.as_bytes() == &[0; TAR_BLOCK] {
            return Ok(());
        }
        let name = String::from_utf8_lossy(&header.path_bytes()).into_owned();
        let path = format!("{}{}", self.prefix, name.trim_start_matches("./"));
        let len = header.entry_size()?;
        if header.entry_type().is_file() && is_imported(&path, self.major) {
            self.file = Some(OpenFile { part_len: part_len(&path, len)?, path, offset: 0, len });
        } else {
            self.to_skip = len.saturating_add(padding(len));
        }
        Ok(())
    }

    fn advance(&mut self, file: OpenFile, bytes: Bytes) -> FilePart {
        let end = file.offset + bytes.len() as u64;
        let part = FilePart {
            path: file.path.clone(),
            offset: file.offset,
            is_last: end == file.len,
            bytes,
        };
        if part.is_last {
            self.to_skip = padding(file.len);
        } else {
            self.file = Some(OpenFile { offset: end, ..file });
        }
        part
    }

    /// Whether the stream is between two files.
    pub fn is_whole(&self) -> bool {
        self.file.is_none() && self.held.is_empty() && self.to_skip == 0
    }
}

fn padding(len: u64) -> u64 {
    len.wrapping_neg() % TAR_BLOCK as u64
}

/// Where the files of an archive of `pg_basebackup` lie below the data directory.
pub fn prefix_of(archive: &str) -> String {
    match archive.trim_end_matches(".tar") {
        "base" => String::new(),
        "pg_wal" => "pg_wal/".into(),
        oid => format!("pg_tblspc/{oid}/"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_gives_the_same_parts_however_it_is_cut_and_none_of_the_configuration() {
        let mut tar = tar::Builder::new(Vec::new());
        for (path, len) in [
            ("postgresql.auto.conf", 700),
            ("base/1/1259", PART_BYTES + 100),
            ("base/1/pg_internal.init", 512),
            ("base/1/2600", 0),
            ("./global/pg_control", 3),
        ] {
            let mut header = tar::Header::new_ustar();
            header.set_size(len as u64);
            tar.append_data(&mut header, path, &vec![7; len][..]).unwrap();
        }
        let tar = tar.into_inner().unwrap();

        for step in [1, 511, 512, 5000, tar.len()] {
            let mut stream = TarStream::new("base.tar", Major::V17);
            let mut parts = Vec::new();
            tar.chunks(step).for_each(|bytes| stream.feed(bytes, &mut parts).unwrap());
            let found = parts.iter().map(|part| (&*part.path, part.bytes.len(), part.is_last));
            let wanted = [
                ("base/1/1259", PART_BYTES, false),
                ("base/1/1259", 100, true),
                ("base/1/2600", 0, true),
                (CONTROL_FILE, 3, true),
            ];
            assert_eq!((Vec::from_iter(found), stream.is_whole()), (wanted.into(), true), "{step}");
        }
    }
}
