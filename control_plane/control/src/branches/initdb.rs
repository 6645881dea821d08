//! Makes new data directories with the stock programs, as tar files.
//!
//! `initdb` takes most of a second, so a node keeps what it has made for further projects: as
//! `initdb` has left it, and with the owners that were last asked for. No copy has a password, and
//! each project gets its own identity (hazard H-V15).
//!
//! # Crash story
//! A copy ends in its checksum, and one that is unfinished or damaged is made again. The next run
//! clears the scratch directory.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{Cursor, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::SystemTime;

use anyhow::{Context as _, bail};
use catalog::project::Project;
use catalog::roster::Roster;
use node::directory::cluster::Cluster;
use node::directory::local_dirs;
use node::directory::private_files::{make_private_dir, write_private};
use pgformat::control::ControlFile;
use pgformat::{checksum, segment};
use ring::digest::{SHA256, digest};
use tar::EntryType;
use types::Major;

/// The file of `pg_authid` in a new data directory, in every major.
const ROLES_FILE: &str = "global/1260";
/// How many copies are kept.
const COPIES_MAX: usize = 6;

/// A directory in which Postgres's programs make a data directory. A node has one, so its users
/// take turns.
struct Scratch<'a> {
    dir: PathBuf,
    postgres_dir: &'a Path,
    /// The user and group that run the programs, if they are not this process's.
    ids: Option<(u32, u32)>,
}

/// `initdb` itself has failed, for example because a locale is missing.
#[derive(Debug, thiserror::Error)]
#[error("initdb failed")]
pub struct Refused;

/// The data directory of a new cluster's first project.
pub fn for_cluster(cluster: &Cluster, roster: &Roster) -> anyhow::Result<Vec<u8>> {
    let postgres_dir = &cluster.settings.postgres_dir;
    let major = cluster.settings.postgres_version;
    let scratch = Scratch::new(cluster, postgres_dir)?;
    let password_file = scratch.dir.join("password");
    write_private(&password_file, &roster.password_verifier)?;
    scratch.hand_over(&password_file)?;

    let mut options = compute_ctl::initdb_locale_options(postgres_dir, major);
    options.extend(compute_ctl::checksum_option(major, roster.data_checksums));
    options.extend(["--username=postgres".into(), format!("--pwfile={}", password_file.display())]);
    scratch.initdb(&options)?;
    scratch.pack()
}

/// The data directory of a further project, whose owner has a password with this `verifier`.
pub fn for_project(
    cluster: &Cluster,
    postgres_dir: &Path,
    project: &Project,
    verifier: &str,
) -> anyhow::Result<Vec<u8>> {
    let origin = &project.origin;
    let options = compute_ctl::initdb_options(
        postgres_dir,
        project.system.postgres_version,
        origin.locale.as_deref(),
        origin.data_checksums,
    );
    let blank = blank_verifier(verifier);
    let sql = owner_sql(project, &blank);
    let copy = |sql: &str| copy_path(cluster, postgres_dir, &options, sql);

    let mut tar = copy_or_make(&copy(&sql)?, || {
        let scratch = Scratch::new(cluster, postgres_dir)?;
        let plain = copy_or_make(&copy("")?, || {
            scratch.initdb(&options)?;
            cut_wal(&scratch.data())?;
            scratch.pack()
        })?;
        scratch.unpack(&plain)?;
        scratch.run_sql(&sql)?;
        cut_wal(&scratch.data())?;
        scratch.pack()
    })?;

    set_identity(file_in(&mut tar, "global/pg_control")?, project.system.system_id)?;
    set_verifier(file_in(&mut tar, ROLES_FILE)?, &blank, verifier, origin.data_checksums)?;
    Ok(tar)
}

/// Where the result of `initdb` with these `options` is kept, after `sql` has run on it. The
/// extension of its name stands for the release of Postgres.
fn copy_path(
    cluster: &Cluster,
    postgres_dir: &Path,
    options: &[String],
    sql: &str,
) -> anyhow::Result<PathBuf> {
    // An earlier version, which cannot unpack links, has other names.
    let recipe = format!("{:?}", (postgres_dir, options, sql, "links"));
    let recipe = digest(&SHA256, recipe.as_bytes());
    let release = fs::metadata(postgres_dir.join("bin/postgres"))?.mtime();
    let name = format!("{}.{release:x}", hex::encode(&recipe.as_ref()[..16]));
    Ok(cluster.dir.join(local_dirs::TEMPLATES).join(name))
}

