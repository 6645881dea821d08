//! Streams committed WAL to one reader, as Postgres's walsender does. Readers never get WAL that is
//! only on this disk.

use std::pin::pin;
use std::time::Duration;

use bytes::BufMut as _;
use consensus::TermStart;
use tokio::io::{AsyncRead, AsyncWrite, WriteHalf};
use tokio::time::{Instant, sleep_until};
use types::Lsn;
use wire::frame::{MessageWriter, WireError};
use wire::replication::{FromSender, HotStandbyFeedback, StandbyStatus};
use wire::server::{ClientMessage, CopyReader, Server, put_error};

use crate::listeners::slots::ActiveSlot;
use crate::listeners::stock_readers;
use crate::storage::wal_archive::expired_before;
use crate::storage::wal_reader::WalReader;
use crate::timeline::Timeline;
use crate::timeline::readers::Reader;

/// Most WAL in one message, as in Postgres (`MAX_SEND_SIZE`).
const CHUNK_LEN_MAX: u64 = 128 << 10;
const WAL_PAGE_SIZE: u64 = 8192;
/// A reader that got nothing for this long is sent a keepalive. Stock receivers give up after 60 s.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Shortest time between two messages of new WAL to a replica. Each message wakes every process on
/// its route, and those compete with the commits.
const REPLICA_INTERVAL: Duration = Duration::from_millis(2);
/// The same for readers that only store WAL, such as the pageserver. One that asks for an answer
/// gets the next WAL at once.
const STORE_INTERVAL: Duration = Duration::from_millis(25);

/// A stream of WAL to one reader.
pub struct WalSender<'a> {
    timeline: &'a Timeline,
    /// Distinguishes this reader from others.
    name: String,
    /// Everything before has been sent.
    sent_lsn: Lsn,
    /// Keeps WAL on this disk that has not been sent.
    reader: Reader,
    /// The stream ends when the newest term is not this one any more; `None` if the reader does
    /// not care.
    expected_term_start: Option<TermStart>,
    /// Keeps WAL in the archive that the reader does not have on its disk.
    slot: Option<ActiveSlot>,
    /// The oldest transactions whose rows the reader's queries need, as it said last.
    feedback: HotStandbyFeedback,
}

