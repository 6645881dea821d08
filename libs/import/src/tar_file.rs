//! Reads a tar file that may be compressed with gzip, LZ4 or Zstandard.
//!
//! Nothing is unpacked to a disk. So a compressed file can only be read forwards: once to list it,
//! and once more for the content of its entries.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use parking_lot::Mutex;

/// What `pg_basebackup` puts after the name of an archive. The first that exists is taken.
const ENDINGS: [&str; 4] = [".tar", ".tar.gz", ".tar.lz4", ".tar.zst"];
const BLOCK_BYTES: u64 = 512;
const BUFFER_BYTES: usize = 128 << 10;
/// A [`Watch`] is called after this many unpacked bytes.
const WATCH_BYTES: u64 = 8 << 20;
/// Two catalogs of each database are read in turn. A decoder may hold 128 MiB.
const CURSORS_MAX: usize = 2;
const ADVICE: &str = "Copy the backup again, or take a new one";

/// Is told how many bytes of a compressed file are read, and its length. Its error ends the work.
pub type Watch = Arc<dyn Fn(u64, u64) -> anyhow::Result<()> + Send + Sync>;

/// The archive with this `name`, such as `base`, in `directory`.
pub fn find(directory: &Path, name: &str) -> Option<PathBuf> {
    ENDINGS.iter().map(|end| directory.join(format!("{name}{end}"))).find(|file| file.is_file())
}

/// A regular file in an archive.
pub struct Entry {
    /// Its path there.
    pub name: String,
    /// Where its bytes begin in the unpacked archive.
    pub offset: u64,
    /// How many there are.
    pub len: u64,
    /// Those bytes, if they were asked for.
    pub content: Option<Bytes>,
}

/// Goes on after the end of a frame, as the program `lz4` does.
struct Lz4Frames(lz4_flex::frame::FrameDecoder<BufReader<File>>);

impl Read for Lz4Frames {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let len = self.0.read(buffer)?;
            if len > 0 || buffer.is_empty() || self.0.get_mut().fill_buf()?.is_empty() {
                return Ok(len);
            }
        }
    }
}

/// The decoder that the first bytes of `file` ask for, if any.
fn decoder_for(file: &File) -> io::Result<Option<Box<dyn Read + Send>>> {
    let mut magic = [0; 4];
    file.read_at(&mut magic, 0)?;
    let input = BufReader::with_capacity(BUFFER_BYTES, file.try_clone()?);
    Ok(Some(match magic {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
        [0x04, 0x22, 0x4d, 0x18] => Box::new(Lz4Frames(lz4_flex::frame::FrameDecoder::new(input))),
        // `pzstd` begins with a frame that is skipped.
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => {
            Box::new(zstd::Decoder::with_buffer(input)?)
        }
        _ => return Ok(None),
    }))
}

/// The unpacked bytes of an archive.
pub struct Stream {
    path: PathBuf,
    /// Shares its position with the decoder's input.
    file: File,
    decoder: Option<Box<dyn Read + Send>>,
    position: u64,
    watch: Option<Watch>,
    /// Why a read has given nothing. The errors of the crate `tar` would quote the file's bytes.
    failure: Option<anyhow::Error>,
}

impl Stream {
    /// Opens the archive at `path`, whatever its name says about its compression.
    pub fn open(path: &Path, watch: Option<Watch>) -> anyhow::Result<Stream> {
        let opened = File::open(path).and_then(|file| Ok((decoder_for(&file)?, file)));
        let (decoder, file) = opened.with_context(|| format!("cannot read {}", path.display()))?;
        Ok(Stream { path: path.into(), file, decoder, position: 0, watch, failure: None })
    }

    /// Whether it can only be read forwards.
    pub fn is_compressed(&self) -> bool {
        self.decoder.is_some()
    }

    /// Reads it to its end, and fails unless it is whole. `is_kept` gets each name and length.
    pub fn list(mut self, is_kept: impl FnMut(&str, u64) -> bool) -> anyhow::Result<Vec<Entry>> {
        let mut sparse = None;
        let listed = self.entries(is_kept, &mut sparse);
        if let Some(name) = sparse {
            bail!(
                "{name} is sparse in {}. Unpack that, and import the result",
                self.path.display()
            );
        }
        listed.map_err(|_| self.explain())
    }

