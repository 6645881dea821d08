//! Lower bounds: the time that the machine itself needs for the minimal work of a commit.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Barrier, Mutex};
use std::time::{Duration, Instant};

use crate::{Size, median, microseconds};

/// Durable writes of one size, one after the other.
pub struct Floor {
    file: File,
    content: Vec<u8>,
    /// Bytes written so far.
    pub at: u64,
}

impl Floor {
    /// Writes into a file of zeros with room for `count` writes of `len` bytes: as Postgres writes
    /// WAL.
    pub fn new(dir: &Path, len: usize, count: usize) -> Floor {
        let floor = Floor::growing(dir, len);
        floor
            .file
            .write_all_at(&vec![0; len * count], 0)
            .and_then(|()| floor.file.sync_all())
            .expect("zeros");
        floor
    }

    /// Writes into a file that grows.
    pub fn growing(dir: &Path, len: usize) -> Floor {
        Floor { file: tempfile::tempfile_in(dir).expect("a file"), content: vec![1; len], at: 0 }
    }

    /// Does the next write, and returns how long it took.
    pub fn write(&mut self) -> Duration {
        let start = Instant::now();
        self.file
            .write_all_at(&self.content, self.at)
            .and_then(|()| self.file.sync_data())
            .expect("a durable write");
        self.at += self.content.len() as u64;
        start.elapsed()
    }
}

/// MB/s of `total` bytes into a new file, with an fdatasync for each MiB.
pub fn bulk_floor(dir: &Path, total: usize) -> f64 {
    let mut floor = Floor::growing(dir, 1 << 20);
    let time: Duration = (0..total >> 20).map(|_| floor.write()).sum();
    total as f64 / microseconds(time)
}

/// Durable writes of 512 bytes per second, by as many threads as there are files.
pub fn files_floor(dir: &Path, files: usize, time: Duration) -> f64 {
    const COUNT: usize = 4096;
    let begin = Barrier::new(files);
    let write = || {
        let mut floor = Floor::new(dir, 512, COUNT);
        begin.wait();
        let start = Instant::now();
        (0..COUNT).take_while(|_| start.elapsed() < time).map(|_| floor.write()).count() as f64
            / start.elapsed().as_secs_f64()
    };

    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..files).map(|_| scope.spawn(write)).collect();
        threads.into_iter().map(|thread| thread.join().expect("no panic")).sum()
    })
}

/// 512 bytes and an fdatasync: what one durable record costs here.
pub fn fdatasync_floor(dir: &Path, size: Size) -> Duration {
    let mut floor = Floor::new(dir, 512, size.samples);
    median((0..size.samples).map(|_| floor.write()).collect())
}

/// The same in three files at once, until the second is done: what a majority of three costs when
/// all share this machine's disk.
pub fn quorum_floor(dir: &Path, size: Size) -> Duration {
    let begin = Barrier::new(4);
    let end = Barrier::new(4);
    let done = Mutex::new(Vec::new());

    let member = || {
        let mut floor = Floor::new(dir, 512, size.samples);
        for _ in 0..size.samples {
            begin.wait();
            floor.write();
            done.lock().expect("no panic").push(Instant::now());
            end.wait();
        }
    };

    std::thread::scope(|scope| {
        (0..3).for_each(|_| drop(scope.spawn(member)));
        let sample = |_| {
            begin.wait();
            let start = Instant::now();
            end.wait();
            let mut done = std::mem::take(&mut *done.lock().expect("no panic"));
            done.sort_unstable();
            done[1].saturating_duration_since(start)
        };
        median((0..size.samples).map(sample).collect())
    })
}

/// The median time of a request to another thread over loopback and its answer, with these lengths
/// in bytes.
pub fn round_trip_floor(question_len: usize, answer_len: usize, size: Size) -> Duration {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut near =
        TcpStream::connect(listener.local_addr().expect("an address")).expect("a connection");
    let (mut far, _) = listener.accept().expect("a connection");
    [&near, &far].into_iter().for_each(wire::tcp::send_unpaced);

    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut question = vec![0; question_len];
            let answer = vec![0; answer_len];
            far.set_nodelay(true).expect("no delay");
            while far.read_exact(&mut question).is_ok() && far.write_all(&answer).is_ok() {}
        });

        near.set_nodelay(true).expect("no delay");
        let question = vec![0; question_len];
        let mut answer = vec![0; answer_len];
        let mut sample = |_| {
            let start = Instant::now();
            near.write_all(&question)
                .and_then(|()| near.read_exact(&mut answer))
                .expect("an answer");
            start.elapsed()
        };
        let time = median((0..size.samples).map(&mut sample).collect());

        // Ends the other thread.
        drop(near);
        time
    })
}

/// The median time to create a file of 512 bytes and make both it and its name durable.
pub fn small_file_floor(dir: &Path, count: usize) -> Duration {
    let dir = tempfile::tempdir_in(dir).expect("a directory");
    let one = |number: usize| {
        let start = Instant::now();
        let mut file = File::create_new(dir.path().join(number.to_string())).expect("a file");
        file.write_all(&[1; 512]).and_then(|()| file.sync_all()).expect("a durable file");
        File::open(&dir).and_then(|dir| dir.sync_all()).expect("a durable name");
        start.elapsed()
    };

    median((0..count).map(one).collect())
}
