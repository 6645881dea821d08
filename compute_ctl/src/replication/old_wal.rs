//! Gives Postgres the WAL that only its replication slots need, from the safekeepers.
//!
//! With FUSE, such a segment takes no local space: its name in `pg_wal` is a link to a file of the
//! mount, which is fetched while it is read. Postgres removes a link as it removes a segment, and
//! never writes through one, since it runs with `wal_recycle = off`.
//!
//! Without FUSE, a start copies the segments while Postgres runs, oldest first, and renames each
//! into place when it is complete. If a slot's consumer needs one too early, it gets an error from
//! Postgres and tries again.
//!
//! # After a crash
//! `pg_wal` is deleted, and the next start makes links or copies for the slots that it restores.

use std::collections::VecDeque;
use std::fs::{self, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use parking_lot::Mutex;
use pgformat::segment;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout};
use types::{Lsn, PgTimelineId, TimelineId};
use wire::auth::read_token;
use wire::client::Client;
use wire::nodes::Nodes;
use wire::problems::{ProblemCode, Problems};
use wire::replication::FromSender;
use wire::sockets::Sockets;
use wire::task::spawn_blocking;

use crate::Config;
use crate::postgres::local_dir::LocalDir;
use crate::postgres::owner::Owner;

/// Silence after which another safekeeper is asked. One that reads from the archive may need a
/// while for a segment.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// How long a start without FUSE waits for the segments before the last one.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long a start retries fetching the last segment, without which all slots are lost for good.
/// The safekeepers may be starting as well.
const LOSS_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before all safekeepers are asked again.
const DELAY: Duration = Duration::from_secs(1);

/// The most WAL that is fetched at once: a segment of the usual size.
const PIECE_BYTES: u64 = 16 << 20;
/// How many pieces stay in memory for further reads, and for how long after the last one.
const PIECES_MAX: usize = 4;
const PIECE_LIFE: Duration = Duration::from_secs(10);

/// The name in `pg_wal` under which a segment or a link is made.
const PARTIAL: &str = "varve.partial";

/// No safekeeper provides the WAL that replication slots need.
#[derive(Debug, thiserror::Error)]
#[error("no safekeeper can send the WAL from {from} on, which it needs: {errors}")]
pub struct Missing {
    from: Lsn,
    /// What each safekeeper answered.
    errors: String,
}

/// WAL that was fetched for a reader of the mount, or is on its way.
struct Piece {
    start: Lsn,
    used_at: Instant,
    wal: Arc<OnceCell<Bytes>>,
}

/// The old WAL of one compute.
pub struct OldWal {
    nodes: Nodes,
    /// The index of the safekeeper that is asked first.
    first_node: AtomicUsize,
    sockets: Sockets,
    token_file: PathBuf,
    timeline_id: TimelineId,
    pg_timeline_id: PgTimelineId,
    /// The size of a WAL segment.
    pub segment_size: u32,
    directory: PathBuf,
    owner: Owner,
    problems: Problems,
    /// The segments that the mount shows. Earlier ones may be those of the branch's ancestors.
    linked: Mutex<Range<u64>>,
    /// The least recently used comes first.
    pieces: Mutex<VecDeque<Piece>>,
}

impl OldWal {
    /// For the Postgres in `local`.
    pub fn new(
        config: &Config,
        local: &LocalDir,
        segment_size: u32,
        problems: &Problems,
    ) -> io::Result<Arc<OldWal>> {
        Ok(Arc::new(OldWal {
            nodes: Nodes::open(&config.safekeepers_file)?,
            first_node: AtomicUsize::new(0),
            sockets: config.sockets(),
            token_file: config.token_file.clone(),
            timeline_id: config.timeline_id,
            pg_timeline_id: config.pg_timeline_id,
            segment_size,
            directory: local.join("wal"),
            owner: local.owner(),
            problems: problems.clone(),
            linked: Mutex::default(),
            pieces: Mutex::default(),
        }))
    }

