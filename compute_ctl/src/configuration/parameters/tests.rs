use std::collections::BTreeSet;

use types::PgTimelineId;

use super::*;
use crate::testing::{Stock, major};

/// Categories of `pg_settings` that cannot hold a setting for [`PARAMETERS`].
const HARMLESS_CATEGORIES: [&str; 4] = [
    "Preset Options",
    "Query Tuning",
    "Reporting and Logging",
    "Connections and Authentication / SSL",
];

/// The settings of other categories that were classified as left to the user.
fn users_alone() -> BTreeSet<&'static str> {
    let lines = include_str!("users_alone.txt").lines().filter(|line| !line.starts_with('#'));
    lines.flat_map(str::split_whitespace).collect()
}

/// H-P40
#[tokio::test(flavor = "multi_thread")]
async fn every_setting_of_this_postgres_is_classified() {
    let stock = Stock::prepare(PgTimelineId(1)).await;
    let mut postmaster = None;
    stock.launch("").start(&mut postmaster).await.unwrap();

    let sql = "SELECT lower(name), category, context, coalesce(boot_val, '') FROM pg_settings";
    let rows = stock.connect("postgres").await.query(sql).await.unwrap();
    let rows: Vec<[String; 4]> = rows
        .into_iter()
        .map(|row| row.into_iter().flatten().collect::<Vec<_>>().try_into().unwrap())
        .collect();

    let users_alone = users_alone();
    let mut unclassified = Vec::new();
    for [name, category, context, boot_value] in &rows {
        match handling(name, major()) {
            Some(Room { default, .. }) => {
                assert_eq!(default.to_string(), *boot_value, "the default of {name}")
            }
            Some(OwnSessions(_)) => {
                assert!(context == "user" || context == "superuser", "a session cannot set {name}")
            }
            Some(_) => {}
            None if HARMLESS_CATEGORIES.iter().any(|harmless| category.starts_with(harmless)) => {}
            None if users_alone.contains(name.as_str()) => {}
            None => unclassified.push(name),
        }
    }

    assert!(
        unclassified.is_empty(),
        "add each of these to PARAMETERS or to users_alone.txt: {unclassified:?}"
    );

    for parameter in of(major()) {
        assert!(
            rows.iter().any(|[name, ..]| name == parameter.name),
            "PostgreSQL {} has no {}",
            major(),
            parameter.name
        );
    }
}

#[test]
fn no_setting_is_classified_twice() {
    for major in Major::ALL {
        let mut seen = users_alone();
        for parameter in of(major) {
            assert!(seen.insert(parameter.name), "{} in {major}", parameter.name);
        }
    }
}

/// H-P42
#[test]
fn a_stop_waits_for_the_proposer_whatever_the_user_has_set() {
    assert!(session_options(V19, true).contains("-c wal_sender_shutdown_timeout=-1"));
    assert!(
        !session_options(V18, true).contains("wal_sender_shutdown_timeout"),
        "18 would refuse the connection"
    );
}

#[test]
fn numbers_are_read_as_postgres_reads_them() {
    for (text, number) in [
        ("20.0", 20),
        (" 20 ", 20),
        ("0x14", 20),
        ("024", 20),
        ("2e1", 20),
        ("2.5", 2),
        ("0", 0),
        ("3.5", 4),
    ] {
        assert_eq!(parse_count(text), Some(number), "{text}");
    }
    for text in ["", "x", "-1", "20kB", "NaN", "inf", "1e10"] {
        assert_eq!(parse_count(text), None, "{text}");
    }
}
