//! Reads a source that is a data directory, or a base backup in tar files. It changes nothing
//! there.
//!
//! All of them are imported as recovery would open them: from their last checkpoint, with all WAL
//! that follows it (hazard H-I7).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use pgformat::control::{ControlFile, DbState};
use pgformat::records::{rmgr, xlog};
use pgformat::segment;
use pgformat::wal::StreamDecoder;
use types::{Fork, Lsn, PgTimelineId};
use wire::import::FilePart;
use wire::safekeeper::{Ancestor, Boundary};

use crate::files::{self, CONTROL_FILE};
use crate::manifest::{self, Manifest};
use crate::records::{self, MINIMAL};
use crate::recovery::{self, Mode};
use crate::settings::{self, Settings};
use crate::{Fatal, course};

const CONFIGURATION_FILE: &str = "postgresql.conf";
const TAR_BLOCK_BYTES: u64 = 512;
/// How much WAL is read at a time.
const WAL_BYTES: u64 = 1 << 20;
/// No configuration file, label or history is longer.
const TEXT_BYTES_MAX: u64 = 16 << 20;
/// `pg_tblspc/OID/VERSION/DATABASE/FILE` is the deepest that is needed.
const DEPTH_MAX: usize = 5;

/// Where the bytes of a file are.
struct Place {
    file: PathBuf,
    offset: u64,
    len: u64,
    /// The [`version`] that `file` had when it was listed.
    version: Version,
}

type Version = (u64, i64, i64);

/// What changes with each write to a file.
fn version(metadata: &fs::Metadata) -> Version {
    (metadata.len(), metadata.mtime(), metadata.mtime_nsec())
}

/// All files of a source, by their paths below the data directory.
#[derive(Default)]
struct Index {
    files: BTreeMap<String, Place>,
    tablespaces: BTreeSet<String>,
}

/// A source that has been checked.
pub struct Folder {
    path: PathBuf,
    index: Index,
    /// Empty unless it is a backup that has one.
    manifest: Manifest,
    /// What Postgres would do differently with these files.
    pub warnings: Vec<String>,
    /// Its control file.
    pub control: ControlFile,
    /// Whether it was copied while Postgres ran.
    pub is_backup: bool,
    /// The timeline of its WAL.
    pub timeline: PgTimelineId,
    /// Where the WAL that it needs begins.
    pub start: Boundary,
    /// Where its WAL ends.
    pub end_lsn: Lsn,
}

impl Index {
    fn add_file(&mut self, path: String, file: PathBuf) -> anyhow::Result<()> {
        let metadata = file.metadata()?;
        let len = metadata.len();
        let version = version(&metadata);
        self.files.insert(path, Place { file, offset: 0, len, version });
        Ok(())
    }

    fn add_directory(&mut self, directory: &Path, prefix: &str) -> anyhow::Result<()> {
        let entries = fs::read_dir(directory)
            .with_context(|| format!("cannot read {}", directory.display()))?;
        for entry in entries {
            let file = entry?.path();
            // Postgres gives no file a name that is not UTF-8.
            let Some(name) = file.file_name().and_then(|name| name.to_str()) else { continue };
            let path = format!("{prefix}{name}");
            if name == "lost+found" {
                continue;
            }
            if prefix == "pg_tblspc/" {
                ensure!(file.is_dir(), "the tablespace {} is missing", file.display());
                self.tablespaces.insert(name.into());
            }

            if file.is_file() {
                self.add_file(path, file)?;
            } else if file.is_dir() && path.split('/').count() < DEPTH_MAX {
                self.add_directory(&file, &format!("{path}/"))?;
            }
        }
        Ok(())
    }

