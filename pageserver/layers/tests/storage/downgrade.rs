//! A release that knows only manifests of format 2 may take the object store over at any moment
//! (hazard H-S80).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use layers::{Timeline, Value};
use serde_json::Value as Json;
use types::{Key, Lsn, TimelineId};

use crate::pages::{assert_content, content, put, site, write};
use crate::support::{FaultyBucket, SIZE, Site, Size, id, open, page, read, until};

/// What such a release reads from a timeline's manifests.
#[derive(Default)]
struct Stored {
    base: Lsn,
    pins: BTreeMap<String, Json>,
    layers: BTreeMap<String, Json>,
}

fn lsn(json: &Json) -> Lsn {
    serde_json::from_value(json.clone()).unwrap()
}

/// Reads a timeline's manifests as that release does; `None` if it refuses the timeline.
fn read_format_2(bucket: &FaultyBucket, timeline: TimelineId) -> Option<Stored> {
    let folder = format!("/{timeline}/manifests/");

    let objects = bucket.objects.lock();
    let manifests = objects.iter().filter(|(key, _)| key.contains(&folder));
    let mut chain: Vec<Json> =
        manifests.map(|(_, bytes)| serde_json::from_slice(bytes).unwrap()).collect();
    chain.truncate(
        1 + chain.iter().position(|manifest| manifest["edit"]["previous"].is_null()).unwrap(),
    );
    if chain.iter().any(|manifest| manifest["format"] != 2) {
        return None;
    }

    let base = chain[0]["edit"]["head"]["base"].as_object().unwrap().values().next().unwrap();
    let mut stored = Stored { base: lsn(&base["lsn"]), ..Stored::default() };
    for change in
        chain.iter().rev().flat_map(|manifest| manifest["edit"]["changes"].as_array().unwrap())
    {
        for (kind, map) in [("pin", &mut stored.pins), ("layer", &mut stored.layers)] {
            match change[kind].as_array().map(Vec::as_slice) {
                Some([name, Json::Null]) => drop(map.remove(&name.to_string())),
                Some([name, value]) => drop(map.insert(name.to_string(), value.clone())),
                _ => {}
            }
        }
    }
    Some(stored)
}

/// Returns whether that release opens `child`. If so, it must find the pin at the child's base,
/// and no version in both timelines.
fn opens_and_is_plain(bucket: &FaultyBucket, child: TimelineId) -> bool {
    let ancestor = read_format_2(bucket, id(1)).expect("only the timeline that moves is refused");
    let Some(stored) = read_format_2(bucket, child) else { return false };

    assert_eq!(
        lsn(&ancestor.pins[&format!("\"{child}\"")]),
        stored.base,
        "its reads would be refused"
    );
    assert!(
        stored.layers.values().all(|layer| lsn(&layer["min_lsn"]) > stored.base),
        "a merge in the ancestor would hide a page's base"
    );
    true
}

async fn write_odd_pages(timeline: &Timeline, round: u64) -> Lsn {
    put(
        timeline,
        (11..210).step_by(2).map(|block| (page(block), Value::Whole(content(block, round).into()))),
    )
    .await
}

/// Lets a branch lower its pin to that of its sibling, and returns each state that the object store
/// has meanwhile. The copy has two deltas of a page.
async fn states_while_lowering() -> Vec<BTreeMap<String, Bytes>> {
    let (site, old) = site().await;
    put(&old, [(SIZE, Size { blocks: Some(210), ..Size::default() }.encode())]).await;
    let early = write(&old, 10..210, 0).await;
    site.branch(2, &old, early).await;
    for delta in ["first", "second"] {
        put(&old, [(page(10), Value::Delta(delta.into()))]).await;
    }

    let child = site.branch(3, &old, write_odd_pages(&old, 1).await).await;
    old.hide().await.unwrap();
    site.expire(&[&old]).await;
    write_odd_pages(&child, 2).await;
    child.flush().await.unwrap();

    *site.bucket.states.lock() = Some(Vec::new());
    site.expire(&[&child]).await;
    assert_eq!(child.ancestor().map(|(_, base)| base), Some(early));
    site.bucket.states.lock().take().unwrap()
}

