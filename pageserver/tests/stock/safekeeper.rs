//! A safekeeper that serves the WAL files of a real Postgres, in awkward pieces. It falls silent
//! before its first stream, and ends each later one early.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::BufMut as _;
use pgformat::segment;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use types::{Lsn, PgTimelineId};
use wire::auth::Verifier;
use wire::replication::FromSender;
use wire::server::{ClientMessage, ColumnType, Server};

const SEGMENT_SIZE: u32 = 16 << 20;
/// No multiple of anything, so that records, pages and segments are cut everywhere.
const PIECE_BYTES: u64 = 60_001;
/// A stream ends after this much WAL, as if the safekeeper had been stopped.
const STREAM_BYTES: u64 = 3 << 20;

pub struct State {
    /// The committed end of the WAL.
    pub commit_lsn: Lsn,
    /// `term_history` as JSON. A change ends all streams, as in a real safekeeper.
    pub history: String,
    /// A change leaves the streams that have begun with keepalives only, as if their safekeeper had
    /// been cut off from the compute.
    pub cuts: u32,
    /// A change leaves the streams that have begun without any message, as if their safekeeper
    /// hung.
    pub hangs: u32,
    /// How long each piece of WAL takes to send.
    pub piece_time: Duration,
}

pub struct FakeSafekeeper {
    pub address: String,
    pub state: watch::Sender<State>,
    wal_dir: PathBuf,
    start_lsn: Lsn,
    was_silent: AtomicBool,
}

impl FakeSafekeeper {
    pub async fn start(wal_dir: &Path, start_lsn: Lsn, verifier: Verifier) -> Arc<FakeSafekeeper> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();

        let state = State {
            commit_lsn: start_lsn,
            cuts: 0,
            hangs: 0,
            piece_time: Duration::ZERO,
            history: format!(r#"[{{"term":1,"lsn":"{start_lsn}"}}]"#),
        };
        let state = watch::Sender::new(state);
        let was_silent = AtomicBool::new(false);
        let safekeeper = Arc::new(FakeSafekeeper {
            address,
            state,
            wal_dir: wal_dir.into(),
            start_lsn,
            was_silent,
        });

        let serving = safekeeper.clone();
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let safekeeper = serving.clone();
                let verifier = verifier.clone();
                tokio::spawn(async move { safekeeper.serve(stream, verifier).await });
            }
        });

        safekeeper
    }

    async fn serve(&self, stream: TcpStream, verifier: Verifier) {
        let Ok(Some((mut server, startup))) = Server::accept(stream, &verifier).await else {
            return;
        };
        while let Ok(Some(ClientMessage::Query(query))) = server.next().await {
            if !startup.parameter("options").unwrap().contains(&crate::TIMELINE.to_string()) {
                return drop(server.error("42704", "there is no such timeline").await);
            }

            if query == "TIMELINE_STATUS" {
                let (commit, history) = {
                    let state = self.state.borrow();
                    (state.commit_lsn.to_string(), state.history.clone())
                };
                let row = [commit.clone(), commit, self.start_lsn.to_string(), "1".into(), history];
                let columns =
                    ["commit_lsn", "flush_lsn", "start_lsn", "pg_timeline_id", "term_history"]
                        .map(|name| (name, ColumnType::Text));
                server.rows(&columns, &[row.map(Some).to_vec()], "SELECT 1").await.unwrap();
                continue;
            }

            let words: Vec<&str> = query.split(' ').collect();
            let ["START_REPLICATION", "PHYSICAL", from, "TIMELINE", "1"] = words[..] else {
                panic!("unexpected: {query}")
            };
            if !self.was_silent.swap(true, Ordering::Relaxed) {
                return std::future::pending().await;
            }

            return self.stream(server, from.parse().unwrap()).await;
        }
    }

    async fn stream(&self, server: Server<TcpStream>, from: Lsn) {
        let (mut reader, mut writer) = server.copy_both().await.unwrap();
        let mut at = from;
        let mut state = self.state.subscribe();
        let history = state.borrow_and_update().history.clone();
        let cuts = state.borrow().cuts;
        let hangs = state.borrow().hangs;

        while at.bytes_since(from) < STREAM_BYTES && state.borrow().history == history {
            if state.borrow().hangs != hangs {
                return std::future::pending().await;
            }
            if state.borrow().cuts != cuts {
                writer.put(b'd', |out| {
                    FromSender::Keepalive { end_lsn: at, reply: false }.encode(out)
                });
                if writer.flush().await.is_err() {
                    return;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }

            let end = state.borrow_and_update().commit_lsn;
            if at >= end {
                tokio::select! {
                    changed = state.changed() => changed.unwrap(),
                    message = reader.next() => {
                        if !matches!(message, Ok(Some(ClientMessage::CopyData(_)))) {
                            return;
                        }
                    }
                }
                continue;
            }

            let len = PIECE_BYTES.min(end.0 - at.0);
            writer.put(b'd', |out| {
                out.put_u8(b'w');
                out.put_u64(at.0);
                out.put_u64(end.0);
                out.put_u64(0);
                out.put_slice(&self.read(at, len));
            });

            at = Lsn(at.0 + len);
            if writer.flush().await.is_err() {
                return;
            }
            let piece_time = state.borrow().piece_time;
            tokio::time::sleep(piece_time).await;
        }
    }

    fn read(&self, mut at: Lsn, len: u64) -> Vec<u8> {
        let end = at.0 + len;
        let mut bytes = Vec::new();
        while at.0 < end {
            let name =
                segment::file_name(PgTimelineId(1), at.segment_number(SEGMENT_SIZE), SEGMENT_SIZE);
            let file = std::fs::read(self.wal_dir.join(name)).unwrap();

            let offset = at.segment_offset(SEGMENT_SIZE) as usize;
            let part = &file[offset..file.len().min(offset + (end - at.0) as usize)];
            bytes.extend_from_slice(part);
            at = Lsn(at.0 + part.len() as u64);
        }
        bytes
    }
}
