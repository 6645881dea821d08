//! `varve endpoint warm`

use std::time::Duration;

use anyhow::bail;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use node::processes::api_client::ApiClient;
use wire::cache::Warming;

use crate::cli::{Options, Session, path_among, print, print_json, waiting, warn};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Has the running endpoint of `branch` fetch all pages, and shows its progress.
pub fn run(session: &Session, branch: &str, options: &Options) -> anyhow::Result<()> {
    let path = format!("{}/warm", path_among("endpoints", branch)?);
    let style = ProgressStyle::with_template("{bar:40} {bytes} of {total_bytes}, {eta} left")?;
    let bar = ProgressBar::new(0).with_style(style);
    let report = |line: &str| bar.suspend(|| warn(line));
    let following = follow(&session.api, &path, &bar);
    let outcome = session.block_on(waiting::with_reports(&session.api, report, following));
    bar.finish_and_clear();

    let warming = outcome?;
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

async fn follow(api: &ApiClient, path: &str, bar: &ProgressBar) -> anyhow::Result<Warming> {
    let mut warming = Warming::default();
    while warming.running || !warming.whole_branch {
        // An endpoint that has restarted must be asked again.
        warming = if warming.whole_branch {
            tokio::time::sleep(POLL_INTERVAL).await;
            api.get(path, &[]).await?
        } else {
            api.post(path, &()).await?
        };
        bar.set_length(warming.total_bytes);
        bar.set_position(warming.done_bytes);
    }
    Ok(warming)
}
