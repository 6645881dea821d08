//! The C library's locale that clusters need, and whether this machine has it (hazard H-P44).
//!
//! Up to PostgreSQL 18, text search and `pg_trgm` ask the C library what a letter is, whatever a
//! database's locale provider. Before 17, so do `ILIKE`, `lower` and regular expressions. With
//! `LC_CTYPE=C` only ASCII has letters.

use std::path::Path;
use std::process::{Command, Stdio};

use types::Major;
use wire::frame::WireError;

use crate::configuration::access::{self, Socket};

/// Knows all letters of Unicode, and belongs to no language. glibc has it built in from 2.35, and
/// most distributions had it before.
const UNICODE_LOCALE: &str = "C.UTF-8";

/// `initdb`'s options for the locale of a new cluster, with the PostgreSQL `major` in
/// `postgres_dir`.
pub fn initdb_locale_options(postgres_dir: &Path, major: Major) -> Vec<String> {
    let has_unicode = has_locale(postgres_dir, UNICODE_LOCALE);
    if !has_unicode && needs_c_library(major) {
        tracing::warn!(
            "this machine lacks the locale {UNICODE_LOCALE}: text search in the new cluster knows \
             only the letters of ASCII"
        );
    }
    options(major, has_unicode)
}

/// `initdb`'s option for data checksums, if its default differs.
pub fn checksum_option(major: Major, has_checksums: bool) -> Option<String> {
    if has_checksums {
        return Some("--data-checksums".into());
    }
    (major >= Major::V18).then(|| "--no-data-checksums".into())
}

/// `initdb`'s options for a further project, which may have a `locale` of its own.
pub fn initdb_options(
    postgres_dir: &Path,
    major: Major,
    locale: Option<&str>,
    has_checksums: bool,
) -> Vec<String> {
    let mut options = match locale {
        Some(locale) => vec!["--encoding=UTF8".into(), format!("--locale={locale}")],
        None => initdb_locale_options(postgres_dir, major),
    };
    options.extend(checksum_option(major, has_checksums));
    options.push(format!("--username={}", access::OWN_ROLE));
    options
}

fn needs_c_library(major: Major) -> bool {
    major < Major::V19
}

/// Text always sorts by code point. That order does not depend on the C library, so indexes stay
/// right on every machine (hazard H-P20f).
fn options(major: Major, has_unicode: bool) -> Vec<String> {
    let mut options = vec!["--encoding=UTF8".to_owned(), "--locale=C".to_owned()];
    if has_unicode && needs_c_library(major) {
        options.push(format!("--lc-ctype={UNICODE_LOCALE}"));
    }
    if major >= Major::V17 {
        options
            .extend(["--locale-provider=builtin", "--builtin-locale=C.UTF-8"].map(str::to_owned));
    }
    options
}

/// Whether the Postgres in `postgres_dir` finds the locale `name`. Postgres itself is asked, since
/// it may use a different C library than Varve.
fn has_locale(postgres_dir: &Path, name: &str) -> bool {
    // `-C` prints a setting and ends. It needs no data directory, and root may run it.
    let mut command = Command::new(postgres_dir.join("bin/postgres"));
    command
        .args(["-C", "lc_time", "-D", "/", "-c", "config_file=/dev/null", "-c"])
        .arg(format!("lc_time={name}"));
    command.env_clear().current_dir("/").stdin(Stdio::null());
    command.output().is_ok_and(|output| output.status.success())
}

/// Postgres's message if it refuses sessions because this machine lacks the cluster's locale. That
/// happens when the cluster was created on another machine.
pub async fn missing_locale(postgres_dir: &Path, socket: &Socket, role: &str) -> Option<String> {
    let dir = postgres_dir.to_owned();
    if !needs_c_library(socket.major)
        || wire::task::spawn_blocking(move || has_locale(&dir, UNICODE_LOCALE)).await.ok()?
    {
        return None;
    }

    match access::connect_for_sql(socket, role, "").await {
        // This error has no SQLSTATE of its own.
        Err(WireError::Server { message, .. }) if message.contains("locale") => Some(message),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use types::PgTimelineId;

    use super::*;
    use crate::testing::{Stock, major, postgres_dir};

    #[test]
    fn postgres_tells_which_locales_the_machine_has() {
        assert!(
            has_locale(&postgres_dir(), "C") && !has_locale(&postgres_dir(), "xx_NOWHERE.UTF-8")
        );
    }

    /// H-P20f, H-P44
    #[test]
    fn the_c_library_decides_on_letters_only_where_it_must_and_never_on_order() {
        let asks_for_ctype = |major, has_unicode| {
            options(major, has_unicode).contains(&"--lc-ctype=C.UTF-8".to_owned())
        };
        assert_eq!(
            Major::ALL.map(|major| asks_for_ctype(major, true)),
            [true, true, true, true, false]
        );
        assert_eq!(Major::ALL.map(|major| asks_for_ctype(major, false)), [false; 5]);
        assert!(
            Major::ALL
                .into_iter()
                .all(|major| options(major, true).contains(&"--locale=C".to_owned()))
        );
    }

    /// H-P44. A directory without Postgres stands in for a machine without locales.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_cluster_whose_locale_the_machine_lacks_is_noticed() {
        let stock = Stock::prepare(PgTimelineId(1)).await;
        let mut launch = stock.launch("");
        let mut postmaster = None;
        launch.start(&mut postmaster).await.unwrap();
        let is_missing = async || {
            missing_locale(Path::new("/nonexistent"), &launch.socket(), "postgres").await.is_some()
        };
        assert!(!is_missing().await, "a cluster with the locale C needs none");

        stock
            .connect("postgres")
            .await
            .query("UPDATE pg_database SET datctype = 'xx_NOWHERE.UTF-8'")
            .await
            .unwrap();
        assert_eq!(is_missing().await, needs_c_library(major()));
    }
}