    fn add_tar(&mut self, opened: File, file: &Path, prefix: &str) -> anyhow::Result<()> {
        let metadata = opened.metadata()?;
        let version = version(&metadata);
        let mut end = 0;
        let mut archive = tar::Archive::new(opened);
        for entry in archive.entries_with_seek()? {
            let entry = entry?;
            let path =
                format!("{prefix}{}", entry.path()?.to_string_lossy().trim_start_matches("./"));
            ensure!(!entry.header().entry_type().is_gnu_sparse(), "{path} is sparse");
            let offset = entry.raw_file_position();
            let len = entry.size();
            end = offset.saturating_add(len);
            if entry.header().entry_type().is_file() {
                self.files.insert(path, Place { file: file.into(), offset, len, version });
            }
        }
        // Without the block of zeros at its end, whole files may be missing.
        ensure!(metadata.len().saturating_sub(end) >= TAR_BLOCK_BYTES, "it is cut off");
        Ok(())
    }

    /// The errors of a file that is no tar would quote its bytes.
    fn add_archive(&mut self, file: &Path, prefix: &str) -> anyhow::Result<()> {
        let opened = File::open(file).with_context(|| format!("cannot read {}", file.display()))?;
        ensure!(
            self.add_tar(opened, file, prefix).is_ok(),
            "{} is no plain tar file, or is cut off. If it is compressed or sparse, unpack it",
            file.display()
        );
        Ok(())
    }

    /// Adds `base`, and the archives beside it that belong to it.
    fn add_backup(&mut self, base: &Path) -> anyhow::Result<()> {
        self.add_archive(base, "")?;
        let beside = base.with_file_name(manifest::FILE);
        if beside.is_file() && !self.files.contains_key(manifest::FILE) {
            self.add_file(manifest::FILE.into(), beside)?;
        }

        let map = self.text("tablespace_map").unwrap_or_default();
        self.tablespaces
            .extend(map.lines().filter_map(|line| Some(line.split_once(' ')?.0.into())));
        let has_wal = base.with_file_name("pg_wal.tar").exists();
        let names = self.tablespaces.iter().map(String::as_str).chain(has_wal.then_some("pg_wal"));
        for name in Vec::from_iter(names.map(|name| format!("{name}.tar"))) {
            let file = base.with_file_name(&name);
            self.add_archive(&file, &files::prefix_of(&name))?;
        }
        Ok(())
    }

    /// At most `len` bytes of a file, from `offset` on.
    fn read(&self, path: &str, offset: u64, len: u64) -> anyhow::Result<Bytes> {
        let place = self.files.get(path).with_context(|| format!("{path} is missing"))?;
        let mut bytes = vec![0; len.min(place.len.saturating_sub(offset)) as usize];
        let read = File::open(&place.file)
            .and_then(|file| file.read_exact_at(&mut bytes, place.offset + offset));
        // Files of different times would show parts of transactions.
        if place.file.metadata().is_ok_and(|now| version(&now) != place.version) {
            let file = place.file.display();
            bail!(Fatal(format!("{file} has changed during the import: keep Postgres stopped")));
        }
        read.with_context(|| format!("cannot read {path} in {}", place.file.display()))?;
        Ok(bytes.into())
    }

    fn text(&self, path: &str) -> Option<String> {
        Some(String::from_utf8_lossy(&self.read(path, 0, TEXT_BYTES_MAX).ok()?).into_owned())
    }
}

/// The first word after `name:` in a backup's label.
fn in_label<'a>(label: &'a str, name: &str) -> anyhow::Result<&'a str> {
    let line = label.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.and_then(|line| line.split_whitespace().next())
        .with_context(|| format!("backup_label lacks {name}"))
}