/// The copy at `path`, or else what `make` returns, which is then kept there.
fn copy_or_make(
    path: &Path,
    make: impl FnOnce() -> anyhow::Result<Vec<u8>>,
) -> anyhow::Result<Vec<u8>> {
    if let Some(tar) = read_copy(path) {
        // At worst it is made again sooner.
        let _ = File::open(path).and_then(|file| file.set_modified(SystemTime::now()));
        return Ok(tar);
    }

    let tar = make()?;
    if let Err(error) = keep_copy(path, &tar) {
        tracing::warn!("the next project's first data is made anew: {error:#}");
    }
    Ok(tar)
}

/// Stores a copy with its checksum. It takes the place of those that other releases have made, and
/// of the one that was used longest ago.
fn keep_copy(path: &Path, tar: &[u8]) -> anyhow::Result<()> {
    let dir = path.parent().context("a copy has a folder")?;
    make_private_dir(dir, None)?;
    let mut others = Vec::from_iter(fs::read_dir(dir)?.flatten().map(|entry| entry.path()));
    others.sort_by_cached_key(|other| {
        Reverse(other.metadata().and_then(|file| file.modified()).ok())
    });
    for (rank, other) in (1..).zip(others) {
        if rank >= COPIES_MAX || other.file_stem() == path.file_stem() {
            fs::remove_file(other)?;
        }
    }

    let mut file = File::create(path)?;
    file.write_all(tar)?;
    Ok(file.write_all(&crc32c::crc32c(tar).to_le_bytes())?)
}

/// A copy without its checksum, unless it is missing or damaged.
fn read_copy(path: &Path) -> Option<Vec<u8>> {
    let mut bytes = fs::read(path).ok()?;
    let (tar, checksum) = bytes.split_last_chunk()?;
    if crc32c::crc32c(tar) != u32::from_le_bytes(*checksum) {
        return None;
    }
    bytes.truncate(tar.len());
    Some(bytes)
}

/// Cuts off the WAL's unused pages, which are a third of the directory. Postgres finds the end of
/// the WAL in the page that follows the last record, and lengthens the file as it writes.
fn cut_wal(data: &Path) -> anyhow::Result<()> {
    let control = ControlFile::decode(&fs::read(data.join("global/pg_control"))?)?;
    let lsn = control.check_point_lsn;
    let size = control.segment_size();
    let name = segment::file_name(control.check_point.timeline, lsn.segment_number(size), size);
    let page = pgformat::wal::PAGE_SIZE as u64;
    let used = (lsn.0 % u64::from(size)).next_multiple_of(page) + 2 * page;
    let segment = File::options().write(true).open(data.join("pg_wal").join(name))?;
    Ok(segment.set_len(used.min(size.into()))?)
}

/// The content of the file at `path` in a tar file.
fn file_in<'a>(tar: &'a mut [u8], path: &str) -> anyhow::Result<&'a mut [u8]> {
    let mut archive = tar::Archive::new(Cursor::new(&*tar));
    let mut entries = archive.entries_with_seek()?.map_while(Result::ok);
    let entry = entries.find(|entry| entry.path().is_ok_and(|own| own.ends_with(path)));
    let range = entry.map(|entry| (entry.raw_file_position() as usize, entry.size() as usize));
    range
        .and_then(|(start, len)| tar.get_mut(start..start + len))
        .with_context(|| format!("a new data directory lacks {path}"))
}

/// Gives a control `file` another system identifier, a new nonce for unknown users, and this time.
fn set_identity(mut file: &mut [u8], system_id: u64) -> anyhow::Result<()> {
    let mut control = ControlFile::decode(file)?;
    control.system_id = system_id;
    control.set_nonce(rand::random());
    control.time = jiff::Timestamp::now().as_second();
    control.check_point.time = control.time;
    Ok(file.write_all(&control.encode()[..])?)
}

/// A verifier of the same form and length, which no password matches.
fn blank_verifier(verifier: &str) -> String {
    let (method, secrets) = verifier.split_at(verifier.find(':').unwrap_or_default());
    method.to_owned() + &secrets.replace(|sign| !"=:$".contains(sign), "A")
}

/// Puts `verifier` in the place of the `blank` one in the pages of `pg_authid`.
fn set_verifier(
    roles: &mut [u8],
    blank: &str,
    verifier: &str,
    has_checksums: bool,
) -> anyhow::Result<()> {
    let windows = roles.windows(blank.len()).enumerate();
    let places = Vec::from_iter(windows.filter(|(_, bytes)| *bytes == blank.as_bytes()));
    let [(at, _)] = places[..] else {
        bail!("pg_authid has the owner's password {} times, and not once", places.len())
    };

    (&mut roles[at..]).write_all(verifier.as_bytes())?;
    if has_checksums {
        let pages = roles.as_chunks_mut().0;
        (0..).zip(pages).for_each(|(block, page)| checksum::set(page, block));
    }
    Ok(())
}

