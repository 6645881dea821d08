//! The metrics of all processes on this host in one answer, so that monitoring needs one address
//! for each node. An endpoint's own address changes with each start.

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::branch_name;
use catalog::roles::{CONTROL_PLANE, EndpointKind};
use futures::StreamExt as _;
use node::processes::ProcessRecord;
use node::processes::api_client::ApiClient;
use node::shared::state::SharedState;
use wire::http::ApiError;

use crate::status;

/// Longest wait for one process. Prometheus waits 10 seconds for all.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How many processes are asked at the same time.
const PARALLEL: usize = 32;

/// Asks all processes that run here. One that does not answer has no metrics but that one.
pub async fn collect(state: &SharedState) -> Result<String, ApiError> {
    let ask = async |record: ProcessRecord| {
        let api = ApiClient::new(&record.listen_http, &state.cluster, TIMEOUT);
        (record.id, api.get_bytes("/metrics", &[]).await.ok())
    };
    let running = state.processes.list().into_iter().filter(|process| process.running);
    let roles = running.map(|process| process.record).filter(|record| record.id != CONTROL_PLANE);
    let asking = futures::stream::iter(Vec::from_iter(roles.map(ask))).buffered(PARALLEL);
    let (own, answers) = tokio::join!(status::metrics(state), asking.collect::<Vec<_>>());

    let mut families = Families::default();
    families.add(CONTROL_PLANE, &own?);
    for (id, answer) in answers {
        let help = "1 if a running process has told its metrics";
        let answers =
            types::metrics::single("varve_process_answers", help, u8::from(answer.is_some()));
        families.add(&id, &answers);
        families.add(&id, &String::from_utf8_lossy(&answer.unwrap_or_default()));
    }
    Ok(families.into_text())
}

/// Prometheus wants all samples of a metric together, after one description.
#[derive(Default)]
struct Families(BTreeMap<String, Family>);

#[derive(Default)]
struct Family {
    /// The lines `# HELP` and `# TYPE`, by their first word.
    description: BTreeMap<String, String>,
    samples: String,
}

impl Families {
    /// Adds the metrics of the process `id`, with its id as a label, and an endpoint's project.
    fn add(&mut self, id: &str, text: &str) {
        // Neither name has a character that a label must escape.
        let mut labels = format!("process=\"{id}\"");
        if let Some((_, branch)) = EndpointKind::of_process(id) {
            labels += &format!(",project=\"{}\"", branch_name::project(&branch));
        }

        let mut described = "";
        for line in text.lines() {
            if let ["#", word @ ("HELP" | "TYPE"), name, ..] =
                line.split(' ').collect::<Vec<_>>()[..]
            {
                described = name;
                let family = self.0.entry(name.into()).or_default();
                family.description.entry(word.into()).or_insert_with(|| format!("{line}\n"));
            } else if !line.starts_with('#')
                && let Some(at) = line.find(['{', ' '])
            {
                let (name, rest) = line.split_at(at);
                let sample = match rest.strip_prefix('{') {
                    Some(own) => format!("{name}{{{labels},{own}\n"),
                    None => format!("{name}{{{labels}}}{rest}\n"),
                };
                // The samples of a histogram have suffixes.
                let is_described = !described.is_empty() && name.starts_with(described);
                let family = if is_described { described } else { name };
                self.0.entry(family.into()).or_default().samples += &sample;
            }
        }
    }

    fn into_text(self) -> String {
        let parts = |family: Family| family.description.into_values().chain([family.samples]);
        self.0.into_values().flat_map(parts).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_metric_is_described_once_and_its_samples_stand_together() {
        let text = "# HELP a Time\n# TYPE a histogram\na_bucket{le=\"1\"} 2\na_sum 3\n\n\
                    # TYPE b gauge\nb 4\n";
        let mut families = Families::default();
        families.add("pageserver", text);
        families.add("endpoint-shop%3Amain", "# TYPE a histogram\na_sum 5\n");

        let expected = [
            "# HELP a Time",
            "# TYPE a histogram",
            r#"a_bucket{process="pageserver",le="1"} 2"#,
            r#"a_sum{process="pageserver"} 3"#,
            r#"a_sum{process="endpoint-shop%3Amain",project="shop"} 5"#,
            "# TYPE b gauge",
            r#"b{process="pageserver"} 4"#,
        ];
        assert_eq!(families.into_text().lines().collect::<Vec<_>>(), expected);
    }
}
