//! Reads the system catalogs in a data directory for what it needs on this host (hazards H-I11 and
//! H-I17). No Postgres may run there, since that would change it.
//!
//! What only the WAL has is not seen, and neither are collations other than each database's own.

use anyhow::Context as _;
use bytes::Bytes;
use import::collation::Collation;
use import::folder::Folder;
use import::needs::Needs;
use import::settings::Settings;
use pgformat::layout::tablespace_directory;
use pgformat::relmap;
use types::Oid;

use crate::postgres::pg_catalog::{PG_CLASS, PG_DATABASE, PG_EXTENSION, named_rows, u32_at};

/// Offsets in a row of `pg_database`. The texts begin with `datcollate` and `datctype`.
const PROVIDER_AT: usize = 76;
const ALLOWS_CLIENTS_AT: usize = 78;
const TABLESPACE_AT: usize = 92;
const TEXTS_AT: usize = 96;
/// The offset of `relfilenode` in a row of `pg_class`.
const FILE_AT: usize = 88;
const DEFAULT_TABLESPACE: Oid = 1663;

/// What `folder` needs if it is run with these `settings`.
pub fn needs_of(folder: &Folder, settings: &Settings) -> anyhow::Result<Needs> {
    let mut needs =
        Needs { bytes: folder.files().map(|(_, len)| len).sum(), ..Needs::of(settings) };
    let mut directories = Vec::new();
    for (oid, name, fields) in named_rows(&mapped_catalog(folder, "global", PG_DATABASE)?) {
        needs.collations.extend(collations(fields));
        needs.databases.extend((fields.get(ALLOWS_CLIENTS_AT) == Some(&1)).then(|| name.clone()));
        let directory = match u32_at(fields, TABLESPACE_AT).unwrap_or_default() {
            DEFAULT_TABLESPACE => format!("base/{oid}"),
            own => format!("pg_tblspc/{own}/{}/{oid}", tablespace_directory(folder.control.major)),
        };
        directories.push((directory, name));
    }
    // Each step backwards in a compressed archive would unpack it again.
    directories
        .sort_by_cached_key(|(directory, _)| folder.rank(&format!("{directory}/PG_VERSION")));
    for (directory, name) in directories {
        match extensions(folder, &directory) {
            Ok(names) => needs.extensions.extend(names),
            // A backup may have met it while it was made or dropped.
            Err(_) => needs.unexamined.push(name),
        }
    }
    Ok(needs)
}

fn mapped_catalog(folder: &Folder, directory: &str, catalog: Oid) -> anyhow::Result<Bytes> {
    let map = relmap::decode(&folder.read(&format!("{directory}/pg_filenode.map"))?)?;
    let (_, file) = map.iter().find(|(oid, _)| *oid == catalog).context("a catalog is missing")?;
    folder.read(&format!("{directory}/{file}"))
}

fn extensions(folder: &Folder, directory: &str) -> anyhow::Result<Vec<String>> {
    let classes = mapped_catalog(folder, directory, PG_CLASS)?;
    let class = named_rows(&classes).find(|(oid, ..)| *oid == PG_EXTENSION);
    let file = class.and_then(|(.., fields)| u32_at(fields, FILE_AT)).context("no pg_extension")?;
    let catalog = folder.read(&format!("{directory}/{file}"))?;
    Ok(named_rows(&catalog).map(|(_, name, _)| name).collect())
}

/// The C library's locales in a row of `pg_database`.
fn collations(fields: &[u8]) -> Vec<Collation> {
    // A short text has one byte before it: twice its length with that byte, plus one.
    let mut rest = fields.get(TEXTS_AT..).unwrap_or_default();
    let mut next_text = || {
        let len = rest.first().filter(|header| *header & 1 == 1)? >> 1;
        let (text, after) = rest.split_at_checked(len.into())?;
        rest = after;
        String::from_utf8(text.get(1..)?.to_vec()).ok()
    };

    let order = next_text();
    let letters = next_text();
    let third = next_text();
    // Columns that are null take no room.
    let is_version = |text: &String| {
        fields[PROVIDER_AT] == b'c' && text.bytes().all(|byte| b"0123456789.".contains(&byte))
    };
    let locales = [(order, third.filter(is_version)), (letters, None)].into_iter();
    let collation = |(locale, version): (Option<String>, Option<String>)| {
        let provider = "c".into();
        let version = version.unwrap_or_default();
        Some(Collation { provider, locale: locale?, version, sorted: Vec::new() })
    };
    locales.filter_map(collation).collect()
}
