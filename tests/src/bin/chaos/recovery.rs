//! Stock recovery of a branch from its archive, whose segments are taken before they expire.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use harness::{Cluster, Standby, compare_with_files};
use types::Lsn;

/// Held while the archive is read. A disk with open files cannot lose power.
pub static DISK: Mutex<()> = Mutex::new(());

pub struct Recovery {
    branch: &'static str,
    standby: Standby,
    /// Segments are taken until this is dropped.
    _taking: mpsc::Sender<()>,
}

/// Unpacks the whole segments in `archive` that `target` lacks. One that fails is tried again by
/// the next call.
fn take_segments(archive: &Path, target: &Path) {
    let _disk = DISK.lock();
    for entry in archive.read_dir().into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let Some((segment, _)) = name.split_once('.').filter(|_parts| name.ends_with(".zst"))
        else {
            continue;
        };
        if !target.join(segment).exists()
            && let Ok(wal) = std::fs::File::open(entry.path()).and_then(zstd::decode_all)
            && std::fs::write(target.join("next"), wal).is_ok()
        {
            let _ = std::fs::rename(target.join("next"), target.join(segment));
        }
    }
}

fn archive_of(cluster: &Cluster, branch: &str) -> PathBuf {
    let folders = cluster.dir.join("objects").read_dir().expect("a store").flatten();
    let tenant = folders.map(|entry| entry.path()).find(|path| path.join("catalog").exists());
    tenant.expect("a cluster").join(format!("wal/{}/segments", cluster.timeline_of(branch)))
}

impl Recovery {
    /// Takes a base backup, and replays the archive from now on.
    pub fn start(cluster: &Cluster, branch: &'static str) -> Recovery {
        let standby = Standby::start_on_files(cluster, branch);
        let archive = archive_of(cluster, branch);
        let target = standby.wal_dir();
        let (_taking, ended) = mpsc::channel();
        std::thread::spawn(move || {
            while ended.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                take_segments(&archive, &target);
            }
        });
        Recovery { branch, standby, _taking }
    }

    /// Replays the rest of a branch whose endpoint has stopped, and whose WAL is archived. Returns
    /// its end.
    pub fn finish(&self, cluster: &Cluster) -> Lsn {
        let end: Lsn = cluster.varve(&["lsn", self.branch]).parse().expect("an LSN");
        let branches = cluster.json(&["branch", "list"]);
        let own = branches.as_array().into_iter().flatten().find(|one| one["name"] == self.branch);
        let timeline = own.and_then(|own| own["pg_timeline_id"].as_u64()).expect("a number");
        let number = (end.0 - 1) >> 24;
        let last = format!("{timeline:08X}{:08X}{:08X}", number >> 8, number & 0xFF);
        let [fetched, file] = ["last", &last].map(|name| self.standby.wal_dir().join(name));
        cluster.varve(&["archive", "fetch", self.branch, &last, &fetched.to_string_lossy()]);
        std::fs::set_permissions(&fetched, PermissionsExt::from_mode(0o644)).expect("a file");
        std::fs::rename(fetched, file).expect("a file");
        self.standby.finish(end);
        end
    }

    /// Fails unless the pages that `copy` has at the `end` are those that were recovered.
    pub fn compare(&self, copy: &Cluster, end: Lsn) {
        compare_with_files(copy, self.branch, end, &self.standby.data_dir(), None);
    }
}
