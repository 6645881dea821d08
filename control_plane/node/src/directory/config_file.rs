//! What `cluster.toml` and `node.toml` have in common: keys for the roles, and a *good copy* that
//! counts while the file has a mistake (hazard H-N66).
//!
//! # Crash story
//! A good copy is replaced by a rename, so it always has the whole of some version that was
//! checked.

use std::path::Path;

use parking_lot::Mutex;
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, DeValue, ValueDeserializer};
use wire::nodes::NodeKeys;
use wire::text_file::{self, Toml};

use crate::directory::private_files::{sync_dir, write_private};

/// Where the keys for every compute are.
const COMPUTE: [&str; 2] = ["configuration", "compute"];
/// Keys of the top level that people add by hand, and that no section has.
const ADDED_KEYS: [&str; 9] = [
    "cache_mib",
    "further_postgres_dirs",
    "load_balancers",
    "max_endpoints",
    "monitoring_address",
    "peer_cache",
    "public_host",
    "tls_cert_file",
    "tls_key_file",
];

/// The value that `toml` describes, if the roles would take their keys in it too.
pub fn parse<T: DeserializeOwned>(toml: &Toml) -> anyhow::Result<T> {
    let root = &root_of(toml);
    check_place_of_keys(toml, root)?;
    for name in ["cache_mib", "max_endpoints"] {
        check_positive(toml, root, &[name], "is too little: give at least 1, or remove the line")?;
    }
    check_monitoring_address(toml, root)?;
    let value = match toml::from_str(&toml.text) {
        Ok(value) => value,
        // A key that seems to be missing may be misspelt, and that mistake has a line.
        Err(mistake) if mistake.message().starts_with("missing field") => {
            return Err(check_pageserver_keys(toml)
                .err()
                .unwrap_or_else(|| toml.explain(&mistake).into()));
        }
        Err(mistake) => return Err(toml.explain(&mistake).into()),
    };

    check::<compute_ctl::Hydrate>(toml, root, &["hydrate"])?;
    check::<compute_ctl::Config>(toml, root, &COMPUTE)?;
    check::<pageserver::Config>(toml, root, &["configuration", "pageserver"])?;
    check::<safekeeper::Config>(toml, root, &["configuration", "safekeeper"])?;
    // People may take a retention period of zero for "no limit", and it would delete all history.
    let history = ["configuration", "pageserver", "history_seconds"];
    check_positive(toml, root, &history, "would keep no history: give at least 1")?;
    Ok(value)
}

/// Fails if the section `[pageserver]` has a key that is ignored.
pub fn check_pageserver_keys(toml: &Toml) -> anyhow::Result<()> {
    check::<NodeKeys>(toml, &root_of(toml), &["pageserver"])
}

/// A line that is appended to a file belongs to its last section.
fn check_place_of_keys(toml: &Toml, root: &Root) -> anyhow::Result<()> {
    fn misplaced<'a>(table: &'a DeTable, is_section: bool) -> Option<(usize, &'a str)> {
        table.iter().find_map(|(key, value)| match (value.get_ref(), &**key.get_ref()) {
            (DeValue::Table(section), _) => misplaced(section, true),
            (_, name) if is_section && ADDED_KEYS.contains(&name) => Some((key.span().start, name)),
            _ => None,
        })
    }

    let Some(DeValue::Table(root)) = root.as_ref().map(Spanned::get_ref) else { return Ok(()) };
    let Some((offset, name)) = misplaced(root, false) else { return Ok(()) };
    Err(toml.mistake(Some(offset), format!("{name} belongs above the first [section]")).into())
}

fn check_monitoring_address(toml: &Toml, root: &Root) -> anyhow::Result<()> {
    let Some(value) = find(root, &["monitoring_address"]) else { return Ok(()) };
    let offset = value.span().start;
    if std::net::SocketAddr::deserialize(ValueDeserializer::from(value)).is_err() {
        let reason = "monitoring_address is an IP address with a port, such as '127.0.0.1:7429'";
        return Err(toml.mistake(Some(offset), reason).into());
    }
    Ok(())
}