    /// Writes the WAL before `end` into the segment of `end`, from which Postgres reads its last
    /// page. Fails with [`Missing`] if no slot can continue.
    pub async fn complete_segment(&self, end: Lsn) -> anyhow::Result<()> {
        let number = end.segment_number(self.segment_size);
        let deadline = Instant::now() + LOSS_TIMEOUT;
        loop {
            match self.copy(self.start(number)..end, &self.path(number)).await {
                Err(error) if error.is::<Missing>() && Instant::now() < deadline => {
                    sleep(DELAY).await
                }
                outcome => return outcome,
            }
        }
    }

    /// Copies these segments into `pg_wal`. After [`TIMEOUT`], that continues in the background.
    pub async fn copy_segments(self: Arc<Self>, numbers: Range<u64>) {
        let copying = wire::task::spawn(async move {
            let partial = self.directory.join(PARTIAL);
            let all = async {
                for number in numbers {
                    self.copy(self.start(number)..self.start(number + 1), &partial).await?;
                    fs::rename(&partial, self.path(number))?;
                }
                anyhow::Ok(())
            };
            if let Err(error) = all.await {
                self.report(&format!("{error:#}. Restart the endpoint to try again"));
            }
        });
        let _ = timeout(TIMEOUT, copying).await;
    }

    /// Makes these segments links into the mount, in place of their files if they have any.
    pub async fn link(self: &Arc<Self>, numbers: Range<u64>) -> io::Result<()> {
        let this = self.clone();
        let link = move |number: u64| {
            let mut linked = this.linked.lock();
            let first = if linked.is_empty() { number } else { linked.start.min(number) };
            *linked = first..linked.end.max(number + 1);
            drop(linked);

            let partial = this.directory.join(PARTIAL);
            let _ = fs::remove_file(&partial);
            std::os::unix::fs::symlink(Path::new("../data").join(this.name(number)), &partial)?;
            fs::rename(partial, this.path(number))
        };
        let owner = self.owner;
        spawn_blocking(move || owner.impersonate(|| numbers.into_iter().try_for_each(link))).await?
    }

    /// The segments that take space in `pg_wal`, in order.
    pub async fn local_segments(self: &Arc<Self>) -> io::Result<Vec<u64>> {
        let this = self.clone();
        let list = move || {
            let entries = fs::read_dir(&this.directory)?.flatten();
            let files = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
            let mut numbers =
                Vec::from_iter(files.filter_map(|file| this.number(file.file_name().to_str()?)));
            numbers.sort_unstable();
            Ok(numbers)
        };
        spawn_blocking(list).await?
    }

    /// Whether a safekeeper can send this segment.
    pub async fn is_available(&self, number: u64) -> bool {
        let start = self.start(number);
        self.fetch(start..Lsn(start.0 + 1)).await.is_ok()
    }

    /// The number of the segment with this name, if it is one of this timeline's log.
    pub fn number(&self, name: &str) -> Option<u64> {
        let (timeline, number) = segment::parse_file_name(name, self.segment_size)?;
        (timeline == self.pg_timeline_id).then_some(number)
    }

    /// Whether the mount shows this segment.
    pub fn is_linked(&self, number: u64) -> bool {
        self.linked.lock().contains(&number)
    }

    /// The bytes of a segment, as far as `range` lies in it.
    pub async fn read(&self, number: u64, range: Range<u64>) -> Result<Vec<u8>, Missing> {
        let size = u64::from(self.segment_size);
        let piece_len = size.min(PIECE_BYTES);
        let mut bytes = Vec::new();
        let mut offset = range.start;
        while offset < range.end.min(size) {
            let first = offset - offset % piece_len;
            let start = Lsn(self.start(number).0 + first);
            let piece = self.piece(start);
            let fetched = piece.get_or_try_init(|| self.fetch(start..Lsn(start.0 + piece_len)));
            let wal = fetched.await.inspect_err(|error| {
                self.report(&format!("{error}. Check the safekeepers and the object store"))
            })?;

            let end = range.end.min(first + piece_len);
            bytes.extend_from_slice(&wal[(offset - first) as usize..(end - first) as usize]);
            offset = end;
        }
        self.problems.clear(ProblemCode::OldWalMissing, "");
        Ok(bytes)
    }