    fn entries(
        &mut self,
        mut is_kept: impl FnMut(&str, u64) -> bool,
        sparse: &mut Option<String>,
    ) -> anyhow::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut end = 0;
        for entry in tar::Archive::new(&mut *self).entries_with_seek()? {
            let mut entry = entry?;
            let name = entry.path()?.to_string_lossy().trim_start_matches("./").to_owned();
            let kind = entry.header().entry_type();
            *sparse = kind.is_gnu_sparse().then(|| name.clone());
            ensure!(sparse.is_none());
            let offset = entry.raw_file_position();
            let len = entry.size();
            end = offset.saturating_add(len);
            if kind.is_file() {
                let mut content = is_kept(&name, len).then(|| vec![0; len as usize]);
                content.as_mut().map(|bytes| entry.read_exact(bytes)).transpose()?;
                entries.push(Entry { name, offset, len, content: content.map(Bytes::from) });
            }
        }
        // Without the block of zeros at its end, whole files may be missing.
        ensure!(self.failure.is_none() && self.position >= end.saturating_add(BLOCK_BYTES));

        // A header that was wiped looks like that block. The checksum of gzip comes last too.
        let mut rest = vec![0; BUFFER_BYTES];
        loop {
            match self.read(&mut rest)? {
                0 => return Ok(entries),
                len => ensure!(rest[..len].iter().all(|byte| *byte == 0)),
            }
        }
    }

    fn explain(&mut self) -> anyhow::Error {
        let path = self.path.display();
        self.failure.take().unwrap_or_else(|| match self.position {
            ..=BLOCK_BYTES => self.no_tar(),
            at => anyhow!("{path} is damaged near byte {at} of its tar data. {ADVICE}"),
        })
    }

    fn no_tar(&self) -> anyhow::Error {
        anyhow!(
            "{} is no tar file, neither plain nor compressed with gzip, lz4 or zstd. If it is \
             packed in another way, unpack it",
            self.path.display()
        )
    }

    fn cut_off(&self) -> anyhow::Error {
        if self.position < BLOCK_BYTES && !self.is_compressed() {
            return self.no_tar();
        }
        anyhow!("{} is cut off. {ADVICE}", self.path.display())
    }

    fn report(&mut self) -> anyhow::Result<()> {
        let Some(watch) = &self.watch else { return Ok(()) };
        watch(self.file.stream_position()?, self.file.metadata()?.len())
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = match &mut self.decoder {
            Some(decoder) => decoder.read(buffer),
            None => self.file.read(buffer),
        };
        let path = self.path.display();
        let failure = match read {
            Ok(0) if !buffer.is_empty() => {
                self.failure = Some(self.cut_off());
                return Ok(0);
            }
            Ok(len) => {
                let before = self.position;
                self.position += len as u64;
                let is_due = before / WATCH_BYTES != self.position / WATCH_BYTES;
                match is_due.then(|| self.report()) {
                    Some(Err(error)) => error,
                    _ => return Ok(len),
                }
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => return Err(error),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => self.cut_off(),
            Err(error) if error.raw_os_error().is_some() => anyhow!("cannot read {path}: {error}"),
            Err(error) => anyhow!("{path} is damaged and cannot be unpacked: {error}. {ADVICE}"),
        };
        self.failure = Some(failure);
        Err(ErrorKind::Other.into())
    }
}

impl Seek for Stream {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Current(len @ 0..) = to else { return Err(ErrorKind::Unsupported.into()) };
        if !self.is_compressed() {
            self.position = self.file.seek(to)?;
            return Ok(self.position);
        }
        let mut rest = len as u64;
        let mut buffer = vec![0; rest.min(BUFFER_BYTES as u64) as usize];
        while rest > 0 {
            let step = rest.min(buffer.len() as u64);
            self.read_exact(&mut buffer[..step as usize])?;
            rest -= step;
        }
        Ok(self.position)
    }
}

/// Streams that stay where the last reads have ended, so that reads in the order of an archive
/// unpack it once.
#[derive(Default)]
pub struct Cursors {
    /// The one that was used last comes last.
    streams: Mutex<Vec<Stream>>,
    /// Is told about long ways.
    pub watch: Option<Watch>,
}

