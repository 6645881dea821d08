//! What `cluster.toml` and `node.toml` have in common: keys for the roles, and a *good copy* that
//! counts while the file has a mistake (hazard H-N66).
//!
//! # Crash story
//! A good copy is replaced by a rename, so it always has the whole of some version that was
//! checked.

use std::path::Path;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, DeValue, ValueDeserializer};
use wire::text_file::{self, Toml};

use crate::directory::private_files::{sync_dir, write_private};

/// The value that `toml` describes, if the roles would take their keys in it too.
pub fn parse<T: DeserializeOwned>(toml: &Toml) -> anyhow::Result<T> {
    let value = toml.parse()?;
    check::<compute_ctl::Hydrate>(toml, &["hydrate"])?;
    check::<compute_ctl::Config>(toml, &["configuration", "compute"])?;
    check::<pageserver::Config>(toml, &["configuration", "pageserver"])?;
    check::<safekeeper::Config>(toml, &["configuration", "safekeeper"])?;
    Ok(value)
}

/// Fails unless the value at `path` can be a `T`, or a part of one.
fn check<T: DeserializeOwned>(toml: &Toml, path: &[&str]) -> anyhow::Result<()> {
    let Some(part) = find(toml, path) else { return Ok(()) };
    let whole = part.span();

    match T::deserialize(ValueDeserializer::from(part)) {
        Ok(_) => Ok(()),
        // Varve adds the other keys. Serde reports them missing only after it has accepted all that
        // are present.
        Err(error)
            if error.message().starts_with("missing field") && error.span() == Some(whole) =>
        {
            Ok(())
        }
        Err(error) => Err(toml.explain(&error).into()),
    }
}

fn find<'a>(toml: &'a Toml, path: &[&str]) -> Option<Spanned<DeValue<'a>>> {
    let root = DeTable::parse(&toml.text).ok()?;
    let root = Spanned::new(root.span(), DeValue::Table(root.into_inner()));
    path.iter().try_fold(&root, |table, key| table.get_ref().get(*key)).cloned()
}

/// A mistake in the value of the top-level `key`.
pub fn mistake_at(toml: &Toml, key: &str, reason: &str) -> anyhow::Error {
    toml.mistake(find(toml, &[key]).map(|value| value.span().start), reason).into()
}

/// Makes `text` the content of `file`, durably. Nothing is written if it is that already.
pub fn update(file: &Path, text: &str) -> anyhow::Result<()> {
    // Processes start at the same time, and their starts would share one temporary file.
    static WRITING: Mutex<()> = Mutex::new(());
    let _writing = WRITING.lock();

    if text_file::read(file).is_ok_and(|old| old == text) {
        return Ok(());
    }
    write_private(file, text)?;
    file.parent().map_or(Ok(()), sync_dir)
}
