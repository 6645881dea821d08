//! Finds a stock Postgres on this machine that Varve can run.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Context as _, anyhow, bail};
use compute_ctl::{PostgresVersion, check_postgres};
use types::Major;

/// A Postgres on this machine that can be used.
#[derive(Clone, Debug)]
pub struct Installation {
    /// Absolute path of the directory that has `bin/postgres`.
    pub dir: PathBuf,
    /// Its version.
    pub version: PostgresVersion,
}

/// The installation in `dir`, if it can be used, and is of the major that is `wanted`.
pub fn check(dir: &Path, wanted: Option<Major>) -> anyhow::Result<Installation> {
    let version = check_postgres(dir)
        .with_context(|| format!("the PostgreSQL in {} cannot be used", dir.display()))?;
    if let Some(wanted) = wanted.filter(|wanted| *wanted != version.major) {
        bail!(
            "the PostgreSQL in {} is {}, and the cluster needs {wanted}: no major reads the data \
             of another",
            dir.display(),
            version.major
        );
    }

    Ok(Installation { dir: std::path::absolute(dir)?, version })
}

/// The same, if `user` (see [`is_reachable`]) may also use it.
pub fn check_for(
    user: Option<(u32, u32)>,
    dir: &Path,
    wanted: Option<Major>,
) -> anyhow::Result<Installation> {
    let found = check(dir, wanted)?;
    may_use(user, &found.dir)?;
    Ok(found)
}

/// Fails if the program, the libraries or the shared files in `dir` are closed to `user`.
pub fn may_use(user: Option<(u32, u32)>, dir: &Path) -> anyhow::Result<()> {
    let parts = ["bin/postgres", "lib", "lib/postgresql"].map(|part| dir.join(part));
    let extensions = compute_ctl::extensions_dir(dir).ok();
    let parts =
        parts.iter().map(PathBuf::as_path).chain(extensions.as_deref().and_then(Path::parent));
    for part in parts.filter(|part| part.exists()) {
        may_run(user, part).map_err(|reason| {
            anyhow!("{reason}: open it, and the whole installation with 'chmod -R go+rX'")
        })?;
    }
    Ok(())
}

/// Why `user` may not run the program at `path`, or enter that directory.
pub fn may_run(user: Option<(u32, u32)>, path: &Path) -> Result<(), String> {
    let target = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let closed = first_closed(path, user).or_else(|| first_closed(&target, user));
    let Some(((uid, gid), closed)) = user.zip(closed) else { return Ok(()) };

    // An access control list may allow what the modes do not.
    let mut trial = Command::new("/bin/sh");
    trial.args(["-c", r#"test -x "$0""#]).arg(path).uid(uid).gid(gid);
    if trial.status().is_ok_and(|status| status.success()) {
        return Ok(());
    }
    Err(format!(
        "the user that runs Postgres cannot use {}, since {} is closed to it",
        path.display(),
        closed.display()
    ))
}

/// Whether a user may pass through `dir` and all directories above it. `user` is a user id and a
/// group id; `None` means the user who runs Varve.
pub fn is_reachable(dir: &Path, user: Option<(u32, u32)>) -> bool {
    first_closed(dir, user).is_none()
}

/// The topmost part of `path` that `user` may not pass through or run.
pub fn first_closed(path: &Path, user: Option<(u32, u32)>) -> Option<&Path> {
    let (uid, gid) = user?;
    let is_open = |metadata: std::fs::Metadata| {
        let may_enter = if metadata.uid() == uid {
            0o100
        } else if metadata.gid() == gid {
            0o010
        } else {
            0o001
        };
        metadata.mode() & may_enter != 0
    };
    path.ancestors().filter(|part| !std::fs::metadata(part).is_ok_and(is_open)).last()
}

/// Directories that may hold a Postgres. Among equal majors the first is preferred: distribution
/// packages, then the one on PATH, then what `vendor/postgres/build` made.
fn candidates() -> Vec<PathBuf> {
    let packaged = Major::ALL
        .into_iter()
        .flat_map(|major| [format!("/usr/lib/postgresql/{major}"), format!("/usr/pgsql-{major}")]);
    let mut found: Vec<PathBuf> =
        packaged.chain(["/usr/local/pgsql".into()]).map(PathBuf::from).collect();

    let path = std::env::var_os("PATH").unwrap_or_default();
    let on_path =
        std::env::split_paths(&path).filter_map(|dir| dir.join("postgres").canonicalize().ok());
    found.extend(on_path.filter_map(|program| Some(program.parent()?.parent()?.to_owned())));

    let home = std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache"));
    let caches = [
        Some(PathBuf::from("/var/cache")),
        std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from),
        home,
    ];
    for cache in caches.into_iter().flatten() {
        let entries = std::fs::read_dir(cache.join("varve")).into_iter().flatten().flatten();
        let builds =
            entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("postgres-"));
        let mut builds: Vec<PathBuf> = builds.map(|entry| entry.path()).collect();
        // Newest first.
        builds.sort_by_key(|dir| {
            std::cmp::Reverse(std::fs::metadata(dir).and_then(|metadata| metadata.modified()).ok())
        });
        found.extend(builds);
    }

    found
}