impl<'a> WalSender<'a> {
    /// A stream from `lsn` on.
    pub fn new(
        timeline: &'a Timeline,
        name: String,
        lsn: Lsn,
        expected_term_start: Option<TermStart>,
        slot: Option<ActiveSlot>,
    ) -> WalSender<'a> {
        let reader = timeline.readers.connect(lsn);
        WalSender {
            timeline,
            name,
            sent_lsn: lsn,
            reader,
            expected_term_start,
            slot,
            feedback: HotStandbyFeedback::default(),
        }
    }

    /// Streams until the reader ends the copy, leaves, or the newest term changes. In the first
    /// case the connection can go on, and is returned. A reader that `is_stock` gets an error when
    /// the timeline ends.
    pub async fn run<S>(
        mut self,
        mut messages: CopyReader<S>,
        mut writer: MessageWriter<WriteHalf<S>>,
        is_stock: bool,
    ) -> Result<Option<Server<S>>, WireError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        if let Some(warning) = self.slot.as_ref().and_then(|slot| slot.warning.as_deref()) {
            put_warning(&mut writer, warning);
            writer.flush().await?;
        }

        let wal = self.timeline.reader();
        let mut published = self.timeline.subscribe();
        let mut interval = STORE_INTERVAL;
        // No new WAL is sent before this.
        let mut pause_end = None;
        let mut refusal = pin!(stock_readers::await_refusal(self.timeline));

        loop {
            let (commit_lsn, newest_term_start) = {
                let published = published.borrow_and_update();
                (published.peer_state.commit_lsn, published.history.newest())
            };
            if self.expected_term_start.is_some_and(|expected| expected != newest_term_start) {
                writer.put(b'c', |_| ());
                writer.flush().await?;
                return Ok(None);
            }

            let has_more = self.sent_lsn < commit_lsn && pause_end.is_none();
            if has_more {
                if let Err(error) = self.send_chunk(&wal, commit_lsn, &mut writer) {
                    // As in Postgres: `undefined_file` and `io_error`.
                    let code = if expired_before(&error).is_some() { "58P01" } else { "58030" };
                    send_fatal(&mut writer, code, &error.to_string()).await?;
                    return Err(error.into());
                }
                writer.flush().await?;
                pause_end = (self.sent_lsn >= commit_lsn).then(|| Instant::now() + interval);
            }

            tokio::select! {
                biased;
                message = &mut refusal, if is_stock => {
                    send_fatal(&mut writer, stock_readers::SQLSTATE, &message).await?;
                    return Ok(None);
                }
                message = messages.next() => match message? {
                    Some(ClientMessage::CopyData(body)) => {
                        let Some(status) = self.take_message(&body) else { continue };
                        // Readers that only store WAL apply none.
                        if status.applied_lsn.is_valid() {
                            interval = REPLICA_INTERVAL;
                        }
                        if status.reply {
                            pause_end = None;
                            let keepalive =
                                FromSender::Keepalive { end_lsn: commit_lsn, reply: false };
                            writer.put(b'd', |out| keepalive.encode(out));
                            writer.flush().await?;
                        }
                    }
                    Some(ClientMessage::CopyDone) => {
                        writer.put(b'c', |_| ());
                        return Ok(Some(messages.rejoin(writer)));
                    }
                    _ => return Ok(None),
                },
                () = std::future::ready(()), if has_more => {}
                () = sleep_until(pause_end.unwrap_or_else(Instant::now)),
                    if pause_end.is_some() => pause_end = None,
                // This cannot fail: the sender lives as long as the timeline.
                _ = published.changed(), if pause_end.is_none() => {}
                () = tokio::time::sleep(KEEPALIVE_INTERVAL) => {
                    // The answer renews the reader's feedback.
                    let reply = self.feedback.holds_rows();
                    let keepalive = FromSender::Keepalive { end_lsn: commit_lsn, reply };
                    writer.put(b'd', |out| keepalive.encode(out));
                    writer.flush().await?;
                }
            }
        }
    }

    /// Notes what the reader says about itself. Returns the message if it is a status.
    fn take_message(&mut self, body: &[u8]) -> Option<StandbyStatus> {
        self.feedback = HotStandbyFeedback::decode(body).unwrap_or(self.feedback);
        self.reader.needs_rows(self.feedback);

        let status = StandbyStatus::decode(body)?;
        if status.applied_lsn.is_valid() {
            self.reader.has_applied(&self.name, status.applied_lsn);
        }
        if let Some(slot) = &self.slot {
            slot.has_flushed(status.flushed_lsn);
        }
        Some(status)
    }

    /// Sends the next committed WAL, at most one chunk. A chunk that is not the last one ends with
    /// a page, as Postgres's own do.
    fn send_chunk<W: AsyncWrite + Unpin>(
        &mut self,
        reader: &WalReader,
        commit_lsn: Lsn,
        writer: &mut MessageWriter<W>,
    ) -> std::io::Result<()> {
        let start = self.sent_lsn;
        let limit = Lsn(start.0.saturating_add(CHUNK_LEN_MAX));
        let end =
            if commit_lsn <= limit { commit_lsn } else { Lsn(limit.0 - limit.0 % WAL_PAGE_SIZE) };
        let wal = reader.read(start, end.bytes_since(start) as usize)?;

        self.sent_lsn = Lsn(start.0 + wal.len() as u64);
        writer.put(b'd', |out| FromSender::Wal { start, end_lsn: commit_lsn, wal }.encode(out));
        self.reader.has_received(self.sent_lsn);
        Ok(())
    }
}

/// Sends the error that ends a connection.
async fn send_fatal<W: AsyncWrite + Unpin>(
    writer: &mut MessageWriter<W>,
    code: &str,
    message: &str,
) -> Result<(), WireError> {
    put_error(writer, "FATAL", code, message);
    writer.flush().await?;
    Ok(())
}

/// Queues a `NoticeResponse`, which stock clients write into their log.
fn put_warning<W: AsyncWrite + Unpin>(writer: &mut MessageWriter<W>, message: &str) {
    writer.put(b'N', |out| {
        for (field, text) in
            [(b'S', "WARNING"), (b'V', "WARNING"), (b'C', "01000"), (b'M', message)]
        {
            out.put_u8(field);
            out.put_slice(text.as_bytes());
            out.put_u8(0);
        }
        out.put_u8(0);
    });
}
