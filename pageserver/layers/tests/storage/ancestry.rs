//! Space and depth of ancestry are bounded by what can still be read, and getting there copies
//! little (hazards H-S60 to H-S62).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use layers::{Origin, Timeline, Value};
use types::{Key, Lsn, TimelineId};

use crate::pages::{PAGE, assert_content, content, put, site, write};
use crate::support::{SIZE, Site, Size, id, open, page, read, settle, until};

fn depth(timeline: &Arc<Timeline>) -> usize {
    std::iter::successors(timeline.ancestor(), |(ancestor, _)| ancestor.ancestor()).count()
}

/// A page of another file, which is never dropped.
fn other_page(block: u32) -> Key {
    Key { rel: 1, ..page(block) }
}

async fn write_other(timeline: &Timeline, blocks: Range<u32>) -> Lsn {
    put(timeline, blocks.map(|block| (other_page(block), Value::Whole(content(block, 0).into()))))
        .await
}

async fn assert_other(timeline: &Timeline, blocks: Range<u32>) {
    for block in blocks {
        let versions = timeline
            .versions(&[(other_page(block), Lsn::INVALID)], timeline.lsns().ingest_lsn)
            .await
            .unwrap();
        assert!(crate::support::content(&versions[0]) == content(block, 0), "block {block}");
    }
}

async fn create_file(timeline: &Timeline, blocks: u32) -> Lsn {
    put(timeline, [(SIZE, Size { blocks: Some(blocks), ..Size::default() }.encode())]).await;
    write(timeline, 0..blocks, 0).await
}

async fn drop_file(timeline: &Timeline) {
    let mut size = Size::default();
    size.shrink(None, timeline.lsns().ingest_lsn);
    put(timeline, [(SIZE, size.encode())]).await;
}

impl Site {
    /// Lets the retention period of these timelines pass, and waits for the work that follows.
    pub async fn expire(&self, timelines: &[&Arc<Timeline>]) {
        let timelines: Vec<Arc<Timeline>> =
            timelines.iter().map(|timeline| Arc::clone(timeline)).collect();
        for timeline in &timelines {
            timeline.flush().await.unwrap();
            self.storage.advance_cutoff(timeline, Lsn::MAX).await.unwrap();
        }
        settle(&timelines).await;
    }

    /// Deletes the hidden timelines that have no branches, as the pageserver does.
    async fn delete_unused(&self, hidden: &mut Vec<Arc<Timeline>>) {
        while let Some(unused) = hidden.iter().position(|hidden| hidden.pins().is_empty()) {
            self.storage.delete(hidden.remove(unused).id()).await.unwrap();
        }
    }

    /// Pages written to the object store since the last call.
    fn take_pages_written(&self) -> usize {
        self.bucket.layer_bytes_put.swap(0, Relaxed) as usize / PAGE
    }
}

/// H-S20.
#[tokio::test(start_paused = true)]
async fn ten_restores_leave_one_copy() {
    let (site, mut timeline) = site().await;
    write(&timeline, 10..110, 0).await;
    let mut hidden = Vec::new();
    for round in 1..=10 {
        let good = write(&timeline, 10..90, round).await;
        write(&timeline, 10..110, 99).await;
        let restored = site.branch(round as u8 + 1, &timeline, good).await;
        timeline.hide().await.unwrap();
        hidden.push(std::mem::replace(&mut timeline, restored));
    }

    for _ in 0..10 {
        site.expire(&hidden.iter().chain([&timeline]).collect::<Vec<_>>()).await;
        site.delete_unused(&mut hidden).await;
    }
    assert!(hidden.len() <= 1, "{} hidden timelines", hidden.len());
    site.assert_pages(100);
    assert_content(&timeline, 10..90, 10).await;
    assert_content(&timeline, 90..110, 0).await;
}

/// The branch is restored more than once per retention period, so its own cutoff never passes its
/// beginning.
#[tokio::test(start_paused = true)]
async fn a_chain_that_keeps_growing_stays_short_and_copies_little() {
    const RETAINED: usize = 3;
    const ROUNDS: u32 = 60;
    let (site, mut timeline) = site().await;
    write_other(&timeline, 0..500).await;
    site.forget(&timeline).await;
    site.take_pages_written();

    let mut hidden = Vec::new();
    for round in 0..ROUNDS {
        write(&timeline, 10..15, round.into()).await;
        let end = write(&timeline, 100 + round..101 + round, 0).await;
        let restored = site.branch(round as u8 + 2, &timeline, end).await;
        timeline.hide().await.unwrap();
        hidden.insert(0, std::mem::replace(&mut timeline, restored));

        site.expire(&hidden.iter().skip(RETAINED).collect::<Vec<_>>()).await;
        site.delete_unused(&mut hidden).await;
        assert!(
            hidden.len() <= RETAINED + 4 && depth(&timeline) == hidden.len(),
            "{} ancestors in round {round}",
            hidden.len()
        );
    }

    site.assert_pages(500 + ROUNDS as usize + 5 * RETAINED);
    let written = site.take_pages_written();
    assert!(
        written <= 6 * 6 * ROUNDS as usize,
        "{written} pages were written, for six in each round"
    );
    assert_other(&timeline, 0..500).await;
    assert_content(&timeline, 10..15, u64::from(ROUNDS) - 1).await;
    assert_content(&timeline, 100..100 + ROUNDS, 0).await;
}