/// Every Postgres on this machine, newest major first, and why `user` (see [`is_reachable`]) cannot
/// use the others.
pub fn installed(user: Option<(u32, u32)>) -> (Vec<Installation>, Vec<String>) {
    let mut usable: Vec<Installation> = Vec::new();
    let mut unfit = Vec::new();
    for dir in candidates().into_iter().filter(|dir| dir.join("bin/postgres").exists()) {
        match check_for(user, &dir, None) {
            Ok(found) if usable.iter().any(|other| other.dir == found.dir) => {}
            Ok(found) => usable.push(found),
            Err(error) => unfit.push(format!("{error:#}")),
        }
    }

    usable.sort_by_key(|found| std::cmp::Reverse(found.version.major));
    (usable, unfit)
}

/// The installation that `VARVE_POSTGRES` names, or else the best one on this machine: of the major
/// that is `wanted`, or the newest.
pub fn find(user: Option<(u32, u32)>, wanted: Option<Major>) -> anyhow::Result<Installation> {
    let fits = |found: &Installation| wanted.is_none_or(|wanted| wanted == found.version.major);
    let named = std::env::var_os("VARVE_POSTGRES").filter(|named| !named.is_empty());
    let named =
        named.map(|named| check(Path::new(&named), None).context("VARVE_POSTGRES")).transpose()?;
    if let Some(named) = named.filter(fits) {
        may_use(user, &named.dir).context("VARVE_POSTGRES")?;
        return Ok(named);
    }

    let (usable, mut others) = installed(user);
    others.extend(
        usable.iter().map(|found| format!("{} has {}", found.dir.display(), found.version.major)),
    );

    usable.into_iter().find(fits).with_context(|| {
        let others =
            if others.is_empty() { String::new() } else { format!(" ({})", others.join("; ")) };
        let (name, package) = wanted.map_or(("15 to 19".into(), String::new()), |major| {
            (major.to_string(), format!("-{major}"))
        });
        format!(
            "no PostgreSQL {name} found{others}: install your distribution's postgresql{package}, \
             or name the directory of one with --postgres-dir or VARVE_POSTGRES"
        )
    })
}

/// The installation in `given` if there is one, else what [`find`] finds.
pub fn choose(
    given: Option<&Path>,
    user: Option<(u32, u32)>,
    wanted: Option<Major>,
) -> anyhow::Result<Installation> {
    given.map_or_else(|| find(user, wanted), |dir| check_for(user, dir, wanted))
}

/// Remembers which majors this machine has. Checking an installation runs its program.
#[derive(Default)]
pub struct Majors {
    /// Each directory that was checked, and when its program was changed last.
    programs: Vec<(PathBuf, SystemTime)>,
    found: BTreeMap<Major, PathBuf>,
}

impl Majors {
    /// For each major the first of `own_dirs` that has it, or else the one that [`find`] would
    /// find.
    pub fn find(
        &mut self,
        own_dirs: Vec<PathBuf>,
        user: Option<(u32, u32)>,
    ) -> BTreeMap<Major, PathBuf> {
        let named = std::env::var_os("VARVE_POSTGRES").map(PathBuf::from);
        let dirs = own_dirs.into_iter().chain(named).chain(candidates());
        let with_time = |dir: PathBuf| {
            let changed_at = std::fs::metadata(dir.join("bin/postgres")).ok()?.modified().ok()?;
            may_use(user, &dir).is_ok().then_some((dir, changed_at))
        };

        let programs: Vec<(PathBuf, SystemTime)> = dirs.filter_map(with_time).collect();
        if programs != self.programs {
            let usable = programs.iter().filter_map(|(dir, _)| check(dir, None).ok());
            self.found = usable.rev().map(|found| (found.version.major, found.dir)).collect();
            self.programs = programs;
        }
        self.found.clone()
    }
}

/// The names of the extensions that the installation in `dir` has, if its layout is a known one.
pub fn extensions(dir: &Path) -> Option<BTreeSet<String>> {
    let files = std::fs::read_dir(compute_ctl::extensions_dir(dir).ok()?).ok()?.flatten();
    let names = files
        .filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".control")?.to_owned()));
    // NAME--VERSION.control describes one version of an extension.
    Some(names.filter(|name| !name.contains("--")).collect())
}
