//! Lets a role that is no superuser create the extensions on its project's list.
//!
//! Postgres allows that for extensions whose control file says `trusted = true`, and runs their
//! scripts as the first superuser. So a project's Postgres is shown copies with that line. The
//! installation itself is not changed.
//!
//! What such a script makes belongs to that superuser. So the copies of some scripts end with the
//! [`GRANTS`] that the database's owner needs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// What the owner of a database needs in order to use an extension and to restore its dump.
/// `%1$s` is the extension's schema.
pub const GRANTS: [(&str, &[&str]); 6] = [
    ("dblink", &["USAGE ON FOREIGN DATA WRAPPER dblink_fdw"]),
    ("pg_cron", &["USAGE ON SCHEMA cron"]),
    ("pg_stat_statements", &["EXECUTE ON FUNCTION %1$s.pg_stat_statements_reset"]),
    ("postgis", &["INSERT, UPDATE, DELETE ON %1$s.spatial_ref_sys"]),
    (
        "postgis_topology",
        &[
            "SELECT, INSERT, UPDATE, DELETE ON %1$s.topology, %1$s.layer",
            "ALL ON SEQUENCE %1$s.topology_id_seq",
        ],
    ),
    ("postgres_fdw", &["USAGE ON FOREIGN DATA WRAPPER postgres_fdw"]),
];

/// The statement that makes these `grants`, if the database has the extension. It may run with a
/// user's schema in its `search_path`, so it names the schema of each function and operator.
pub fn granting(extension: &str, grants: &[&str]) -> String {
    let grants =
        String::from_iter(grants.iter().map(|one| format!("GRANT {one} TO pg_database_owner;")));
    format!(
        "\n;DO $$DECLARE place pg_catalog.regnamespace; BEGIN
             FOR place IN SELECT extnamespace FROM pg_catalog.pg_extension
                 WHERE extname OPERATOR(pg_catalog.=) '{extension}'
             LOOP EXECUTE pg_catalog.format('{grants}', place); END LOOP;
         END$$;\n"
    )
}

/// The scripts with which the creation of the extensions `names` ends, each with its [`GRANTS`].
pub fn scripts(
    postgres_dir: &Path,
    names: &BTreeSet<String>,
) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
    let directory = directory(postgres_dir)?;
    let mut files = Vec::new();
    for (name, grants) in GRANTS.iter().filter(|(name, _)| names.contains(*name)) {
        let control =
            fs::read_to_string(directory.join(format!("{name}.control"))).unwrap_or_default();
        let line = control.lines().find(|line| line.starts_with("default_version"));
        let Some(version) = line.and_then(|line| line.split('\'').nth(1)) else { continue };

        // Without a script for that version, Postgres installs an earlier one and updates it.
        let mut last = vec![directory.join(format!("{name}--{version}.sql"))];
        if !last[0].exists() {
            let is_update = |file: &str| {
                file.starts_with(&format!("{name}--"))
                    && file.ends_with(&format!("--{version}.sql"))
            };
            let all = fs::read_dir(&directory)?.flatten();
            last = all
                .filter(|one| one.file_name().to_str().is_some_and(is_update))
                .map(|one| one.path())
                .collect();
        }
        for path in last {
            let mut content = fs::read(&path)?;
            content.extend(granting(name, grants).as_bytes());
            files.push((path, content));
        }
    }
    Ok(files)
}

/// The directory with the control files of the installation in `postgres_dir`.
pub fn directory(postgres_dir: &Path) -> io::Result<PathBuf> {
    let prefix = prefix(postgres_dir)?;
    // A build from source, with and without "postgres" in its prefix, and Debian's packages.
    let major = prefix.file_name().unwrap_or_default();
    let layouts = [
        prefix.join("share/extension"),
        prefix.join("share/postgresql/extension"),
        prefix.join("../../../share/postgresql").join(major).join("extension"),
    ];

    let found = layouts.into_iter().find(|layout| layout.join("plpgsql.control").exists());
    let missing = || format!("the extensions of {} are in no known place", postgres_dir.display());
    found.ok_or_else(|| io::Error::other(missing()))?.canonicalize()
}

/// The directory from which Postgres finds its files. It follows links to its own program.
pub fn prefix(postgres_dir: &Path) -> io::Result<PathBuf> {
    let program = postgres_dir.join("bin/postgres").canonicalize()?;
    Ok(program.ancestors().nth(2).unwrap_or(postgres_dir).to_owned())
}

/// The control files of those among `names` that are installed, each with the content that makes
/// its extension trusted.
pub fn control_files(
    postgres_dir: &Path,
    names: &BTreeSet<String>,
) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory(postgres_dir)?)? {
        let entry = entry?;
        let is_listed = entry
            .file_name()
            .to_str()
            .and_then(extension_of)
            .is_some_and(|name| names.contains(name));
        // A link may lead nowhere.
        if is_listed && entry.path().exists() {
            // Of two lines with the same name, the last one counts.
            let content = [&fs::read(entry.path())?[..], b"\ntrusted = true\n"].concat();
            files.push((entry.path(), content));
        }
    }
    Ok(files)
}

/// The extension that a control file describes. `NAME--VERSION.control` overrides `NAME.control`
/// for one version.
fn extension_of(file_name: &str) -> Option<&str> {
    file_name.strip_suffix(".control")?.split("--").next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_control_files_of_listed_extensions_are_found_in_debians_layout() {
        let root = tempfile::tempdir().unwrap();
        let postgres_dir = root.path().join("lib/postgresql/17");
        let extensions = root.path().join("share/postgresql/17/extension");
        for directory in [&postgres_dir.join("bin"), &extensions] {
            fs::create_dir_all(directory).unwrap();
        }
        fs::write(postgres_dir.join("bin/postgres"), "").unwrap();
        for name in ["plpgsql.control", "a.control", "a--2.control", "a--2.sql", "ab.control"] {
            fs::write(extensions.join(name), "trusted = false").unwrap();
        }

        let names = ["a", "absent", "../extension/ab"].map(str::to_owned).into();
        let mut files = control_files(&postgres_dir, &names).unwrap();
        files.sort();
        let found: Vec<_> = files.iter().map(|(path, _)| path.file_name().unwrap()).collect();
        assert_eq!(found, ["a--2.control", "a.control"]);
        assert_eq!(files[0].1, b"trusted = false\ntrusted = true\n");
    }
}