/// Returns whether the earlier release opens the branch in this state, and whether it does after
/// this one has opened it again.
async fn resume_from(state: &BTreeMap<String, Bytes>, loses_sibling: bool) -> (bool, bool) {
    let dir = tempfile::tempdir().unwrap();
    let bucket = Arc::new(FaultyBucket::default());
    *bucket.objects.lock() = state.clone();
    let opens_at_once = opens_and_is_plain(&bucket, id(3));

    let site = Site { storage: open(dir.path(), &bucket).await, dir, bucket };
    if loses_sibling {
        site.storage.delete(id(2)).await.unwrap();
        site.expire(&[&site.storage.open_timeline(id(1)).await.unwrap()]).await;
    }

    let child = site.storage.open_timeline(id(3)).await.unwrap();
    let opens_later = opens_and_is_plain(&site.bucket, id(3));

    let expected = [&content(10, 0)[..], b"firstsecond"].concat();
    let found = read(&child, 10, child.lsns().ingest_lsn).await;
    assert!(found == expected, "the page has {} of {} bytes", found.len(), expected.len());
    (opens_at_once, opens_later)
}

#[tokio::test(start_paused = true)]
async fn an_earlier_release_refuses_a_branch_whose_pin_is_being_lowered() {
    let states = states_while_lowering().await;

    // It refuses the state after the copy and the one after the pin. Only the first needs the
    // sibling for the move to be completed.
    let with_sibling = vec![(true, true), (false, true), (true, true)];
    let without_sibling = vec![(true, true), (false, false), (false, true), (true, true)];
    for (loses_sibling, expected) in [(false, with_sibling), (true, without_sibling)] {
        let mut outcomes = Vec::new();
        for state in &states {
            outcomes.push(resume_from(state, loses_sibling).await);
        }
        outcomes.dedup();
        assert_eq!(outcomes, expected);
    }
}

/// The branch's move was given up, so it keeps copies of its ancestor's deltas. Its own child then
/// takes those over, and stands on that ancestor.
#[tokio::test(start_paused = true)]
async fn an_earlier_release_refuses_a_branch_that_has_inherited_an_overlap() {
    let dir = tempfile::tempdir().unwrap();
    let bucket = Arc::new(FaultyBucket::default());
    let has_copy = |state: &BTreeMap<String, Bytes>| {
        *bucket.objects.lock() = state.clone();
        read_format_2(&bucket, id(3)).is_none()
    };
    assert!(states_while_lowering().await.iter().any(has_copy));

    // A third branch keeps the ancestor from being left altogether.
    let site = Site { storage: open(dir.path(), &bucket).await, dir, bucket };
    let old = site.storage.open_timeline(id(1)).await.unwrap();
    let base = old.pins()[&id(3)];
    site.branch(5, &old, base).await;
    site.storage.delete(id(2)).await.unwrap();

    let middle = site.storage.open_timeline(id(3)).await.unwrap();
    let child = site.branch(4, &middle, middle.lsns().ingest_lsn).await;
    middle.hide().await.unwrap();
    site.expire(&[&child]).await;

    assert_eq!(child.ancestor().map(|(ancestor, lsn)| (ancestor.id(), lsn)), Some((id(1), base)));
    assert!(!opens_and_is_plain(&site.bucket, id(4)));
}

/// The earlier release has copied up to the last key of the hidden timeline. Anything that the
/// hidden timeline inherited now would never reach the child.
#[tokio::test(start_paused = true)]
async fn a_timeline_that_an_earlier_release_has_partly_copied_inherits_nothing() {
    let (site, root) = site().await;
    let lsn = write(&root, 10..11, 0).await;
    let middle = site.branch(2, &root, lsn).await;
    site.branch(3, &middle, lsn).await;
    middle.hide().await.unwrap();
    root.hide().await.unwrap();
    drop(middle);

    let (dir, bucket) = site.die(root);
    let end = "ff".repeat(Key::LEN + 8);
    bucket.land_next_manifest(id(3), |head| head["inherited_until"] = end.into());

    let site = Site { storage: open(dir.path(), &bucket).await, dir, bucket };

    let middle = site.storage.open_timeline(id(2)).await.unwrap();
    site.storage.advance_cutoff(&middle, lsn).await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(middle.ancestor().is_some());

    let child = site.storage.open_timeline(id(3)).await.unwrap();
    until("it inherits", || middle.ancestor().is_none()).await;
    assert_content(&child, 10..11, 0).await;
}
