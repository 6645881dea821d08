//! A compressed base backup is imported as it is, and only if it is whole.

use std::fs;

use harness::source::{ROWS, Source};
use harness::{Cluster, as_postgres, postgres_user};
use sha2::{Digest as _, Sha256};

#[test]
fn a_compressed_backup_is_checked_against_its_manifest_and_resumed() {
    let source = Source::new("summarize_wal = on");
    let far = source.path("far");
    fs::create_dir(&far).unwrap();
    std::os::unix::fs::chown(&far, postgres_user(), None).unwrap();
    source.sql(&format!("CREATE TABLESPACE far LOCATION '{far}'"));
    source.sql("ALTER TABLE t SET TABLESPACE far");
    source.sql("DROP DATABASE postgres");
    let back_up = |name: &str, options: &[&str]| {
        let backup = source.path(name);
        let usual = ["-d", &source.admin(), "-D", &backup, "-Ft", "-cfast", "-N"];
        as_postgres("pg_basebackup", &[&usual, options].concat());
        backup
    };
    let backup = back_up("gzip", &["-Z1", "--manifest-checksums=SHA224"]);
    let cluster = Cluster::start(&[]);
    let import = ["import", &backup, "--project", "gzip"];
    let assert_refused = |name: &str, spoil: fn(&mut Vec<u8>), words: &str| {
        let path = format!("{backup}/{name}");
        let mut bytes = fs::read(&path).unwrap();
        fs::rename(&path, source.path("sound")).unwrap();
        spoil(&mut bytes);
        fs::write(&path, bytes).unwrap();
        let (_, refusal) = cluster.refused(&import);
        assert!(refusal.contains(words), "{refusal}");
        fs::rename(source.path("sound"), path).unwrap();
    };

    let manifest = "backup_manifest";
    assert_refused("base.tar.gz", |bytes| bytes.truncate(100_000), "base.tar.gz is cut off");
    assert_refused(manifest, |bytes| bytes.insert(1, b' '), "its own checksum");
    assert_refused(manifest, |bytes| spoil(bytes, "\"Size\": ", "1"), "base/1/1259 has");
    assert_refused(manifest, |bytes| spoil(bytes, "sum\": \"", "00"), "1259 does not match");
    cluster.varve(&import);
    assert_eq!(cluster.sql("gzip:main", ROWS), "1");

    // Without streaming, the WAL lies at the end of the base archive.
    for (name, options) in [("lz4", ["-Zlz4", "-Xstream"]), ("zstd", ["-Zserver-zstd", "-Xfetch"])]
    {
        let base = format!("{}/base.tar.{}", back_up(name, &options), &name[..3]);
        cluster.varve(&["import", &base, "--project", name]);
        assert_eq!(cluster.sql(&format!("{name}:main"), ROWS), "1");
    }

    let changes = back_up("changes", &["-Zlz4", "--incremental", &format!("{backup}/{manifest}")]);
    let (_, refusal) = cluster.refused(&["import", &changes, "--project", "changes"]);
    assert!(refusal.contains("pg_combinebackup"), "{refusal}");
}

/// Puts `digits` after `mark` in the entry of one file, and gives the manifest the checksum that
/// fits it then.
fn spoil(manifest: &mut Vec<u8>, mark: &str, digits: &str) {
    let text = String::from_utf8_lossy(manifest).into_owned();
    let (lines, _) = text.split_once("\"Manifest-Checksum\"").expect("a last line");
    let entry = lines.lines().find(|line| line.contains("\"base/1/1259\"")).expect("pg_class");
    let lines = lines.replace(entry, &entry.replace(mark, &format!("{mark}{digits}")));
    let own = hex::encode(Sha256::digest(&lines));
    *manifest = format!("{lines}\"Manifest-Checksum\": \"{own}\"}}\n").into();
}
