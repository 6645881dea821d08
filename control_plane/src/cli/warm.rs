//! `varve endpoint warm`

use std::time::{Duration, Instant};

use anyhow::bail;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use wire::cache::Warming;

use crate::cli::{Options, Session, path_among, print, print_json, warn};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// After this long without progress, the user is told where to look.
const STALL_PERIOD: Duration = Duration::from_secs(15);

/// Has the running endpoint of `branch` fetch all pages, and shows its progress.
pub fn run(session: &Session, branch: &str, options: &Options) -> anyhow::Result<()> {
    let warming = follow(session, &format!("{}/warm", path_among("endpoints", branch)?))?;
    let done = HumanBytes(warming.done_bytes);
    let total = HumanBytes(warming.total_bytes);
    if let Some(error) = &warming.error {
        bail!("only {done} of {total} could be fetched: {error}");
    }
    if options.json {
        print_json(&warming)
    } else if warming.done_bytes < warming.total_bytes {
        print(format_args!(
            "The endpoint of '{branch}' has {done} of {total} on its disk. The rest does not fit \
             into its share of the cache: raise the node's cache_mib, or the project's \
             --max-local-disk if it has one."
        ))
    } else {
        print(format_args!("The endpoint of '{branch}' has all pages on its disk."))
    }
}

fn follow(session: &Session, path: &str) -> anyhow::Result<Warming> {
    let style = ProgressStyle::with_template("{bar:40} {bytes} of {total_bytes}, {eta} left")?;
    let bar =
        ProgressBar::new(0).with_style(style).with_finish(indicatif::ProgressFinish::AndClear);
    let mut warming = Warming::default();
    let mut moved_at = Some(Instant::now());
    while warming.running || !warming.whole_branch {
        // An endpoint that has restarted must be asked again.
        warming = if warming.whole_branch {
            std::thread::sleep(POLL_INTERVAL);
            session.block_on(session.api.get(path, &[]))?
        } else {
            session.block_on(session.api.post(path, &()))?
        };

        if warming.done_bytes != bar.position() {
            moved_at = Some(Instant::now());
        } else if moved_at.take_if(|at| at.elapsed() > STALL_PERIOD).is_some() {
            bar.suspend(|| warn("no pages are arriving: 'varve status' shows why"));
        }
        bar.set_length(warming.total_bytes);
        bar.set_position(warming.done_bytes);
    }
    Ok(warming)
}