/// All of these restores lie inside the retention period, so none of the timelines can be deleted
/// yet.
#[tokio::test(start_paused = true)]
async fn a_long_lineage_opens_within_the_stack() {
    const DEPTH: usize = 1500;
    let (site, root) = site().await;
    let lsn = write(&root, 10..11, 0).await;
    root.flush().await.unwrap();

    let mut ancestor = root.id();
    for number in 0..DEPTH as u128 {
        let child = TimelineId(number.to_be_bytes());
        site.storage
            .create(child, Origin::Branch { ancestor, lsn }, serde_json::Value::Null)
            .await
            .unwrap();
        ancestor = child;
    }

    let (dir, bucket) = site.die(root);
    let storage = open(dir.path(), &bucket).await;
    let youngest = storage.open_timeline(ancestor).await.unwrap();
    assert_eq!(depth(&youngest), DEPTH);
    assert_content(&youngest, 10..11, 0).await;
}

/// A hidden timeline with an early branch, which never saw the file, and a late one that has
/// dropped it.
async fn dropped_after_a_restore() -> (Site, [Arc<Timeline>; 3]) {
    let (site, old) = site().await;
    let early = site.branch(2, &old, write_other(&old, 0..200).await).await;
    write_other(&old, 200..210).await;
    let restored = site.branch(3, &old, create_file(&old, 100).await).await;
    old.hide().await.unwrap();
    drop_file(&restored).await;
    restored.flush().await.unwrap();
    (site, [old, early, restored])
}

#[tokio::test(start_paused = true)]
async fn a_dropped_file_goes_while_an_older_branch_shares_the_rest() {
    let (site, [old, early, restored]) = dropped_after_a_restore().await;
    site.expire(&[&old]).await;
    site.take_pages_written();
    site.expire(&[&old, &restored]).await;

    site.assert_pages(210);
    assert!(site.take_pages_written() < 50, "what both branches read is not copied");
    assert_other(&restored, 0..210).await;
    assert_other(&early, 0..200).await;
}

/// Neither pin holds the file alone, and the grandchild holds it through its parent's pin.
#[tokio::test(start_paused = true)]
async fn pins_let_go_of_what_no_branch_reads() {
    let (site, main) = site().await;
    write_other(&main, 0..5).await;
    let first = site.branch(2, &main, create_file(&main, 200).await).await;
    let second = site.branch(3, &main, write_other(&main, 5..6).await).await;
    let grandchild = site.branch(4, &second, write_other(&second, 6..7).await).await;

    let all = [&main, &first, &second, &grandchild];
    for timeline in all {
        site.expire(&all).await;
        assert_content(timeline, 0..200, 0).await;
        drop_file(timeline).await;
    }
    site.expire(&all).await;
    let stored = site.bucket.sizes("/layers/").iter().sum::<usize>() / PAGE;
    assert!(
        stored <= 40,
        "{stored} pages are stored, and each of four branches reads seven at most"
    );
    assert_other(&grandchild, 0..7).await;
    assert!(read(&grandchild, 0, grandchild.lsns().ingest_lsn).await.is_empty());
}

/// Each branch needs only a fifth of what its pin holds, but ten copies of that would be larger.
#[tokio::test(start_paused = true)]
async fn branches_go_on_sharing_where_copies_would_take_more() {
    let (site, main) = site().await;
    write_other(&main, 0..25).await;
    let lsn = create_file(&main, 100).await;
    let mut branches = Vec::new();
    for number in 2..12 {
        branches.push(site.branch(number, &main, lsn).await);
    }

    main.hide().await.unwrap();
    for branch in &branches {
        drop_file(branch).await;
    }
    site.expire(&branches.iter().chain([&main]).collect::<Vec<_>>()).await;
    site.assert_pages(125);
    assert!(
        branches.iter().all(|branch| branch.may_inherit_later()),
        "nothing wakes the last ones when the others are deleted"
    );
}