impl Folder {
    /// Opens a data directory, `base.tar`, or the directory in which that lies. Reads all its WAL.
    pub fn open(path: &Path) -> anyhow::Result<Folder> {
        let mut index = Index::default();
        match [path.to_owned(), path.join("base.tar")].iter().find(|file| file.is_file()) {
            Some(base) => index.add_backup(base)?,
            None => index.add_directory(path, "")?,
        }
        let control = index.read(CONTROL_FILE, 0, TEXT_BYTES_MAX);
        let control =
            control.with_context(|| format!("{} is no data directory", path.display()))?;
        let control = ControlFile::decode(&control)?;
        ensure!(
            !index.files.contains_key("postmaster.pid"),
            "Postgres may be running in {}. Import it by its URL, or stop it. If it has crashed, \
             delete postmaster.pid",
            path.display()
        );

        let label = index.text("backup_label");
        let checkpoint = &control.check_point;
        let (start_lsn, timeline) = match &label {
            Some(label) => {
                ensure!(
                    !label.contains("INCREMENTAL FROM"),
                    "it is incremental: use pg_combinebackup"
                );
                let timeline = PgTimelineId(in_label(label, "START TIMELINE")?.parse()?);
                (in_label(label, "START WAL LOCATION")?.parse()?, timeline)
            }
            None => (checkpoint.redo, checkpoint.timeline),
        };
        let lsn = records::boundary_before(start_lsn, control.segment_size());
        let start = Boundary { lsn, prev_record_lsn: Lsn::INVALID };
        let mut folder = Folder {
            path: path.into(),
            index,
            manifest: Manifest::default(),
            warnings: Vec::new(),
            control,
            is_backup: label.is_some(),
            timeline,
            start,
            end_lsn: lsn,
        };
        folder.check_recovery()?;
        folder.check_manifest(start_lsn)?;
        let has_end_record = folder.scan_wal(start_lsn)?;
        folder.check_wal(label.as_deref(), has_end_record).map(|()| folder)
    }

    fn check_recovery(&mut self) -> anyhow::Result<()> {
        let has = |name: &str| self.index.files.contains_key(name);
        // As in Postgres, the first of these wins.
        let mode = [Mode::Standby, Mode::Archive].into_iter().find(|mode| has(mode.signal_file()));
        self.warnings = recovery::check(mode, &self.settings()?, self.timeline)?;
        Ok(())
    }

    /// Checks the lengths of a backup's files. [`Folder::parts`] checks their content.
    fn check_manifest(&mut self, start_lsn: Lsn) -> anyhow::Result<()> {
        if !self.index.files.contains_key(manifest::FILE) {
            return Ok(());
        }
        let read = || {
            Manifest::parse(&self.index.read(manifest::FILE, 0, manifest::BYTES_MAX)?, start_lsn)
        };
        let Some(manifest) = self.is_backup.then(read).transpose()?.flatten() else {
            let reason = if self.is_backup {
                "it belongs to another backup"
            } else {
                "there is no backup_label"
            };
            self.warnings.push(format!(
                "the files are not checked against {}, because {reason}. That is harmless only if \
                 the server was once restored from the backup that it describes",
                manifest::FILE
            ));
            return Ok(());
        };
        self.manifest = manifest;
        self.manifest.check_lengths(
            |path| files::is_imported(path, self.control.major),
            |path| self.index.files.get(path).map(|place| place.len),
        )
    }

    /// Fails if Postgres was started in it since it was opened.
    pub fn check_unused(&self) -> anyhow::Result<()> {
        if self.path.join("postmaster.pid").exists() {
            bail!(Fatal(format!(
                "Postgres was started in {} during the import",
                self.path.display()
            )));
        }
        self.read(CONTROL_FILE).map(drop)
    }

    /// Finds both ends of the WAL. Returns whether it has the end of a backup that began at
    /// `start_lsn`.
    fn scan_wal(&mut self, start_lsn: Lsn) -> anyhow::Result<bool> {
        let mut decoder =
            StreamDecoder::new(self.start.lsn, self.control.segment_size()).of(self.control.major);
        let mut read_lsn = self.start.lsn;
        let mut has_end_record = false;
        loop {
            match decoder.next() {
                Ok(Some(record)) => {
                    if self.end_lsn == self.start.lsn {
                        self.start = records::boundary_at(self.start.lsn, &record)?;
                    }
                    has_end_record |= records::is_kind(&record, (rmgr::XLOG, xlog::BACKUP_END))
                        && record.bytes.ends_with(&start_lsn.0.to_le_bytes());
                    self.end_lsn = record.end;
                }
                Ok(None) => {
                    let wal = self.wal(read_lsn)?;
                    let at = read_lsn;
                    read_lsn.0 += wal.len() as u64;
                    if wal.is_empty() || decoder.feed_bytes(at, wal).is_err() {
                        return Ok(has_end_record);
                    }
                }
                // As for recovery, the WAL ends where it cannot be read.
                Err(_) => return Ok(has_end_record),
            }
        }
    }

