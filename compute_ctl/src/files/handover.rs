//! A new primary takes over the pages of a replica on the same machine, so that it does not start
//! with an empty cache.
//!
//! A replica's files alone are not a consistent state of the database. Newer pages are in its
//! buffers, and a shutdown writes those only if the replica has replayed a checkpoint since its
//! last restartpoint (hazard H-N6). The handover therefore has four steps:
//!
//! 1. The primary wins its election and gets its boot record committed. That record is a
//!    checkpoint, it changes no page, and nothing follows it yet.
//! 2. The replica replays the record and stops its Postgres. It continues only if `pg_control` then
//!    names that record.
//! 3. The replica links its files into [`directory`], reports which of their bytes are local, and
//!    starts again without them.
//! 4. The primary takes the main forks of logged relations whose size agrees with the pageserver's.
//!    It fetches everything else as usual.
//!
//! Nothing here is durable or required: after any failure, crash or delay the primary starts
//! without these pages.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::sync::{mpsc, oneshot};
use types::Lsn;
use wire::auth::read_token;
use wire::compute::{Handover, HandoverRequest};

use crate::Config;
use crate::config::Standby;
use crate::files::data_directory::WarmFile;

/// How long a starting primary waits for the replica to catch up and write its buffers. Clients
/// wait meanwhile.
pub const TIMEOUT: Duration = Duration::from_secs(3);
/// The most ranges of missing pages that a replica describes. They take about 12 MB, which leaves
/// most of [`TIMEOUT`] to the replica's Postgres.
pub const GAPS_MAX: usize = 500_000;

/// A primary's request, and where the answer goes.
pub type Asked = (HandoverRequest, oneshot::Sender<anyhow::Result<Handover>>);
/// The requests that reach a replica.
pub type Requests = mpsc::Receiver<Asked>;

/// Where the replica with this local directory puts its files. Each file is named after its index
/// in the answer.
pub fn directory(local_dir: &Path) -> PathBuf {
    local_dir.with_extension("handover")
}

/// The files that a replica has handed over. Those that the primary has not used are deleted when
/// this is dropped.
pub struct Taken {
    /// The files, by their paths in the data directory.
    pub files: BTreeMap<String, WarmFile>,
    directory: PathBuf,
}

impl Drop for Taken {
    fn drop(&mut self) {
        // The replica's next start deletes any leftovers.
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// Asks `standby` for its pages as of the committed boot record at `checkpoint_lsn`, which ends at
/// `end_lsn`.
pub async fn ask(
    config: &Config,
    standby: &Standby,
    checkpoint_lsn: Lsn,
    end_lsn: Lsn,
) -> anyhow::Result<Taken> {
    let mut taken = Taken { files: BTreeMap::new(), directory: directory(&standby.local_dir) };

    let request =
        wire::sockets::request(reqwest::Method::POST, &standby.listen_http, "/v1/handover")
            .timeout(TIMEOUT);
    let request = request
        .bearer_auth(read_token(&config.token_file)?)
        .json(&HandoverRequest { checkpoint_lsn, end_lsn });
    let answer = config
        .sockets()
        .send(&standby.listen_http, request)
        .await
        .context("it does not answer in time")?;
    ensure!(answer.status().is_success(), "{}", answer.text().await?);

    for (number, file) in answer.json::<Handover>().await?.files.into_iter().enumerate() {
        let remote = Vec::from_iter(file.remote.into_iter().map(|[start, end]| start..end));
        let contents = pagefs::Contents::of_standby(file.size, &remote);
        let content = taken.directory.join(number.to_string());
        taken.files.insert(file.path, WarmFile { content, contents });
    }

    Ok(taken)
}
