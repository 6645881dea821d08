//! Makes new data directories with the stock programs, as tar files of some 40 MB.
//!
//! `initdb` takes most of a second, so a node keeps what it has made for further projects. That
//! copy has no password, and each project gets its own identity and its owner (hazard H-V15).
//!
//! # Crash story
//! A copy ends in its checksum, and one that is unfinished or damaged is made again. The next run
//! clears the scratch directory.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail};
use catalog::project::{Origin, Project};
use catalog::roster::Roster;
use compute_ctl::OWN_ROLE;
use node::directory::cluster::Cluster;
use node::directory::local_dirs;
use node::directory::private_files::{make_private_dir, write_private};
use pgformat::control::ControlFile;
use pgformat::segment;
use types::Major;

/// Where the first page of a WAL segment has the system identifier (`XLogLongPageHeaderData`).
const SYSTEM_ID_IN_SEGMENT: u64 = 24;
/// The directories of `template1` and `template0`, in every major.
const TEMPLATE_DATABASES: [&str; 2] = ["base/1", "base/4"];

/// A directory in which Postgres's programs make a data directory. A node has one, so its users
/// take turns.
struct Scratch<'a> {
    dir: PathBuf,
    postgres_dir: &'a Path,
    /// The user and group that run the programs, if they are not this process's.
    ids: Option<(u32, u32)>,
}

/// The data directory of a new cluster's first project.
pub fn for_cluster(cluster: &Cluster, roster: &Roster) -> anyhow::Result<Vec<u8>> {
    let (postgres_dir, major) = (&cluster.settings.postgres_dir, cluster.settings.postgres_version);
    let scratch = Scratch::new(cluster, postgres_dir)?;
    let password_file = scratch.dir.join("password");
    write_private(&password_file, &roster.password_verifier)?;
    scratch.hand_over(&password_file)?;

    let mut options = compute_ctl::initdb_locale_options(postgres_dir, major);
    options.extend(checksum_option(major, roster.data_checksums));
    options.extend(["--username=postgres".into(), format!("--pwfile={}", password_file.display())]);
    scratch.initdb(&options)?;
    scratch.pack(Vec::new())
}

/// The data directory of a further project, whose owner has a password with this `verifier`.
pub fn for_project(
    cluster: &Cluster,
    postgres_dir: &Path,
    project: &Project,
    verifier: &str,
) -> anyhow::Result<Vec<u8>> {
    let scratch = Scratch::new(cluster, postgres_dir)?;
    let copy = copy_path(cluster, postgres_dir, project)?;
    let tar = match read_copy(&copy) {
        Some(tar) => tar,
        None => {
            scratch.initdb(&project_options(postgres_dir, project))?;
            cut_wal(&scratch.data())?;
            let tar = scratch.pack(Vec::new())?;
            fs::remove_dir_all(scratch.data())?;
            if let Err(error) = keep_copy(&copy, &tar) {
                tracing::warn!("the next project runs initdb again: {error:#}");
            }
            tar
        }
    };

    let untouched = scratch.unpack(&tar, project.database.is_some())?;
    set_identity(&scratch.data(), project.system.system_id)?;
    let mut sql = owner_sql(&project.origin, project.system.postgres_version, verifier);
    if let Some(name) = &project.database {
        let owner = &project.origin.owner;
        sql += &format!("CREATE DATABASE \"{name}\" OWNER \"{owner}\" STRATEGY file_copy;\n");
    }
    scratch.run_sql(&sql)?;
    scratch.pack(untouched)
}

fn checksum_option(major: Major, has_checksums: bool) -> Option<String> {
    if has_checksums {
        return Some("--data-checksums".into());
    }
    (major >= Major::V18).then(|| "--no-data-checksums".into())
}

fn project_options(postgres_dir: &Path, project: &Project) -> Vec<String> {
    let major = project.system.postgres_version;
    let mut options = match &project.origin.locale {
        Some(locale) => vec!["--encoding=UTF8".into(), format!("--locale={locale}")],
        None => compute_ctl::initdb_locale_options(postgres_dir, major),
    };
    options.extend(checksum_option(major, project.origin.data_checksums));
    options.push(format!("--username={OWN_ROLE}"));
    options
}

/// Where the copy is kept that fits `project`. The extension of its name stands for the release of
/// Postgres that has made it.
fn copy_path(cluster: &Cluster, postgres_dir: &Path, project: &Project) -> anyhow::Result<PathBuf> {
    let Origin { data_checksums, locale, .. } = &project.origin;
    let mut release = DefaultHasher::new();
    (postgres_dir, fs::metadata(postgres_dir.join("bin/postgres"))?.modified()?).hash(&mut release);

    let (major, locale) = (project.system.postgres_version, locale.as_deref().unwrap_or_default());
    let name = format!("{major}-{data_checksums}-{locale}.{:x}", release.finish());
    Ok(cluster.dir.join(local_dirs::TEMPLATES).join(name))
}

