//! Sends the lines of an answer, as fast as its client reads them.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use wire::http::{ApiError, ErrorCode};

use crate::pure::event::Event;

/// Lines are sent once there are so many bytes.
const BATCH_BYTES: usize = 64 << 10;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub struct Output {
    sender: mpsc::Sender<Bytes>,
    lines: RefCell<Vec<u8>>,
    doing: RefCell<String>,
    /// The bytes that are done, and all of them.
    bytes: Cell<(u64, u64)>,
    has_sent: Cell<bool>,
}

impl Output {
    pub fn new(sender: mpsc::Sender<Bytes>) -> Output {
        let (lines, doing, bytes, has_sent) = Default::default();
        Output { sender, lines, doing, bytes, has_sent }
    }

    /// Whether the answer has begun, so that an error has to be one of its lines.
    pub fn has_sent(&self) -> bool {
        self.has_sent.get()
    }

    /// Says what happens from now on.
    pub fn begin(&self, doing: impl Into<String>) {
        self.doing.replace(doing.into());
        self.bytes.set((0, 0));
    }

    /// Says how far that has come.
    pub fn advance(&self, done_bytes: u64, total_bytes: u64) {
        self.bytes.set((done_bytes, total_bytes));
    }

    /// Adds a line, which is sent with the next batch.
    pub fn push(&self, event: &Event) {
        let mut lines = self.lines.borrow_mut();
        // Neither the writer nor these values can fail.
        let _ = serde_json::to_writer(&mut *lines, event);
        lines.push(b'\n');
    }

    /// Adds a note.
    pub fn note(&self, text: impl Into<String>) {
        self.push(&Event::Note(text.into()));
    }

    /// Adds a line, and waits while the client is behind.
    pub async fn send(&self, event: &Event) -> Result<(), ApiError> {
        self.push(event);
        if self.lines.borrow().len() < BATCH_BYTES { Ok(()) } else { self.flush().await }
    }

    pub async fn flush(&self) -> Result<(), ApiError> {
        let permit = self.sender.reserve().await.map_err(|_| has_left())?;
        permit.send(self.lines.take().into());
        self.has_sent.set(true);
        Ok(())
    }

    /// Tells the progress until the client has left.
    pub async fn keep_telling(&self) -> ApiError {
        while tokio::time::timeout(PROGRESS_INTERVAL, self.sender.closed()).await.is_err() {
            let (done_bytes, total_bytes) = self.bytes.get();
            let doing = self.doing.borrow().clone();
            self.push(&Event::Progress { doing, done_bytes, total_bytes });
            let _ = self.flush().await;
        }
        has_left()
    }
}

fn has_left() -> ApiError {
    ApiError::conflict(ErrorCode::Conflict, "the client has left")
}