    fn check_wal(&self, label: Option<&str>, has_end_record: bool) -> anyhow::Result<()> {
        let control = &self.control;
        let is_of_primary =
            label.map(|label| in_label(label, "BACKUP FROM")).transpose()? == Some("primary");
        let is_stopped = label.is_none() && control.state == DbState::ShutDown;
        let is_whole = match control.min_recovery_point {
            _ if is_of_primary => has_end_record,
            lsn => self.end_lsn >= lsn && self.end_lsn > control.check_point_lsn,
        };

        if !is_whole && self.end_lsn == self.start.lsn {
            bail!(
                "the WAL that these files need, from {} on, is neither in pg_wal nor in a \
                 pg_wal.tar beside base.tar. Put it there, or take the backup with \
                 --wal-method=stream",
                self.start.lsn
            );
        }
        if !is_whole {
            bail!(
                "pg_wal has the WAL from {} up to {} only, which is not all that these files need. \
                 Copy the rest there, or take the backup with --wal-method=stream",
                self.start.lsn,
                self.end_lsn
            );
        }
        let is_in_between =
            control.min_recovery_timeline > self.timeline || control.backup_start.is_valid();
        ensure!(
            !is_in_between && (is_stopped || control.settings.wal_level != MINIMAL),
            "only Postgres itself can finish this recovery: start it there, and stop it cleanly"
        );
        Ok(())
    }

    /// Some WAL from `at` on, which may go beyond [`Folder::end_lsn`]. Empty if there is none.
    pub fn wal(&self, at: Lsn) -> anyhow::Result<Bytes> {
        let size = self.control.segment_size();
        let path =
            format!("pg_wal/{}", segment::file_name(self.timeline, at.segment_number(size), size));
        if !self.index.files.contains_key(&path) {
            return Ok(Bytes::new());
        }
        self.index.read(&path, at.segment_offset(size).into(), WAL_BYTES)
    }

    /// The timelines before its own.
    pub fn history(&self) -> anyhow::Result<Vec<Ancestor>> {
        let text =
            self.index.text(&format!("pg_wal/{}", segment::history_file_name(self.timeline)));
        course::parse_history(&text.unwrap_or_default())
    }

    /// Its main configuration file. Debian keeps that elsewhere, and the last start has named it.
    fn configuration_file(&self) -> PathBuf {
        let options = self.index.text("postmaster.opts").unwrap_or_default();
        let named = options.split('"').find_map(|word| word.strip_prefix("config_file="));
        let is_inside = self.index.files.contains_key(CONFIGURATION_FILE);
        if is_inside { CONFIGURATION_FILE } else { named.unwrap_or(CONFIGURATION_FILE) }.into()
    }

    /// A file of its configuration, inside it or at an absolute path.
    fn read_configuration(&self, path: &Path) -> Option<String> {
        if path.is_relative() {
            return self.index.text(path.to_str()?);
        }
        let is_small = path.metadata().is_ok_and(|own| own.is_file() && own.len() < TEXT_BYTES_MAX);
        let bytes = is_small.then(|| fs::read(path))?.ok()?;
        Some(String::from_utf8_lossy(&bytes).into())
    }

    /// Whether its main configuration file is found.
    pub fn has_configuration(&self) -> bool {
        self.read_configuration(&self.configuration_file()).is_some()
    }

