//! Has the kernel write the local files to the disk steadily, a small part at a time.
//!
//! Left to itself, the kernel gathers half a minute of writes and sends them all at once. Commits
//! then wait behind them wherever a safekeeper shares the disk. Nothing here makes a page durable.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use wire::task::spawn_blocking;

use super::local_files::LocalFile;
use super::reserve::is_full;

/// A commit waits behind no more than this.
const PART_BYTES: u64 = 4 << 20;
/// A part waits this long for further writes, or for the end of its file.
const DELAY: Duration = Duration::from_secs(4);
/// So many parts take the disk several seconds, even if each has only one page. Further ones are
/// left to the kernel.
const PARTS_MAX: usize = 1 << 12;

/// The parts of local files that have been written lately.
#[derive(Default)]
pub struct Writeback {
    state: Mutex<State>,
    has_parts: Notify,
}

#[derive(Default)]
struct State {
    /// In the order in which they are due.
    parts: VecDeque<Part>,
    /// The same, by the number of their file and their offset.
    places: BTreeSet<(u64, u64)>,
}

struct Part {
    file: Weak<LocalFile>,
    place: (u64, u64),
    due: Instant,
}

impl Writeback {
    /// Notes a write of these bytes.
    pub fn note(&self, file: &Arc<LocalFile>, bytes: Range<u64>) {
        let mut state = self.state.lock();
        for number in bytes.start / PART_BYTES..bytes.end.div_ceil(PART_BYTES) {
            let place = (file.number, number * PART_BYTES);
            if state.places.len() < PARTS_MAX && state.places.insert(place) {
                let due = Instant::now() + DELAY;
                state.parts.push_back(Part { file: Arc::downgrade(file), place, due });
                self.has_parts.notify_one();
            }
        }
    }

    /// Writes the parts until the future is dropped. It keeps the disk busy for at most half of the
    /// time, and leaves to the kernel what does not fit into that.
    ///
    /// Returns if the disk has refused a write. The kernel then drops those bytes, and a later read
    /// could get an older version of a page.
    pub async fn run(&self) -> io::Error {
        loop {
            let Some(Part { file, place, due }) = self.state.lock().parts.pop_front() else {
                self.state.lock().parts.shrink_to_fit();
                self.has_parts.notified().await;
                continue;
            };
            sleep_until(due).await;
            self.state.lock().places.remove(&place);
            if file.strong_count() == 0 {
                continue;
            }

            let began = Instant::now();
            let writing = spawn_blocking(move || {
                let file = file.upgrade().and_then(|file| File::open(file.path()).ok());
                file.map_or(Ok(()), |file| write_part(&file, place.1))
            });
            if let Ok(Err(error)) = writing.await
                && (is_full(&error) || error.raw_os_error() == Some(libc::EIO))
            {
                return error;
            }
            sleep(began.elapsed()).await;
        }
    }
}

fn write_part(file: &File, offset: u64) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: a plain system call on an open file.
    let outcome =
        unsafe { libc::sync_file_range(file.as_raw_fd(), offset as i64, PART_BYTES as i64, flags) };
    if outcome == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::super::local_files::LocalFiles;
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_written_part_waits_once_and_the_queue_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let file = LocalFiles::new(dir.path().into(), 1).unwrap().add();
        let writeback = Writeback::default();
        let waiting = || writeback.state.lock().parts.len();

        writeback.note(&file, 0..1);
        writeback.note(&file, PART_BYTES - 1..PART_BYTES + 1);
        assert_eq!(waiting(), 2);
        writeback.note(&file, 0..2 * PARTS_MAX as u64 * PART_BYTES);
        assert_eq!(waiting(), PARTS_MAX);

        drop(file);
        tokio::time::timeout(2 * DELAY, writeback.run()).await.unwrap_err();
        assert_eq!(waiting(), 0);
    }
}
