//! Safekeepers with their archive: WAL that leaves the disk, is damaged there or expires, and
//! timelines that sleep.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use archive::Archive;

use super::*;

const SIZE: u32 = 1 << 24;

impl Cluster {
    async fn archive(&self) -> Archive {
        Archive::new(
            bucket::open(self.nodes[0].config.object_store.as_ref().unwrap()).await.unwrap(),
            TENANT,
        )
    }

    /// The objects in one folder of the timeline's archive.
    fn objects(&self, folder: &str) -> Vec<PathBuf> {
        let folder = self.dir.path().join(format!("store/{TENANT}/wal/{TIMELINE}/{folder}"));
        folder.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path()).collect()
    }

    async fn verify(&self) -> Result<archive::Findings, archive::ArchiveError> {
        archive::verify(&self.archive().await, TIMELINE, START, SIZE, |_, _| ()).await
    }
}

impl Safekeeper {
    fn file(&self, name: &str) -> PathBuf {
        self.config.data_dir.join(format!("timelines/{TIMELINE}/{name}"))
    }

    fn segment(&self, number: u32) -> PathBuf {
        self.file(&format!("00000001000000000000000{number}"))
    }

    /// As the leader of term 1, commits what this member lacks of `wal`, which begins with the
    /// timeline.
    async fn commit(&self, wal: &[u8]) {
        let (mut proposer, _) = Proposer::connect(self, 1).await;
        let from = proposer.lead().await;
        let end = Lsn(START.0 + wal.len() as u64);
        proposer.append(from, &wal[from.bytes_since(START) as usize..], end).await;
    }

    async fn boundary(&self, lsn: Lsn) -> Value {
        self.get(&format!("timelines/{TIMELINE}/boundary?lsn={lsn}")).await.1
    }

    async fn selected(&self, ids: &[TimelineId]) -> usize {
        let asked = json!({ "timeline_ids": ids });
        let (_, states) = self.call(reqwest::Method::POST, "timeline_states", Some(&asked)).await;
        states.as_array().unwrap().len()
    }