    /// All settings in its configuration files.
    pub fn settings(&self) -> anyhow::Result<Settings> {
        let read = |path: &Path| self.read_configuration(path);
        let list = |directory: &Path| {
            let outside = directory.is_absolute().then(|| fs::read_dir(directory).ok()).flatten();
            let outside = outside.into_iter().flatten().flatten().map(|entry| entry.path());
            let paths = self.index.files.keys().map(PathBuf::from).chain(outside);
            paths.filter(|path| path.parent() == Some(directory)).collect()
        };
        let mut all = Settings::new();
        for file in [self.configuration_file(), "postgresql.auto.conf".into()] {
            settings::read_file(&file, &read, &list, 0, &mut all)?;
        }
        Ok(all)
    }

    /// The files that are imported, with their lengths. Unlogged tables come empty.
    pub fn files(&self) -> impl Iterator<Item = (&str, u64)> {
        let all = || self.index.files.iter().map(|(path, place)| (path.as_str(), place.len));
        let tag = |path: &str| pagefs::parse(path).map(|(file, _)| file);
        let inits = all().filter_map(|(path, _)| tag(path)).filter(|file| file.fork == Fork::Init);
        let inits = BTreeSet::from_iter(inits);
        all().filter(move |(path, _)| {
            let is_emptied = tag(path).is_some_and(|file| {
                file.fork != Fork::Init && inits.contains(&file.with_fork(Fork::Init))
            });
            files::is_imported(path, self.control.major) && !is_emptied
        })
    }

    /// See [`wire::import::NewBackup::files_checksum`].
    pub fn files_checksum(&self) -> u32 {
        let of_wal = crc32c::crc32c(&self.end_lsn.0.to_le_bytes());
        self.files().fold(of_wal, |checksum, (path, _)| {
            let (len, seconds, nanos) = self.index.files[path].version;
            crc32c::crc32c_append(checksum, format!("{path} {len} {seconds} {nanos}\n").as_bytes())
        })
    }

    /// The beginning of a small file, such as a system catalog.
    pub fn read(&self, path: &str) -> anyhow::Result<Bytes> {
        self.index.read(path, 0, 16 * TEXT_BYTES_MAX)
    }

    /// What stands for its tablespaces.
    pub fn tablespaces(&self) -> impl Iterator<Item = FilePart> {
        self.index.tablespaces.iter().map(|oid| files::tablespace(oid))
    }

    /// The parts of one of its [`Folder::files`]. Each is read when it is asked for.
    pub fn parts(
        &self,
        path: &str,
        len: u64,
    ) -> anyhow::Result<impl Iterator<Item = anyhow::Result<FilePart>>> {
        let step = files::part_len(path, len)?;
        let mut checksum = 0;
        Ok((0..len.max(1)).step_by(step).map(move |offset| {
            let bytes = self.index.read(path, offset, step as u64)?;
            checksum = crc32c::crc32c_append(checksum, &bytes);
            let is_last = offset + step as u64 >= len;
            if is_last {
                self.manifest.check_content(path, checksum)?;
            }
            Ok(FilePart { path: path.into(), offset, is_last, bytes })
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_has_changed_since_it_was_listed_is_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let mut index = Index::default();
        let file = File::create(dir.path().join("a")).unwrap();
        file.write_all_at(b"old", 0)
            .and_then(|()| file.set_modified(std::time::UNIX_EPOCH))
            .unwrap();
        index.add_directory(dir.path(), "").unwrap();
        assert_eq!(index.read("a", 0, 3).unwrap(), "old");

        file.write_all_at(b"new", 0).unwrap();
        assert!(index.read("a", 0, 3).unwrap_err().is::<Fatal>());
    }

    #[test]
    fn a_tar_file_is_refused_wherever_it_is_cut_off() {
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_ustar();
        header.set_size(600);
        for name in ["a", "b"] {
            archive.append_data(&mut header, name, &[7; 600][..]).unwrap();
        }
        let bytes = archive.into_inner().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let is_taken = |len: usize| {
            fs::write(&file, &bytes[..len]).unwrap();
            Index::default().add_archive(file.path(), "").is_ok()
        };
        assert!(is_taken(bytes.len()));
        assert_eq!((0..=bytes.len() - 1024).step_by(64).find(|len| is_taken(*len)), None);
    }
}
