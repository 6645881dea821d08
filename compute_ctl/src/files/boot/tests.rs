use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::*;
use crate::files::data_directory::DataDirectory;

/// Starts a stock Postgres on its own data directory, but from nothing that only a shutdown leaves:
/// the checkpoint is ours.
#[test]
fn the_plan_of_a_start() {
    let mut snapshot = crate::testing::snapshot_of_stock_initdb();
    snapshot.small_files.push(("pg_tblspc/16400".into(), Bytes::from_static(b"/mnt/fast")));
    let version = pgformat::layout::tablespace_directory(crate::testing::major());
    snapshot.small_files.push((format!("pg_tblspc/16401/{version}/5/PG_VERSION"), Bytes::new()));

    let boot = Boot::plan(&snapshot, PgTimelineId(7), 1_700_000_000, false).unwrap();
    assert_eq!(
        boot.checkpoint.check_point.prev_timeline,
        PgTimelineId(1),
        "the branch says what it leaves"
    );

    let links = vec![("pg_wal".into(), PathBuf::from("/w"))];
    let directory =
        DataDirectory::from_snapshot(&snapshot, &boot.control, Path::new("/d"), links, vec![])
            .unwrap();
    assert!(
        directory.links.contains(&("pg_tblspc/16400".into(), "/d/varve_tblspc/16400".into())),
        "an empty tablespace has its directory"
    );
    for path in [
        &format!("varve_tblspc/16400/{version}"),
        &format!("varve_tblspc/16401/{version}/5"),
        "base/1",
        "base/5",
        "pg_logical/snapshots",
    ] {
        assert!(directory.directories.iter().any(|other| other == path), "{path}");
    }
    assert_eq!(boot.subscriptions, Subscriptions::None);

    let ancestors = [Ancestor { pg_timeline_id: PgTimelineId(1), lsn: snapshot.lsn }];
    let files = boot.wal_files(&ancestors);
    assert_eq!(
        files["00000007.history"].len as usize,
        files["00000007.history"].pieces[0].bytes.len()
    );
    assert!(files.keys().any(|name| name.starts_with("0000000700000000")));
}

/// H-P48: with rollbacks, the checkpoint from which Postgres starts no longer names the parent's
/// timeline.
#[test]
fn a_branch_made_during_a_load_knows_its_first_start() {
    let mut snapshot = crate::testing::snapshot_of_stock_initdb();
    snapshot
        .small_files
        .push(("varve/uncommitted".into(), Bytes::from_static(b"700 1663 5 16384\n")));

    let plan =
        |snapshot: &Snapshot| Boot::plan(snapshot, PgTimelineId(7), 1_700_000_000, false).unwrap();
    let first = plan(&snapshot);
    assert!(first.is_first);

    snapshot.control_file = Bytes::copy_from_slice(&first.control.encode()[..]);
    assert!(!plan(&snapshot).is_first);
}

/// H-P6c: if a start dies after its boot record and before it has disabled the inherited
/// subscriptions, the next start must not take them for the branch's own.
#[test]
fn inherited_subscriptions_are_disabled_until_that_is_committed() {
    let mut snapshot = crate::testing::snapshot_of_stock_initdb();
    let table = FileTag::new(1664, 0, PG_SUBSCRIPTION, Fork::Main);
    snapshot.files.retain(|(file, _)| *file != table);
    snapshot.files.push((table, 1));

    let plan = |snapshot: &Snapshot, timeline| {
        Boot::plan(snapshot, PgTimelineId(timeline), 1_700_000_000, false).unwrap()
    };
    assert_eq!(plan(&snapshot, 1).subscriptions, Subscriptions::Own);

    for _ in 0..2 {
        let boot = plan(&snapshot, 2);
        assert_eq!(boot.subscriptions, Subscriptions::Inherited);
        snapshot.control_file = Bytes::copy_from_slice(&boot.control.encode()[..]);
    }

    let mut control = ControlFile::decode(&snapshot.control_file).unwrap();
    control.check_point.time = 1_700_000_001;
    snapshot.control_file = Bytes::copy_from_slice(&control.encode()[..]);
    assert_eq!(plan(&snapshot, 2).subscriptions, Subscriptions::Own);

    let boot = Boot::plan(&snapshot, PgTimelineId(2), 1_700_000_000, true).unwrap();
    assert_eq!(
        (boot.subscriptions, boot.control.check_point.time),
        (Subscriptions::Inherited, STILL_INHERITED)
    );
}

/// A Postgres that was never started boots from our checkpoint alone, with nothing before it in its
/// WAL.
#[tokio::test(flavor = "multi_thread")]
async fn stock_postgres_starts_from_the_boot_record() {
    let stock = crate::testing::Stock::prepare(PgTimelineId(7)).await;
    let mut postmaster = None;
    assert_eq!(
        stock.launch("").start(&mut postmaster).await.unwrap().role.as_deref(),
        Some("postgres")
    );

    let mut client = stock.connect("postgres").await;
    let ask = async |client: &mut wire::client::Client, sql: &str| {
        client.query(sql).await.unwrap()[0][0].clone().unwrap()
    };
    assert_eq!(ask(&mut client, "SELECT timeline_id FROM pg_control_checkpoint()").await, "7");
    assert_eq!(
        ask(
            &mut client,
            "SELECT count(*) FROM pg_settings WHERE source = 'command line' AND name = 'fsync' \
             AND setting = 'off'"
        )
        .await,
        "1"
    );

    client.query("CREATE TABLE t AS SELECT generate_series(1, 1000) AS a").await.unwrap();
    assert_eq!(ask(&mut client, "SELECT sum(a) FROM t").await, "500500");

    drop(client);
    let postmaster = postmaster.unwrap();
    postmaster.stop();
    assert!(postmaster.exited().await.success());
}