    async fn sleeps(&self) -> bool {
        let token = self.issuer.issue("test", Scope::Admin, TENANT, None, 60);
        let metrics = reqwest::Client::new()
            .get(format!("http://{}/metrics", self.config.listen_http))
            .bearer_auth(token)
            .send()
            .await;
        metrics.unwrap().text().await.unwrap().contains("varve_safekeeper_awake_timelines 0")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn archived_wal_leaves_the_disk_and_can_still_be_read() {
    let mut cluster = Cluster::start(1).await;
    let (wal, end) = records(&[20 << 20, 20 << 20, 100]);
    let node = &mut cluster.nodes[0];

    node.commit(&wal).await;
    eventually(async || !node.segment(1).exists() && !node.segment(2).exists()).await;
    assert!(node.segment(3).exists(), "the segment that is being written stays");
    assert!(read_all(node, end).await == wal);

    // A start looks for the log's end without the segments that are gone.
    node.restart().await;
    assert_eq!(node.timeline().await["flush_lsn"], json!(end));
    assert!(read_all(node, end).await == wal);

    eventually(async || !cluster.objects("pieces").is_empty()).await;
    let found = cluster.verify().await.unwrap();
    assert_eq!((found.segments, found.records, found.end_lsn), (2, 3, end));
}

/// Hazard H-S16.
#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_archive_is_repaired_before_wal_leaves_the_disk() {
    let mut cluster = Cluster::start(1).await;
    cluster.nodes[0].config.wal_keep_bytes = 1 << 30;
    cluster.nodes[0].restart().await;
    let (wal, end) = records(&[12 << 20, 100]);
    cluster.nodes[0].commit(&wal).await;
    eventually(async || !cluster.objects("pieces").is_empty()).await;

    for object in [cluster.objects("segments"), cluster.objects("pieces")].concat() {
        let mut damaged = std::fs::read(&object).unwrap();
        *damaged.last_mut().unwrap() ^= 1;
        std::fs::write(object, damaged).unwrap();
    }
    assert!(cluster.verify().await.unwrap_err().to_string().contains("damaged"));

    cluster.nodes[0].config.idle_seconds = 0;
    cluster.nodes[0].restart().await;
    eventually(async || cluster.nodes[0].sleeps().await).await;
    assert_eq!(cluster.verify().await.unwrap().end_lsn, end);
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_wal_is_not_archived_and_readers_are_told() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    // The second record begins early in segment 2, and ends in segment 3.
    let keep_from = records(&[12 << 20]).1;
    let (wal, end) = records(&[12 << 20, 20 << 20]);
    cluster.archive().await.trim(TIMELINE, keep_from, SIZE).await.unwrap();
    node.commit(&wal).await;
    eventually(async || !node.segment(2).exists()).await;
    assert_eq!(cluster.objects("segments").len(), 1);

    assert_eq!(node.boundary(end).await, json!({ "lsn": end, "prev_record_lsn": keep_from }));
    for lsn in [Lsn(end.0 - 8), keep_from, Lsn(0x200_0000), Lsn(START.0 + 8)] {
        assert_eq!(node.boundary(lsn).await["code"], "lsn_expired", "{lsn}");
    }

    assert_eq!(
        node.boundary(START).await["prev_record_lsn"],
        json!(PREV),
        "a branch point needs no WAL"
    );
    assert_eq!(node.get(&format!("timelines/{TIMELINE}/archived")).await.1["term"], 1);

    let (mut reader, _writer) =
        node.client(Scope::Storage).await.copy_both("START_REPLICATION 0/1000000").await.unwrap();
    let error = reader.next().await.unwrap_err().to_string();
    assert!(error.contains("000000010000000000000001 has already been removed"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_quorum_is_recovered_from_a_trimmed_archive() {
    let mut cluster = Cluster::start(1).await;
    let keep_from = records(&[12 << 20]).1;
    let (wal, end) = records(&[12 << 20, 20 << 20]);
    cluster.nodes[0].commit(&wal).await;
    eventually(async || !cluster.objects("pieces").is_empty()).await;
    cluster.archive().await.trim(TIMELINE, keep_from, SIZE).await.unwrap();

    // Without its pieces, the archive holds no whole record.
    for has_pieces in [true, false] {
        cluster.nodes[0].stop().await;
        std::fs::remove_dir_all(&cluster.nodes[0].config.data_dir).unwrap();
        if !has_pieces {
            cluster.objects("pieces").iter().for_each(|piece| std::fs::remove_file(piece).unwrap());
        }
        cluster.nodes[0].restart().await;

        let applied = json!({ "lsn": end, "prev_record_lsn": keep_from, "term": 1 });
        let lost = json!({
            "timeline": new_timeline(Term(1), &cluster.members().await),
            "applied": applied,
        });
        let (_, state) = cluster.nodes[0]
            .call(reqwest::Method::PUT, &format!("timelines/{TIMELINE}/recovery"), Some(&lost))
            .await;
        assert_eq!(
            (&state["commit_lsn"], &state["last_log_term"]),
            (&json!(end), &json!(1)),
            "{state}"
        );
        assert_eq!(cluster.nodes[0].boundary(end).await["lsn"] == json!(end), has_pieces);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_that_lacks_archived_wal_leaves_the_recovery_to_another_member() {
    let mut cluster = Cluster::start(2).await;
    let (wal, end) = records(&[100, 100]);
    let (first, first_end) = records(&[100]);
    cluster.nodes[1].commit(&first).await;
    cluster.nodes[0].commit(&wal).await;
    // A member goes to sleep only when all its WAL is archived.
    cluster.nodes[0].config.idle_seconds = 0;
    cluster.nodes[0].restart().await;
    eventually(async || cluster.nodes[0].sleeps().await).await;
    assert_eq!(cluster.verify().await.unwrap().end_lsn, end);

    let recover = async |cluster: &Cluster, index: usize| {
        let mut lost = json!({
            "timeline": new_timeline(Term(1), &cluster.members().await),
            "applied": { "lsn": first_end, "prev_record_lsn": START, "term": 1 },
        });
        lost["timeline"]["configuration"]["generation"] = json!(2);
        let path = format!("timelines/{TIMELINE}/recovery");
        cluster.nodes[index].call(reqwest::Method::PUT, &path, Some(&lost)).await
    };
    let (status, refusal) = recover(&cluster, 1).await;
    assert_eq!((status, &refusal["code"]), (409, &json!("wal_behind")), "{refusal}");
    assert_eq!(recover(&cluster, 0).await.1["commit_lsn"], json!(end));

    // So does a member whose copy is damaged.
    cluster.nodes[0].stop().await;
    std::fs::write(cluster.nodes[0].file("control"), "damaged").unwrap();
    cluster.nodes[0].restart().await;
    assert_eq!(recover(&cluster, 0).await.0, 409);
}

/// Hazard H-S40.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lacks_expired_wal_skips_ahead() {
    let mut cluster = Cluster::start(2).await;
    let (wal, end) = records(&[100, 12 << 20, 100]);
    let (first, first_end) = records(&[100]);

    cluster.nodes[1].commit(&first).await;
    cluster.nodes[0].commit(&wal).await;
    cluster.archive().await.trim(TIMELINE, Lsn(0x200_0000), SIZE).await.unwrap();

    let [donor, node] = &mut cluster.nodes[..] else { panic!("two") };
    eventually(async || !donor.segment(1).exists()).await;
    node.restart().await;
    let [control, segment] =
        [node.file("control"), node.segment(1)].map(|file| std::fs::read(file).unwrap());

    let skip = async |node: &Safekeeper| {
        assert_eq!(Proposer::connect(node, 1).await.0.lead().await, first_end);
        eventually(async || node.timeline().await["commit_lsn"] == json!(end)).await;
    };
    skip(node).await;

    // What a crash leaves right before the control file is written, and right after.
    node.stop().await;
    std::fs::write(node.file("control"), control).unwrap();
    std::fs::write(node.segment(1), &segment).unwrap();
    node.restart().await;
    skip(node).await;

    node.stop().await;
    std::fs::write(node.segment(1), &segment).unwrap();
    node.restart().await;
    assert!(!node.segment(1).exists());
    assert_eq!(node.boundary(end).await["lsn"], json!(end));
    node.commit(&records(&[100, 12 << 20, 100, 100]).0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_timeline_sleeps_on_little_disk_and_goes_on() {
    let mut cluster = Cluster::start(1).await;
    let store = cluster.dir.path().join("store");
    let node = &mut cluster.nodes[0];
    let (wal, end) = records(&[4 << 20, 100]);

    node.commit(&wal).await;
    node.restart().await;
    assert!(!node.sleeps().await, "work is left");
    assert_eq!(node.selected(&[]).await, 1);

    node.config.idle_seconds = 0;
    node.restart().await;
    eventually(async || node.sleeps().await).await;
    assert!(node.segment(1).metadata().unwrap().blocks() * 512 <= 128 << 10);

    // Neither a start nor a commit needs the object store.
    node.stop().await;
    let away = store.with_extension("away");
    std::fs::rename(&store, &away).unwrap();
    std::fs::write(&store, "no folder").unwrap();
    node.restart().await;

    assert_eq!(node.get("timelines").await.1, json!([node.timeline().await]));
    assert_eq!(node.get("status").await.1["timelines"], 1);
    assert_eq!([node.selected(&[]).await, node.selected(&[TIMELINE]).await], [0, 1]);
    assert!(node.sleeps().await);
    assert_eq!(node.boundary(end).await["lsn"], json!(end));

    let (wal, end) = records(&[4 << 20, 100, 8 << 20]);
    node.commit(&wal).await;
    node.stop().await;
    std::fs::remove_file(&store).unwrap();
    std::fs::rename(&away, &store).unwrap();
    node.restart().await;

    assert!(read_all(node, end).await == wal);
    eventually(async || node.sleeps().await).await;
    assert_eq!(cluster.verify().await.unwrap().end_lsn, end);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sleeping_timeline_forgets_no_promise() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let before = std::fs::read(node.file("control")).unwrap();

    node.commit(&[]).await;
    eventually(async || node.sleeps().await).await;
    assert_eq!(Proposer::connect(node, 2).await.1.term, Term(1));
    assert_eq!(node.timeline().await["standing"], "InStep");

    eventually(async || node.sleeps().await).await;
    std::fs::write(node.file("control"), before).unwrap();
    assert_eq!(node.boundary(START).await["code"], "timeline_quarantined");
}

#[tokio::test(flavor = "multi_thread")]
async fn undecided_wal_is_asked_about_after_a_start_but_not_for_ever() {
    let mut cluster = Cluster::start(2).await;
    let (wal, end) = records(&[100]);
    let append = async |node: &Safekeeper| {
        let (mut proposer, _) = Proposer::connect(node, 1).await;
        proposer.lead().await;
        proposer.append(START, &wal, START).await;
    };

    append(&cluster.nodes[0]).await;
    eventually(async || cluster.nodes[0].sleeps().await).await;

    cluster.nodes[0].stop().await;
    append(&cluster.nodes[1]).await;
    cluster.nodes[0].restart().await;
    eventually(async || cluster.nodes[0].timeline().await["commit_lsn"] == json!(end)).await;
}

/// As for a deleted branch whose pages others still need.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_joins_a_timeline_whose_wal_has_all_expired() {
    let mut cluster = Cluster::start(2).await;
    let members = cluster.members().await;
    let path = format!("timelines/{TIMELINE}/membership");
    let (wal, end) = records(&[4 << 20, 100]);

    cluster.archive().await.trim(TIMELINE, Lsn::MAX, SIZE).await.unwrap();
    let [donor, node] = &mut cluster.nodes[..] else { panic!("two") };
    donor.commit(&wal).await;
    node.call(reqwest::Method::DELETE, &path, None).await;

    let alone = json!({ "configuration": { "generation": 2, "members": members[..1] }, "term": 1 });
    donor.call(reqwest::Method::PUT, &path, Some(&alone)).await;
    donor.config.idle_seconds = 0;
    donor.restart().await;
    eventually(async || donor.sleeps().await).await;

    let join =
        json!({ "configuration": { "generation": 3, "members": members }, "term": 1, "donor": 1 });
    let (_, state) = node.call(reqwest::Method::PUT, &path, Some(&join)).await;
    assert_eq!(state["commit_lsn"], json!(end), "{state}");
    assert_eq!(
        node.boundary(Lsn(START.0 + 8)).await["code"],
        "lsn_expired",
        "holes are not taken for WAL"
    );
    assert!(cluster.objects("pieces").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn pieces_stay_until_their_segment_was_read_back() {
    for has_pieces in [true, false] {
        let mut cluster = Cluster::start(1).await;
        let node = &mut cluster.nodes[0];
        node.commit(&records(&[4 << 20]).0).await;
        let mut whole = std::fs::read(node.segment(1)).unwrap();
        node.config.idle_seconds = 0;
        node.restart().await;
        eventually(async || node.sleeps().await).await;

        // Another member has archived the segment, and that copy is damaged.
        let (wal, end) = records(&[4 << 20, 8 << 20]);
        whole.splice(START.segment_offset(SIZE) as usize.., wal.clone());
        whole.truncate(SIZE as usize);
        let segment = archive::Segment::named(TIMELINE, "000000010000000000000001", SIZE).unwrap();
        cluster.archive().await.put(segment, whole.into()).await.unwrap();
        std::fs::write(&cluster.objects("segments")[0], "damaged").unwrap();

        let piece = cluster.objects("pieces").remove(0);
        if !has_pieces {
            std::fs::remove_file(&piece).unwrap();
        }

        let node = &cluster.nodes[0];
        node.commit(&wal).await;
        eventually(async || !node.segment(1).exists()).await;
        assert!(!piece.exists());
        assert_eq!(cluster.verify().await.is_ok(), has_pieces);
        assert!(!has_pieces || read_all(node, end).await == wal);
    }
}

/// The standby of a branch was configured like that of its parent, but slots are not carried over.
#[tokio::test(flavor = "multi_thread")]
async fn a_missing_slot_is_reported_although_another_timeline_has_one_of_that_name() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let branch = TimelineId([3; 16]);
    assert_eq!(node.create_after(Term(0), branch, &cluster.members().await).await.0, 200);
    cluster.archive().await.create_slot(TIMELINE, "standby").await.unwrap();

    let mut streams = Vec::new();
    for id in [branch, TIMELINE] {
        let client = node.client_of(id, Scope::Storage).await;
        streams.push(client.copy_both("START_REPLICATION SLOT standby 0/1000000").await.unwrap());
    }

    let status = node.get("status").await.1.to_string();
    assert!(status.contains(&format!("does not exist at the safekeepers of timeline {branch}")));
}

/// Hazard H-N4.
#[tokio::test(flavor = "multi_thread")]
async fn a_safekeeper_that_starts_without_its_store_writes_nothing_there() {
    let mut cluster = Cluster::start(1).await;
    let [store, away, file] =
        ["store", "away", "version"].map(|name| cluster.dir.path().join(name));
    let node = &mut cluster.nodes[0];
    node.stop().await;

    let catalog = store.join(format!("{TENANT}/catalog"));
    std::fs::create_dir(&catalog).unwrap();
    std::fs::write(catalog.join("fffffffffffffffe"), "{}").unwrap();
    std::fs::write(&file, "1").unwrap();
    node.config.catalog_version_file = Some(file);

    std::fs::rename(&store, &away).unwrap();
    node.restart().await;
    node.commit(&records(&[100]).0).await;
    assert_eq!(node.get(&format!("timelines/{TIMELINE}/slots")).await.0, 503);
    assert!(!store.exists());
    assert!(node.get("status").await.1.to_string().contains("not-registered"));

    std::fs::rename(&away, &store).unwrap();
    eventually(async || !node.get("status").await.1.to_string().contains("not-registered")).await;
}

/// The error that ends a stream.
async fn last_words(mut reader: CopyReader) -> String {
    let read_all = async {
        loop {
            match reader.next().await {
                Ok(Some(_)) => {}
                Ok(None) => return "the stream ends without an error".to_owned(),
                Err(error) => return error.to_string(),
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(20), read_all).await.expect("the stream ends")
}

/// Hazard H-P90.
#[tokio::test(flavor = "multi_thread")]
async fn stock_readers_are_told_when_their_timeline_ends() {
    const START_STREAM: &str = "START_REPLICATION 0/1000000";
    const NO_BRANCH: &str = "its branch was restored, reset or deleted";
    let mut cluster = Cluster::start(1).await;
    let archive = cluster.archive().await;
    let members = cluster.members().await;
    let node = &mut cluster.nodes[0];

    for (byte, method, path, said) in [
        (3, reqwest::Method::PUT, "/hidden", NO_BRANCH),
        (4, reqwest::Method::DELETE, "", NO_BRANCH),
        (5, reqwest::Method::DELETE, "/membership", "has left the quorum"),
    ] {
        let id = TimelineId([byte; 16]);
        node.create_after(Term(0), id, &members).await;
        let client = node.client_of(id, Scope::Replica).await;
        let (reader, _writer) = client.copy_both(START_STREAM).await.unwrap();

        assert_eq!(node.call(method, &format!("timelines/{id}{path}"), None).await.0, 200);
        assert!(last_words(reader).await.contains(said), "{path}");
    }

    // This safekeeper has missed the call.
    let (wal, end) = records(&[100]);
    node.commit(&wal).await;
    archive.hide(TIMELINE).await.unwrap();
    let (reader, _writer) =
        node.client(Scope::Replica).await.copy_both(START_STREAM).await.unwrap();
    assert!(last_words(reader).await.contains(NO_BRANCH));

    node.restart().await;
    for command in ["CREATE_REPLICATION_SLOT s PHYSICAL", "READ_REPLICATION_SLOT s"] {
        let answer = node.client(Scope::Admin).await.query(command).await;
        assert!(answer.is_err_and(|error| error.to_string().contains(NO_BRANCH)), "{command}");
    }
    assert!(read_all(node, end).await == wal, "Varve's own roles still read it");
}