/// Makes a project's owner and first database: one statement a line. Neither their names nor a
/// verifier have quotes.
pub fn owner_sql(project: &Project, verifier: &str) -> String {
    let origin = &project.origin;
    let major = project.system.postgres_version;
    let rights = if origin.owner_is_superuser {
        "SUPERUSER REPLICATION CREATEDB CREATEROLE"
    } else if major >= Major::V16 {
        "CREATEDB CREATEROLE"
    } else {
        // Before 16, a role with CREATEROLE can give itself the right to run programs.
        "CREATEDB"
    };
    let owner = &origin.owner;
    let create =
        |name| format!("CREATE DATABASE \"{name}\" OWNER \"{owner}\" STRATEGY file_copy;\n");
    let database = project.database.as_ref().map(create).unwrap_or_default();
    format!(
        "CREATE ROLE \"{owner}\" LOGIN {rights} PASSWORD '{verifier}';\n\
         GRANT pg_read_all_stats, pg_signal_backend TO \"{owner}\";\n\
         ALTER DATABASE postgres OWNER TO \"{owner}\";\n\
         {database}"
    )
}

/// Adds the directory `dir` below `root` with all that is in it. The databases are nearly equal, so
/// a file of theirs becomes a hard link if `seen` has its content.
fn append_dir(
    tar: &mut tar::Builder<Vec<u8>>,
    root: &Path,
    dir: &Path,
    seen: &mut HashMap<(usize, u32), Vec<PathBuf>>,
) -> anyhow::Result<()> {
    let header = |kind, mode, len: usize| {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(len as u64);
        header
    };
    tar.append_data(&mut header(EntryType::Directory, 0o700, 0), dir, std::io::empty())?;

    for entry in fs::read_dir(root.join(dir))? {
        let entry = entry?;
        let path = dir.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            append_dir(tar, root, &path, seen)?;
            continue;
        }

        let content = fs::read(entry.path())?;
        if dir.starts_with("./base") {
            let similar = seen.entry((content.len(), crc32c::crc32c(&content))).or_default();
            let is_equal =
                |other: &&PathBuf| fs::read(root.join(other)).is_ok_and(|it| it == content);
            if let Some(first) = similar.iter().find(is_equal) {
                tar.append_link(&mut header(EntryType::Link, 0o600, 0), &path, first)?;
                continue;
            }
            similar.push(path.clone());
        }
        tar.append_data(
            &mut header(EntryType::Regular, 0o600, content.len()),
            &path,
            &content[..],
        )?;
    }
    Ok(())
}