#[tokio::test(start_paused = true)]
async fn a_restore_copies_nothing_until_that_frees_space_and_then_once() {
    let (site, old) = site().await;
    let restored = site.branch(2, &old, write(&old, 10..410, 0).await).await;
    old.hide().await.unwrap();
    site.expire(&[&old]).await;
    let change = async |blocks: Range<u32>| {
        let changed = blocks.len();
        write(&restored, blocks, 1).await;
        site.take_pages_written();
        site.expire(&[&old, &restored]).await;
        site.take_pages_written().saturating_sub(3 * changed)
    };

    // The flush, the split into partitions and one merge write each changed page.
    assert_eq!(change(10..30).await, 0);
    let copied = change(30..210).await;
    assert!(
        restored.ancestor().is_none() && copied <= 220,
        "{copied} pages were copied, and 200 are needed"
    );
    site.storage.delete(id(1)).await.unwrap();
    site.assert_pages(400);
    assert_content(&restored, 10..210, 1).await;
    assert_content(&restored, 210..410, 0).await;
}

/// The copy has pages that only the grandchild sees. No later write says that they are garbage when
/// the grandchild is deleted.
#[tokio::test(start_paused = true)]
async fn what_was_inherited_for_a_grandchild_goes_with_it() {
    let (site, old) = site().await;
    let lsn = write(&old, 10..50, 0).await;
    let restored = site.branch(2, &old, lsn).await;
    let grandchild = site.branch(3, &restored, lsn).await;
    write(&restored, 10..50, 1).await;
    site.expire(&[&old, &restored]).await;

    old.hide().await.unwrap();
    site.expire(&[&old, &restored]).await;
    site.storage.delete(id(1)).await.unwrap();
    assert_content(&grandchild, 10..50, 0).await;

    site.storage.delete(id(3)).await.unwrap();
    site.expire(&[&restored]).await;
    site.assert_pages(40);
}

/// H-S61. The cutoff passes the drop before the copy is in the branch, and never moves again.
#[tokio::test(start_paused = true)]
async fn a_file_that_is_dropped_while_it_is_inherited_goes() {
    let (site, old) = site().await;
    let restored = site.branch(2, &old, create_file(&old, 60).await).await;
    old.hide().await.unwrap();
    site.expire(&[&old]).await;
    site.take_pages_written();

    // An outage holds the copy up.
    site.bucket.puts_until_outage.store(6, Relaxed);
    site.storage.advance_cutoff(&restored, Lsn::MAX).await.unwrap();
    until("the copy fails", || !restored.stats().trouble.is_empty()).await;
    assert!(restored.ancestor().is_some() && site.take_pages_written() > 5);
    site.bucket.is_unreachable.store(false, Relaxed);

    drop_file(&restored).await;
    site.expire(&[&restored]).await;
    site.storage.delete(id(1)).await.unwrap();
    assert_eq!(site.bucket.sizes("/layers/").iter().sum::<usize>() / PAGE, 0);
}

/// Lets the restored branch inherit, and kills the process at one put of that. Returns whether
/// there were that many puts.
async fn die_while_inheriting(puts: u32, leaves: bool) -> bool {
    let (site, [old, early, restored]) = dropped_after_a_restore().await;
    // With a root below it, leaving the ancestor takes a new pin, too.
    let (inheriting, sibling) = if leaves {
        let inheriting = site.branch(4, &early, create_file(&early, 20).await).await;
        early.hide().await.unwrap();
        drop_file(&inheriting).await;
        (inheriting, restored)
    } else {
        (restored, early)
    };
    let ids = [inheriting.id(), sibling.id()];
    site.expire(&[&old]).await;
    inheriting.flush().await.unwrap();

    site.bucket.puts_until_outage.store(puts, Relaxed);
    let outcome = site.storage.advance_cutoff(&inheriting, Lsn::MAX).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    drop((inheriting, sibling));

    let (dir, bucket) = site.die(old);
    bucket.puts_until_outage.store(0, Relaxed);
    let has_died = bucket.is_unreachable.swap(false, Relaxed);
    assert!(has_died || outcome.is_ok());
    let site = Site { storage: open(dir.path(), &bucket).await, dir, bucket };

    // Before the branch is opened again, its ancestor drops all that it has not promised to keep.
    site.storage.delete(ids[1]).await.unwrap();
    let old = site.storage.open_timeline(id(1)).await.unwrap();
    site.expire(&[&old]).await;
    let inheriting = site.storage.open_timeline(ids[0]).await.unwrap();
    let pages = if leaves { 200 } else { 210 };
    assert_other(&inheriting, 0..pages).await;

    site.expire(&[&inheriting]).await;
    assert_other(&inheriting, 0..pages).await;
    for hidden in [id(2), id(1)].into_iter().filter(|hidden| *hidden != ids[1]) {
        site.storage.delete(hidden).await.unwrap();
        site.expire(&[&inheriting]).await;
    }
    site.assert_pages(pages as usize);
    has_died
}

#[tokio::test(start_paused = true)]
async fn a_crash_at_any_step_of_inheriting_loses_nothing_and_leaks_nothing() {
    for leaves in [false, true] {
        let mut puts = 1;
        while die_while_inheriting(puts, leaves).await {
            puts += 1;
        }
        assert!(puts > 5, "it took only {puts} puts");
    }
}
