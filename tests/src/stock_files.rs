//! Compares all pages of a branch with the files of a stock standby: relations and visibility maps
//! of all databases, and the status of transactions. Left out is only what WAL does not determine:
//! free space maps, and the hints that `wal_consistency_checking` hides too.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use pgformat::records::rmgr;
use pgformat::{Page, mask, page};
use types::{BLOCK_SIZE, BlockNumber, FileTag, Fork, Lsn, Term};
use wire::client::{CopyReader, CopyWriter};
use wire::pages::{BLOCKS_PER_REQUEST_MAX, Request, RequestBody, Response, ResponseBody};

use crate::Cluster;

/// Fewer pages than `initdb` makes: a comparison that covers fewer than this has overlooked files.
const PAGES_MIN: usize = 2500;

/// Fails if a page of `branch` at `lsn` differs from the one in `data_dir`, whose
/// standby has stopped there. An imported branch has the data directory of its stopped `source`.
pub fn compare_with_files(
    cluster: &Cluster,
    branch: &str,
    lsn: Lsn,
    data_dir: &Path,
    source: Option<&Path>,
) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let (reader, writer) = runtime.block_on(cluster.page_stream(branch));
    let pageserver = Pageserver { reader, writer, lsn, is_imported: source.is_some() };
    let compared = runtime.block_on(compare(pageserver, data_dir, source));
    assert!(compared >= PAGES_MIN, "only {compared} pages were compared");
    println!("{branch}: all {compared} pages at {lsn} equal those of stock Postgres.");
}

/// Answers questions about one branch as of `lsn`.
struct Pageserver {
    reader: CopyReader,
    writer: CopyWriter,
    lsn: Lsn,
    is_imported: bool,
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
async fn compare(mut pageserver: Pageserver, data_dir: &Path, source: Option<&Path>) -> usize {
    // A dropped table leaves an empty file until the next checkpoint. A base backup may copy that,
    // and no WAL removes it.
    let source_files = source.map(files_of_pages);
    let is_dropped =
        |file: &FileTag| source_files.as_ref().is_some_and(|all| !all.contains_key(file));

    let mut sizes = pageserver.sizes().await;
    let mut compared = 0;
    let mut differences = Vec::new();
    let data_files = files_of_pages(data_dir);
    for (file, segments) in data_files.clone() {
        let read = |path| std::fs::read(path).expect("a file of the standby");
        let mut stock = Vec::from_iter(segments.values().map(read)).concat();
        if stock.is_empty() && is_dropped(&file) {
            continue;
        }
        let size = sizes.remove(&file).unwrap_or_else(|| panic!("only stock Postgres has {file}"));
        let mut stored = pageserver.read(file, size).await;

        // Postgres adds empty pages to a file without WAL, and a base backup has them. The
        // pageserver's files come from one only if they were imported.
        assert!(
            pageserver.is_imported || stored.len() <= stock.len(),
            "{file} has {size} blocks, and {} in stock Postgres",
            stock.len() / BLOCK_SIZE
        );
        let len = stock.len().max(stored.len());
        stock.resize(len, 0);
        stored.resize(len, 0);
        for (block, (stock, stored)) in
            (0..).zip(stock.as_chunks().0.iter().zip(stored.as_chunks().0))
        {
            if !(pageserver.is_imported && changes_without_wal(file, block, stock)) {
                differences.extend(difference(file, block, stock, stored));
            }
            compared += 1;
        }
    }

    assert!(differences.is_empty(), "{}", differences[..differences.len().min(20)].join("\n"));
    // A standby has no files for unlogged tables but their init forks.
    sizes.retain(|file, size| *size > 0 || !data_files.contains_key(&file.with_fork(Fork::Init)));
    sizes.retain(|file, size| *size > 0 || !is_dropped(file));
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

/// Whether two base backups may differ in this page: a sequence is logged ahead, and the first page
/// of SP-GiST remembers pages with room.
fn changes_without_wal(file: FileTag, block: BlockNumber, content: &Page) -> bool {
    let is_first = block == 0 && file.as_slru().is_none();
    is_first && [rmgr::SEQ, rmgr::SPGIST].contains(&method_of(content))
}

fn difference(file: FileTag, block: BlockNumber, stock: &Page, stored: &Page) -> Option<String> {
    let [stock, stored] = [stock, stored].map(|page| without_hints(file, block, page));
    (stock != stored).then(|| {
        let at = stock.iter().zip(&stored).take_while(|(stock, stored)| stock == stored).count();
        let range = at.saturating_sub(8)..(at + 24).min(BLOCK_SIZE);
        format!(
            "{file} block {block} differs at byte {at}:\nstock      {:02x?}\npageserver {:02x?}",
            &stock[range.clone()],
            &stored[range]
        )
    })
}

fn without_hints(file: FileTag, block: BlockNumber, original: &Page) -> Page {
    let mut masked = *original;
    if file.fork == Fork::Vm {
        // Only the bits count: a page without any may be all zeros, or have a header.
        masked[..page::HEADER_SIZE].fill(0);
    } else if file.as_slru().is_none() && !page::is_new(original) {
        let method = method_of(original);
        mask::mask(method, &mut masked, block)
            .unwrap_or_else(|error| panic!("{file} block {block}: {error}"));
        // The mask hides the page's LSN too, which must be equal.
        masked[..8].copy_from_slice(&original[..8]);
    }
    masked
}

/// The resource manager of a page, by the size of its special space and the number at its end.
fn method_of(content: &Page) -> u8 {
    let special = page::special(content);
    match (BLOCK_SIZE.saturating_sub(special), page::u16_at(content, BLOCK_SIZE - 2)) {
        (0, _) => rmgr::HEAP,
        (_, 0xff80) => rmgr::HASH,
        (_, 0xff81) => rmgr::GIST,
        (_, 0xff82) => rmgr::SPGIST,
        (_, 0xf091..=0xf093) => rmgr::BRIN,
        (8, _) if page::u32_at(content, special) == 0x1717 => rmgr::SEQ,
        (8, _) => rmgr::GIN,
        _ => rmgr::BTREE,
    }
}
