//! The small files of a data directory: into the store when a cluster is imported, and out of it
//! for a compute that starts.

use bytes::Bytes;
use pgformat::control::{ControlError, ControlFile, DbState};
use pgformat::layout::tablespace_directory;
use pgformat::{Cursor, Layout, relmap};
use types::{FileTag, Key, Lsn, Major, Oid, Value, Xid};

use crate::epilogue::KEPT_FILES;
use crate::keys;
use crate::sequences::{SEQUENCES_PATH, Sequences};
use crate::state::ClusterState;
use crate::uncommitted_files::UNCOMMITTED_PATH;
use crate::view::ViewError;

/// First bytes of `pg_logical/replorigin_checkpoint` (`REPLICATION_STATE_MAGIC`).
const ORIGINS_MAGIC: u32 = 0x1257_DADE;
const ORIGINS_PATH: &str = "pg_logical/replorigin_checkpoint";

/// Why a data directory cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The control file is refused.
    #[error("global/pg_control: {0}")]
    Control(#[from] ControlError),
    /// The cluster runs, or crashed.
    #[error("the cluster was not shut down cleanly: start and stop it once, then import")]
    NotShutDown,
    /// A file that is not what its name says.
    #[error("{path}: {reason}")]
    File {
        /// Below PGDATA.
        path: String,
        /// What is wrong.
        reason: &'static str,
    },
}

/// Why no snapshot can be made.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct SnapshotError(#[from] ViewError);

/// The versions that a small file of a cleanly stopped data directory of `major` makes. `path` is
/// below PGDATA; files of relations and SLRUs are imported elsewhere. A tablespace is the symbolic
/// link `pg_tblspc/OID` with its target as `content`. Most other files are not kept: they make no
/// versions.
pub fn import(major: Major, path: &str, content: &[u8]) -> Result<Vec<(Key, Value)>, ImportError> {
    let refused = |reason| ImportError::File { path: path.into(), reason };
    let one = |key: Key, content: &[u8]| Ok(vec![(key, Value::Whole(keys::present(content)))]);
    let parts: Vec<&str> = path.split('/').collect();
    match (parts.as_slice(), directory(&parts, major)) {
        (["global", "pg_control"], _) => {
            let control = ControlFile::decode(content)?;
            if control.state != DbState::ShutDown {
                return Err(ImportError::NotShutDown);
            }

            // The rest is zeros.
            let len = (Layout::of(control.major).control_crc_at + 4).next_multiple_of(8);
            let mut versions = one(keys::CONTROL_FILE, &control.encode()[..len])?;
            versions.extend(
                ClusterState::imported(control)
                    .encode()
                    .map(|(key, value)| (key, Value::Whole(value))),
            );
            Ok(versions)
        }
        ([.., "PG_VERSION"], _) if content != version_file(major) => {
            Err(refused("it names another major than the control file"))
        }
        ([_, .., "PG_VERSION"], Some((spc, db))) => one(keys::database(spc, db), &[]),
        ([.., "pg_filenode.map"], Some((spc, db))) => {
            relmap::decode(content).map_err(|_| refused("the relation map is damaged"))?;
            one(keys::relation_map(spc, db), content)
        }
        (["pg_tblspc", oid], _) => one(
            keys::tablespace(oid.parse().map_err(|_| refused("no tablespace has such a name"))?),
            content,
        ),
        (["pg_twophase", name], _) => {
            let (epoch, xid) = prepared_transaction(name, major)
                .ok_or_else(|| refused("no prepared transaction has such a name"))?;
            one(keys::prepared(epoch, xid), content)
        }
        _ if path == ORIGINS_PATH => {
            let origins = decode_origins(content).ok_or_else(|| refused("the file is damaged"))?;
            Ok(origins
                .into_iter()
                .map(|(id, lsn)| {
                    (keys::origin(id), Value::Whole(keys::present(&lsn.0.to_le_bytes())))
                })
                .collect())
        }
        _ => match KEPT_FILES.iter().position(|kept| *kept == path) {
            Some(index) => one(keys::kept_file(index as u32), content),
            None => Ok(Vec::new()),
        },
    }
}

/// When the imported cluster had been stopped, in microseconds since 1970, given the value of
/// [`crate::CONTROL_FILE`].
pub fn imported_at(value: &Bytes) -> Option<i64> {
    let control = ControlFile::decode(&keys::content(value)?).ok()?;
    control.check_point.time.checked_mul(1_000_000)
}

/// The content of every `PG_VERSION`.
fn version_file(major: Major) -> Bytes {
    format!("{major}\n").into()
}