impl<'a> Scratch<'a> {
    fn new(cluster: &Cluster, postgres_dir: &'a Path) -> anyhow::Result<Scratch<'a>> {
        let dir = local_dirs::reachable_by_postgres(cluster, "initdb")?;
        if dir.exists() {
            fs::remove_dir_all(&dir).with_context(|| format!("cannot clear {}", dir.display()))?;
        }

        let ids = cluster.postgres_ids()?;
        make_private_dir(&dir, ids)?;
        Ok(Scratch { dir, postgres_dir, ids })
    }

    fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    fn hand_over(&self, path: &Path) -> std::io::Result<()> {
        self.ids.map_or(Ok(()), |(uid, gid)| chown(path, Some(uid), Some(gid)))
    }

    fn initdb(&self, options: &[String]) -> anyhow::Result<()> {
        let mut command = Command::new(self.postgres_dir.join("bin/initdb"));
        command.args(options).arg("--pgdata").arg(self.data());
        command.args(["--auth-local=trust", "--auth-host=scram-sha-256"]);
        command.args(["--no-sync", "--no-instructions"]);
        self.run(command, "").context(Refused)
    }

    fn run_sql(&self, sql: &str) -> anyhow::Result<()> {
        let mut command = Command::new(self.postgres_dir.join("bin/postgres"));
        command.args(["--single", "-F", "-B", "128", "-D"]).arg(self.data());
        command.args(["-c", "exit_on_error=on", "postgres"]);
        self.run(command, sql).context("the owner cannot be made")
    }

    fn run(&self, mut command: Command, input: &str) -> anyhow::Result<()> {
        command.env_clear().env("PATH", "/usr/bin:/bin").env("LC_ALL", "C").current_dir("/");
        match self.ids {
            Some((uid, gid)) => _ = command.uid(uid).gid(gid),
            None => compute_ctl::name_user(&mut command),
        }

        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child =
            command.spawn().with_context(|| format!("cannot run {:?}", command.get_program()))?;
        // A program that has ended without reading says why.
        let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
        let output = child.wait_with_output()?;
        if output.status.success() {
            return Ok(());
        }

        let reason = String::from_utf8_lossy(&output.stderr);
        // Containers often run under a user id that has no name.
        let advice = if reason.contains("could not look up effective user ID") {
            ". Postgres needs a name for its user: add a line for this id to /etc/passwd, or run \
             varve with nss_wrapper"
        } else {
            ""
        };
        bail!("{}{advice}", reason.trim())
    }

    /// Moves the data directory into a tar file.
    fn pack(&self) -> anyhow::Result<Vec<u8>> {
        let mut tar = tar::Builder::new(Vec::new());
        append_dir(&mut tar, &self.data(), Path::new("."), &mut HashMap::new())?;
        fs::remove_dir_all(self.data())?;
        Ok(tar.into_inner()?)
    }

    /// Makes the data directory from what [`Scratch::pack`] has returned.
    fn unpack(&self, tar: &[u8]) -> anyhow::Result<()> {
        make_private_dir(&self.data(), self.ids)?;
        for entry in tar::Archive::new(tar).entries()? {
            let mut entry = entry?;
            let path = self.data().join(entry.path()?);
            if entry.header().entry_type().is_dir() {
                fs::create_dir_all(&path)?;
            } else if let Some(first) = entry.link_name()? {
                fs::copy(self.data().join(first), &path)?;
            } else {
                let mut content = Vec::new();
                entry.read_to_end(&mut content)?;
                fs::write(&path, content)?;
            }
            self.hand_over(&path)?;
        }
        Ok(())
    }
}

impl Drop for Scratch<'_> {
    fn drop(&mut self) {
        // If the directory stays, its next user clears it.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_copy_stays_and_a_damaged_one_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new, other] =
            ["17-C.UTF-8.a", "17-C.UTF-8.b", "18-C.UTF-8.a"].map(|name| dir.path().join(name));
        for path in [&old, &other, &new] {
            keep_copy(path, b"content").unwrap();
        }
        assert_eq!([&old, &new, &other].map(|path| read_copy(path).is_some()), [false, true, true]);

        File::options().write(true).open(&new).unwrap().write_all(b"x").unwrap();
        assert_eq!(read_copy(&new), None);

        (0..20).for_each(|name| keep_copy(&dir.path().join(name.to_string()), b"").unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), COPIES_MAX);
    }

    #[test]
    fn equal_files_of_databases_are_packed_once_and_come_back_as_files_of_their_own() {
        let dir = tempfile::tempdir().unwrap();
        let scratch = Scratch { dir: dir.path().into(), postgres_dir: dir.path(), ids: None };
        let files = [("base/1/7", 1), ("base/4/7", 1), ("base/5/7", 2), ("global/7", 1)];
        let path = |name| scratch.data().join(name);
        for (name, byte) in files {
            fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            fs::write(path(name), vec![byte; 100_000]).unwrap();
        }

        let mut tar = scratch.pack().unwrap();
        assert_eq!(tar.len() / 100_000, 3);
        assert_eq!(file_in(&mut tar, "global/7").unwrap().len(), 100_000);
        scratch.unpack(&tar).unwrap();
        for (name, byte) in files {
            assert!(fs::read(path(name)).unwrap() == vec![byte; 100_000], "{name}");
            assert_eq!(fs::metadata(path(name)).unwrap().nlink(), 1);
        }
    }

    #[test]
    fn a_verifier_replaces_exactly_one_blank_one() {
        let verifier = "SCRAM-SHA-256$4096:c2FsdA==$a+/9=:Zz0=";
        let blank = blank_verifier(verifier);
        assert_eq!(blank, "SCRAM-SHA-256$4096:AAAAAA==$AAAA=:AAA=");

        let mut roles = [0; 2 * types::BLOCK_SIZE];
        assert!(set_verifier(&mut roles, &blank, verifier, true).is_err());
        roles[types::BLOCK_SIZE + 14] = 1;
        roles[9000..][..blank.len()].copy_from_slice(blank.as_bytes());
        set_verifier(&mut roles, &blank, verifier, true).unwrap();
        assert!(roles[9000..].starts_with(verifier.as_bytes()));
        assert!(checksum::is_right(&roles.as_chunks().0[1], 1));
    }
}