/// Fails with this `reason` if the value at `path` is zero.
fn check_positive(toml: &Toml, root: &Root, path: &[&str], reason: &str) -> anyhow::Result<()> {
    let (Some(value), Some(name)) = (find(root, path), path.last()) else { return Ok(()) };
    let offset = value.span().start;
    let mistake = match u64::deserialize(ValueDeserializer::from(value)) {
        Ok(1..) => return Ok(()),
        Ok(0) => format!("{name} = 0 {reason}"),
        Err(_) => format!("{name} takes a positive whole number, without quotes or a unit"),
    };
    Err(toml.mistake(Some(offset), mistake).into())
}

/// Fails unless the value at `path` can be a `T`, or a part of one.
fn check<T: DeserializeOwned>(toml: &Toml, root: &Root, path: &[&str]) -> anyhow::Result<()> {
    let Some(part) = find(root, path) else { return Ok(()) };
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
        Err(error) if path == COMPUTE => Err(explain_for_compute(toml, &error).into()),
        Err(error) => Err(toml.explain(&error).into()),
    }
}

/// An unknown key of the compute that resembles none of Varve's is most likely one of Postgres's.
fn explain_for_compute(toml: &Toml, error: &toml::de::Error) -> std::io::Error {
    let explained = toml.explain(error);
    let Some((unknown, expected)) = error.message().split_once(", expected one of ") else {
        return explained;
    };
    if !expected.contains("`settings`") || wire::text_file::misspelt(error.message()).is_some() {
        return explained;
    }

    let advice = "Settings of Postgres belong under [configuration.compute.settings]";
    let reason = format!("{:.200}. {advice}", unknown.escape_debug().to_string());
    toml.mistake(error.span().map(|span| span.start), reason)
}

/// A whole file with the places of its values; `None` if it is not TOML.
type Root<'a> = Option<Spanned<DeValue<'a>>>;

fn root_of(toml: &Toml) -> Root<'_> {
    let root = DeTable::parse(&toml.text).ok()?;
    Some(Spanned::new(root.span(), DeValue::Table(root.into_inner())))
}

fn find<'a>(root: &Root<'a>, path: &[&str]) -> Option<Spanned<DeValue<'a>>> {
    path.iter().try_fold(root.as_ref()?, |table, key| table.get_ref().get(*key)).cloned()
}

/// A mistake in the value of the top-level `key`.
pub fn mistake_at(toml: &Toml, key: &str, reason: &str) -> anyhow::Error {
    toml.mistake(find(&root_of(toml), &[key]).map(|value| value.span().start), reason).into()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, serde::Deserialize)]
    struct File {
        #[serde(rename = "pageserver")]
        _pageserver: Option<wire::nodes::Node>,
    }

    #[test]
    fn a_mistake_has_its_line_and_the_next_step() {
        for (text, said) in [
            ("[pageserver]\nlisten_htp = 'a'", "Did you mean `listen_http`?"),
            ("[configuration.pageserver]\nhistory_seconds = 0", "give at least 1"),
            ("[configuration.compute]\nshared_buffers = '1GB'", "[configuration.compute.settings]"),
            ("[configuration.compute.settings]\ncache_mib = 64", "above the first [section]"),
            ("[configuration.compute]\npublic_host = 'db'", "above the first [section]"),
            ("\ncache_mib = '1GB'", "without quotes or a unit"),
            ("\nmonitoring_address = 'localhost:7429'", "such as '127.0.0.1:7429'"),
            ("[configuration.compute]\nhydrat = 'lazy'", "Did you mean `hydrate`?"),
        ] {
            let toml = Toml { file: "f".into(), text: text.into(), added_lines: 0 };
            let message = parse::<File>(&toml).unwrap_err().to_string();
            assert!(message.starts_with("f, line 2: ") && message.ends_with(said), "{message}");
        }
    }
}