/// Stores a copy with its checksum, in the place of those that other releases have made.
fn keep_copy(path: &Path, tar: &[u8]) -> anyhow::Result<()> {
    let dir = path.parent().context("a copy has a folder")?;
    make_private_dir(dir, None)?;
    for other in fs::read_dir(dir)?.flatten().map(|entry| entry.path()) {
        if other.file_stem() == path.file_stem() {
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
    let (lsn, size) = (control.check_point_lsn, control.segment_size());
    let name = segment::file_name(control.check_point.timeline, lsn.segment_number(size), size);
    let page = pgformat::wal::PAGE_SIZE as u64;
    let used = (lsn.0 % u64::from(size)).next_multiple_of(page) + 2 * page;
    let segment = File::options().write(true).open(data.join("pg_wal").join(name))?;
    Ok(segment.set_len(used.min(size.into()))?)
}

/// Gives a data directory another system identifier, and a new nonce for unknown users.
fn set_identity(data: &Path, system_id: u64) -> anyhow::Result<()> {
    let path = data.join("global/pg_control");
    let mut control = ControlFile::decode(&fs::read(&path)?)?;
    control.system_id = system_id;
    control.set_nonce(rand::random());
    fs::write(&path, &control.encode()[..])?;

    for entry in fs::read_dir(data.join("pg_wal"))? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            let segment = File::options().write(true).open(entry.path())?;
            segment.write_all_at(&system_id.to_le_bytes(), SYSTEM_ID_IN_SEGMENT)?;
        }
    }
    Ok(())
}

/// Makes a project's owner: one statement a line. Neither its name nor a verifier has quotes.
fn owner_sql(origin: &Origin, major: Major, verifier: &str) -> String {
    let rights = if origin.owner_is_superuser {
        "SUPERUSER REPLICATION CREATEDB CREATEROLE"
    } else if major >= Major::V16 {
        "CREATEDB CREATEROLE"
    } else {
        // Before 16, a role with CREATEROLE can give itself the right to run programs.
        "CREATEDB"
    };
    let owner = &origin.owner;
    format!(
        "CREATE ROLE \"{owner}\" LOGIN {rights} PASSWORD '{verifier}';\n\
         GRANT pg_read_all_stats, pg_signal_backend TO \"{owner}\";\n\
         ALTER DATABASE postgres OWNER TO \"{owner}\";\n"
    )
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
        self.run(command, "").context("initdb failed")
    }

    fn run_sql(&self, sql: &str) -> anyhow::Result<()> {
        let mut command = Command::new(self.postgres_dir.join("bin/postgres"));
        command.args(["--single", "-F", "-B", "128", "-D"]).arg(self.data());
        // The statements have a verifier.
        command.args(["-c", "exit_on_error=on", "-c", "log_min_error_statement=panic", "postgres"]);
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

    /// Adds the data directory to the tar entries in `begun`.
    fn pack(&self, begun: Vec<u8>) -> anyhow::Result<Vec<u8>> {
        let mut tar = tar::Builder::new(begun);
        tar.mode(tar::HeaderMode::Deterministic);
        tar.append_dir_all(".", self.data())?;
        Ok(tar.into_inner()?)
    }

    /// Unpacks all that making the owner needs. Returns the tar entries of the rest, which is most
    /// of the files.
    fn unpack(&self, tar: &[u8], needs_templates: bool) -> anyhow::Result<Vec<u8>> {
        make_private_dir(&self.data(), self.ids)?;
        // With room for the rest too, which grows a little.
        let mut untouched = Vec::with_capacity(tar.len() + (1 << 20));
        for entry in tar::Archive::new(tar).entries()? {
            let entry = entry?;
            let (name, start) = (entry.path()?, entry.raw_file_position() as usize);
            let end = start + entry.size() as usize;
            let whole = tar.get(entry.raw_header_position() as usize..end.next_multiple_of(512));
            let whole = whole.context("the copy of initdb's result ends too early")?;

            let path = self.data().join(&name);
            if entry.header().entry_type().is_dir() {
                fs::create_dir_all(&path)?;
            } else if !needs_templates && TEMPLATE_DATABASES.iter().any(|dir| name.starts_with(dir))
            {
                untouched.extend_from_slice(whole);
                continue;
            } else {
                fs::write(&path, &tar[start..end])?;
            }
            self.hand_over(&path)?;
        }
        Ok(untouched)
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
    }
}
