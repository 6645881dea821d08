//! Tells people what is wrong in the cluster while their command waits.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use control::status::ClusterStatus;
use node::processes::api_client::ApiClient;

use crate::cli::status::as_typed;

/// A healthy cluster does nearly everything faster than this.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Waits for `work`. If that takes long, `report` gets each problem of the cluster once.
pub async fn with_reports<T>(
    api: &ApiClient,
    report: impl Fn(&str),
    work: impl Future<Output = T>,
) -> T {
    tokio::select! {
        outcome = work => outcome,
        never = keep_reporting(api, report) => match never {},
    }
}

async fn keep_reporting(api: &ApiClient, report: impl Fn(&str)) -> Infallible {
    let mut reported = BTreeSet::new();
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        // If the control plane does not answer, the command's own call says so.
        let Ok(status) = api.get::<ClusterStatus>("/v1/status", &[]).await else { continue };

        for found in status.problem_details {
            // Messages count seconds and bytes, so they differ each time. All safekeepers tend to
            // say the same.
            if reported.insert((found.problem.code, found.problem.subject)) {
                let process = as_typed(&found.process);
                report(&format!("still waiting. {process}: {}", found.problem.message));
            }
        }
    }
}
