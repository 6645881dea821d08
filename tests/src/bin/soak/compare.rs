//! Compares all pages of a branch with the files of its stock standby: relations and visibility
//! maps of all databases, and the status of transactions. Left out is only what WAL does not
//! determine: free space maps, and the hints that `wal_consistency_checking` hides too.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use harness::Cluster;
use pgformat::records::rmgr;
use pgformat::{Page, mask, page};
use types::{BLOCK_SIZE, BlockNumber, FileTag, Fork, Lsn, Term};
use wire::client::{CopyReader, CopyWriter};
use wire::pages::{BLOCKS_PER_REQUEST_MAX, Request, RequestBody, Response, ResponseBody};

use crate::events::crash;
use crate::run::Run;
use crate::standby::Standby;

/// Fewer pages than `initdb` makes: a comparison that covers fewer than this has overlooked files.
const PAGES_MIN: usize = 2500;

/// Stops all endpoints and standbys, and fails at the first page that differs.
pub fn all_branches(run: &Run) {
    let cluster = &run.cluster;
    for branch in &run.branches {
        cluster.varve(&["endpoint", "stop", "--branch", branch.name]);
    }

    // The answers must come from what is stored, not from a cache.
    crash(cluster, "pageserver");
    for each in &run.branches {
        branch(cluster, each.name, &each.standby);
    }
}

/// Stops the standby of a branch whose endpoint is stopped, and fails at the first page that
/// differs.
pub fn branch(cluster: &Cluster, name: &str, standby: &Standby) {
    let lsn = cluster.varve(&["lsn", name]).parse().expect("an LSN");
    standby.finish(lsn);

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let (reader, writer) = runtime.block_on(cluster.page_stream(name));
    let compared =
        runtime.block_on(compare(Pageserver { reader, writer, lsn }, &standby.data_dir()));
    assert!(compared >= PAGES_MIN, "only {compared} pages were compared");
    println!("{name}: all {compared} pages at {lsn} equal those of stock Postgres.");
}

/// Answers questions about one branch as of `lsn`.
struct Pageserver {
    reader: CopyReader,
    writer: CopyWriter,
    lsn: Lsn,
}

impl Pageserver {
    async fn ask(&mut self, body: RequestBody) -> ResponseBody {
        let mut out = BytesMut::new();
        Request { id: 1, term: Term(0), not_modified_since: self.lsn, read_lsn: self.lsn, body }
            .encode(&mut out);
        self.writer.copy_data(&out);
        self.writer.flush().await.expect("the question leaves");

        let answer = self.reader.next().await.expect("a connection").expect("an answer");
        Response::decode(answer).expect("an answer").body
    }

    async fn sizes(&mut self) -> BTreeMap<FileTag, BlockNumber> {
        match self.ask(RequestBody::GetSnapshot).await {
            ResponseBody::Snapshot(snapshot) => {
                snapshot.files.into_iter().filter(|(file, _)| file.fork != Fork::Fsm).collect()
            }
            other => panic!("no list of files: {other:?}"),
        }
    }

    async fn read(&mut self, file: FileTag, size: BlockNumber) -> Vec<u8> {
        let mut content = Vec::new();
        for blocks in (0..size).collect::<Vec<_>>().chunks(BLOCKS_PER_REQUEST_MAX) {
            match self.ask(RequestBody::GetPages { file, blocks: blocks.to_vec() }).await {
                ResponseBody::Pages { pages, .. } => content.extend_from_slice(&pages),
                other => panic!("{file} from block {}: {other:?}", blocks[0]),
            }
        }
        content
    }
}

/// Returns the number of pages.
async fn compare(mut pageserver: Pageserver, data_dir: &Path) -> usize {
    let mut sizes = pageserver.sizes().await;
    let mut compared = 0;
    for (file, segments) in files_of_pages(data_dir) {
        let read = |path| std::fs::read(path).expect("a file of the standby");
        let stock = Vec::from_iter(segments.values().map(read)).concat();
        let size = sizes.remove(&file).unwrap_or_else(|| panic!("only stock Postgres has {file}"));
        let mut stored = pageserver.read(file, size).await;

        assert!(
            stored.len() <= stock.len(),
            "{file} has {size} blocks, and {} in stock Postgres",
            stock.len() / BLOCK_SIZE
        );

        // Postgres adds empty pages to a file without WAL, and the base backup has them.
        stored.resize(stock.len(), 0);
        for (block, (stock, stored)) in
            (0..).zip(stock.as_chunks().0.iter().zip(stored.as_chunks().0))
        {
            assert_same(file, block, stock, stored);
            compared += 1;
        }
    }

    assert!(sizes.is_empty(), "stock Postgres does not have these files: {sizes:?}");
    compared
}

/// Each with the paths of its segments, by their numbers.
fn files_of_pages(data_dir: &Path) -> BTreeMap<FileTag, BTreeMap<u32, PathBuf>> {
    let mut files = BTreeMap::<_, BTreeMap<_, _>>::new();
    let mut waiting = vec![data_dir.to_owned()];
    while let Some(path) = waiting.pop() {
        if path.is_dir() {
            waiting.extend(
                path.read_dir().expect("a directory").map(|entry| entry.expect("a file").path()),
            );
        } else if let Some((file, segment)) =
            pagefs::parse(&path.strip_prefix(data_dir).expect("a path below it").to_string_lossy())
            && file.fork != Fork::Fsm
        {
            files.entry(file).or_default().insert(segment, path);
        }
    }
    files
}

fn assert_same(file: FileTag, block: BlockNumber, stock: &Page, stored: &Page) {
    let [stock, stored] = [stock, stored].map(|page| without_hints(file, block, page));
    if stock != stored {
        let at = stock.iter().zip(&stored).take_while(|(stock, stored)| stock == stored).count();
        let range = at.saturating_sub(8)..(at + 24).min(BLOCK_SIZE);
        panic!(
            "{file} block {block} differs at byte {at}:\nstock      {:02x?}\npageserver {:02x?}",
            &stock[range.clone()],
            &stored[range]
        );
    }
}

fn without_hints(file: FileTag, block: BlockNumber, original: &Page) -> Page {
    let mut masked = *original;
    if file.fork == Fork::Vm {
        // Only the bits count: a page without any may be all zeros, or have a header.
        masked[..page::HEADER_SIZE].fill(0);
    } else if file.as_slru().is_none() && !page::is_new(original) {
        // Clients and catalogs use only tables and B-trees, and a table's page has no special
        // space.
        let method = if page::special(original) == BLOCK_SIZE { rmgr::HEAP } else { rmgr::BTREE };
        mask::mask(method, &mut masked, block)
            .unwrap_or_else(|error| panic!("{file} block {block}: {error}"));
        // The mask hides the page's LSN too, which must be equal.
        masked[..8].copy_from_slice(&original[..8]);
    }
    masked
}