    /// Frees the memory of WAL that is no longer being read.
    pub fn release_unused(&self) {
        self.pieces.lock().retain(|piece| piece.used_at.elapsed() < PIECE_LIFE);
    }

    fn piece(&self, start: Lsn) -> Arc<OnceCell<Bytes>> {
        let mut pieces = self.pieces.lock();
        let index = pieces.iter().position(|piece| piece.start == start);
        let known = index.and_then(|index| pieces.remove(index));
        let wal = known.map_or_else(Arc::default, |piece| piece.wal);
        if pieces.len() == PIECES_MAX {
            pieces.pop_front();
        }
        pieces.push_back(Piece { start, used_at: Instant::now(), wal: wal.clone() });
        wal
    }

    fn report(&self, why: &str) {
        let message = format!("replication slots that are behind cannot continue: {why}");
        tracing::error!("{message}");
        self.problems.set(ProblemCode::OldWalMissing, "", message);
    }

    fn start(&self, number: u64) -> Lsn {
        segment::start(number, self.segment_size)
    }

    fn name(&self, number: u64) -> String {
        segment::file_name(self.pg_timeline_id, number, self.segment_size)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(self.name(number))
    }

    /// Writes `wal`, which is in one segment, to its offset in the file at `path`.
    async fn copy(&self, wal: Range<Lsn>, path: &Path) -> anyhow::Result<()> {
        for start in (wal.start.0..wal.end.0).step_by(PIECE_BYTES as usize).map(Lsn) {
            let bytes = self.fetch(start..wal.end.min(Lsn(start.0 + PIECE_BYTES))).await?;
            let path = path.to_owned();
            let offset = u64::from(start.segment_offset(self.segment_size));
            let write = move || {
                let mut options = OpenOptions::new();
                let file = options.write(true).create(true).truncate(false).mode(0o600).open(path);
                file?.write_all_at(&bytes, offset)
            };
            // Postgres may run already, and a program that it has started can put a link here.
            let owner = self.owner;
            let written = spawn_blocking(move || owner.impersonate(write)).await?;
            written.context("cannot write old WAL")?;
        }
        Ok(())
    }

    /// Asks one safekeeper after the other, beginning with the one that has answered last.
    async fn fetch(&self, wal: Range<Lsn>) -> Result<Bytes, Missing> {
        let mut errors = Vec::new();
        let nodes = self.nodes.all();
        let first = self.first_node.load(Relaxed);
        for (index, node) in nodes.iter().enumerate().cycle().skip(first).take(nodes.len()) {
            // This counts if the caller gives up.
            self.first_node.store(index + 1, Relaxed);
            match self.fetch_from(&node.listen_pg, wal.clone()).await {
                Ok(bytes) => {
                    self.first_node.store(index, Relaxed);
                    return Ok(bytes);
                }
                Err(error) => errors.push(format!("safekeeper {}: {error:#}", node.node_id)),
            }
        }
        Err(Missing { from: wal.start, errors: errors.join("; ") })
    }

    async fn fetch_from(&self, address: &str, wal: Range<Lsn>) -> anyhow::Result<Bytes> {
        let options = format!("timeline_id={}", self.timeline_id);
        let parameters =
            [("user", "compute"), ("replication", "true"), ("options", options.as_str())];
        let token = read_token(&self.token_file)?;
        let connect = async {
            let address = self.sockets.role_address(address);
            let client = Client::connect(&address, &parameters, &token).await?;
            client.copy_both(&format!("START_REPLICATION PHYSICAL {}", wal.start)).await
        };

        let (mut reader, _writer) = timeout(SILENCE_MAX, connect).await??;
        let len = wal.end.bytes_since(wal.start) as usize;
        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            let message = timeout(SILENCE_MAX, reader.next()).await??;
            let message = FromSender::decode(message.context("the stream ended")?)?;
            let FromSender::Wal { start, wal: sent, .. } = message else { continue };
            let position = Lsn(wal.start.0 + bytes.len() as u64);
            ensure!(start == position, "it sent WAL from {start} instead of {position}");
            bytes.extend_from_slice(&sent[..sent.len().min(len - bytes.len())]);
        }
        Ok(bytes.into())
    }
}