/// Tablespace and database of a file in a database's directory.
fn directory(parts: &[&str], major: Major) -> Option<(Oid, Oid)> {
    match parts {
        ["global", _] => Some((FileTag::GLOBAL_TABLESPACE, 0)),
        ["base", db, _] => Some((FileTag::DEFAULT_TABLESPACE, db.parse().ok()?)),
        ["pg_tblspc", spc, version, db, _] if *version == tablespace_directory(major) => {
            Some((spc.parse().ok()?, db.parse().ok()?))
        }
        _ => None,
    }
}

/// Epoch and id of a prepared transaction, from the name of its state file.
fn prepared_transaction(name: &str, major: Major) -> Option<(u32, Xid)> {
    let digits = if Layout::of(major).prepared_names_have_epoch { 16 } else { 8 };
    if name.len() != digits {
        return None;
    }

    let number = u64::from_str_radix(name, 16).ok()?;
    Some(((number >> 32) as u32, number as u32))
}

/// `magic u32 | per origin: id u16, pad, LSN u64 | CRC-32C u32`
fn decode_origins(content: &[u8]) -> Option<Vec<(u16, Lsn)>> {
    let (body, checksum) = content.split_last_chunk::<4>()?;
    let mut fields = Cursor::new(body);
    if fields.u32() != Ok(ORIGINS_MAGIC) || crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
        return None;
    }

    let mut origins = Vec::new();
    while !fields.rest().is_empty() {
        let id = fields.u16().ok()?;
        fields.take(6).ok()?;
        origins.push((id, Lsn(fields.u64().ok()?)));
    }
    Some(origins)
}

fn encode_origins<'a>(origins: impl Iterator<Item = (&'a u16, &'a Lsn)>) -> Bytes {
    let mut out = ORIGINS_MAGIC.to_le_bytes().to_vec();
    for (id, lsn) in origins {
        out.extend_from_slice(&u64::from(*id).to_le_bytes());
        out.extend_from_slice(&lsn.0.to_le_bytes());
    }

    let checksum = crc32c::crc32c(&out);
    out.extend_from_slice(&checksum.to_le_bytes());
    out.into()
}

/// What a compute needs besides files of pages: `pg_control` (see [`ClusterState::control_file`]),
/// and small files by their path below PGDATA. `pg_tblspc/OID` stands for a tablespace and holds
/// its location. `entries` are the newest values of all keys of the kind `Meta`.
pub fn small_files(
    entries: &[(Key, Bytes)],
) -> Result<(Bytes, Vec<(String, Bytes)>), SnapshotError> {
    let state = ClusterState::read(entries)?;
    let control = state.control_file();
    let version = version_file(control.major);
    let mut files = vec![("PG_VERSION".into(), version.clone())];

    if !state.origins().is_empty() {
        files.push((ORIGINS_PATH.into(), encode_origins(state.origins().iter())));
    }
    if let Some(content) = Sequences::read(entries).file() {
        files.push((SEQUENCES_PATH.into(), content));
    }
    if let Some(content) = state.uncommitted_files.file(
        entries,
        state.last_commit(),
        state.oldest_xid()..state.next_xid(),
    ) {
        files.push((UNCOMMITTED_PATH.into(), content));
    }

    let directory = |spc: Oid, db: Oid| match spc {
        FileTag::GLOBAL_TABLESPACE => "global".into(),
        FileTag::DEFAULT_TABLESPACE => format!("base/{db}"),
        _ => format!("pg_tblspc/{spc}/{}/{db}", tablespace_directory(control.major)),
    };
    for (key, value) in entries {
        let Some(content) = keys::content(value) else { continue };
        let file = match key.spc {
            keys::DATABASE => {
                (format!("{}/PG_VERSION", directory(key.db, key.rel)), version.clone())
            }
            keys::RELATION_MAP => {
                (format!("{}/pg_filenode.map", directory(key.db, key.rel)), content)
            }
            keys::TABLESPACE => (format!("pg_tblspc/{}", key.db), content),
            keys::PREPARED if !Layout::of(control.major).prepared_names_have_epoch => {
                (format!("pg_twophase/{:08X}", key.rel), content)
            }
            keys::PREPARED => (format!("pg_twophase/{:08X}{:08X}", key.db, key.rel), content),
            keys::KEPT_FILE => match KEPT_FILES.get(key.db as usize) {
                Some(path) => ((*path).into(), content),
                None => continue,
            },
            _ => continue,
        };
        files.push(file);
    }

    Ok((Bytes::copy_from_slice(&control.encode()[..]), files))
}