impl Cursors {
    /// Fills `buffer` from `offset` on, in the unpacked archive at `path`.
    pub fn read(&self, path: &Path, offset: u64, buffer: &mut [u8]) -> anyhow::Result<()> {
        let mut streams = self.streams.lock();
        let nearest = (0..streams.len())
            .filter(|index| streams[*index].path == path && streams[*index].position <= offset)
            .max_by_key(|index| streams[*index].position);
        let mut stream = match nearest {
            Some(index) => streams.remove(index),
            None => Stream::open(path, None)?,
        };
        if streams.len() == CURSORS_MAX {
            streams.remove(0);
        }
        stream.watch = self.watch.clone();
        let way = SeekFrom::Current((offset - stream.position).try_into()?);
        stream.seek(way).and_then(|_| stream.read_exact(buffer)).map_err(|_| stream.explain())?;
        streams.push(stream);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write as _;

    use super::*;

    /// Plain, and with each compression in two frames.
    fn packed(tar: &[u8]) -> io::Result<[Vec<u8>; 4]> {
        let mut all = [tar.to_vec(), Vec::new(), Vec::new(), Vec::new()];
        for half in tar.chunks(tar.len().div_ceil(2)) {
            let mut gzip = flate2::write::GzEncoder::new(&mut all[1], Default::default());
            gzip.write_all(half).and_then(|()| gzip.finish())?;
            let mut lz4 = lz4_flex::frame::FrameEncoder::new(&mut all[2]);
            lz4.write_all(half).and_then(|()| Ok(lz4.finish()?))?;
            all[3].extend(zstd::encode_all(half, 1)?);
        }
        Ok(all)
    }

    /// Three files, each of which repeats its name.
    fn tar(len: usize) -> io::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_ustar();
        header.set_size(len as u64);
        for name in ["a", "b", "c"] {
            archive.append_data(&mut header, name, name.repeat(len).as_bytes())?;
        }
        archive.into_inner()
    }

    fn list(bytes: &[u8], watch: Option<Watch>) -> anyhow::Result<Vec<Entry>> {
        let file = tempfile::NamedTempFile::new()?;
        fs::write(&file, bytes)?;
        Stream::open(file.path(), watch)?.list(|name, _| name == "b")
    }

    fn refusal(bytes: &[u8]) -> String {
        list(bytes, None).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn entries_are_read_in_any_order_with_any_compression() {
        for bytes in packed(&tar(600).unwrap()).unwrap() {
            let entries = list(&bytes, None).unwrap();
            let kept = Vec::from_iter(entries.iter().map(|entry| entry.content.clone()));
            assert_eq!(kept, [None, Some("b".repeat(600).into()), None]);

            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, bytes).unwrap();
            let cursors = Cursors::default();
            for entry in [2, 1, 0, 0, 2, 1].map(|index| &entries[index]) {
                let mut content = [0; 600];
                cursors.read(file.path(), entry.offset, &mut content).unwrap();
                assert_eq!(content, entry.name.repeat(600).as_bytes());
                assert!(cursors.streams.lock().len() <= CURSORS_MAX);
            }
        }
    }

    #[test]
    fn an_archive_that_is_cut_off_or_damaged_is_never_a_shorter_one() {
        let whole = tar(600).unwrap();
        for len in (512..=whole.len() - 1024).step_by(64) {
            for bytes in packed(&whole[..len]).unwrap() {
                assert!(refusal(&bytes).contains("is cut off"), "{len}: {}", refusal(&bytes));
            }
        }
        let [_, compressed @ ..] = packed(&whole).unwrap();
        for bytes in &compressed {
            // LZ4 ends with four bytes that hold no data.
            for len in 4..bytes.len() - 4 {
                assert!(refusal(&bytes[..len]).contains("is cut off"), "{len} of {bytes:?}");
            }
        }

        let [mut gzip, ..] = compressed;
        *gzip.iter_mut().nth_back(5).unwrap() ^= 1;
        assert!(refusal(&gzip).contains("is damaged"));
        let mut wiped = whole;
        wiped[1536..2048].fill(0);
        assert!(packed(&wiped).unwrap().iter().all(|bytes| refusal(bytes).contains("is damaged")));
        for bytes in packed(&[b'x'; 2000]).unwrap() {
            assert!(refusal(&bytes).contains("is no tar file"));
        }
    }

    #[test]
    fn a_watch_ends_a_long_read() {
        let bytes = zstd::encode_all(&tar(3 << 20).unwrap()[..], 1).unwrap();
        let error = list(&bytes, Some(Arc::new(|_, _| bail!("enough")))).err().unwrap();
        assert_eq!(error.to_string(), "enough");
    }
}
