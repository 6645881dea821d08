//! The messages in which reports travel. Each holds only what has changed since the last one on its
//! connection, so a heartbeat takes a few bytes however many endpoints a node has.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use types::NodeId;

use crate::observed::report::{EndpointReport, Report};

/// A node that has not answered for this long counts as unreachable. This is most of the time that
/// a failover takes; with less, a busy host would lose its endpoints.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Reports by node.
pub type Reports = BTreeMap<NodeId, Arc<Report>>;

/// How one set of reports differs from the one before. `None` stands for one that is gone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes(BTreeMap<NodeId, Option<ReportChange>>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ReportChange {
    /// The report without its endpoints; absent if that part is unchanged.
    rest: Option<Report>,
    endpoints: BTreeMap<String, Option<EndpointReport>>,
}

impl Changes {
    /// What turns `before` into `after`.
    pub fn between(before: &Reports, after: &Reports) -> Changes {
        Changes(difference(before, after, |old, new| {
            let unknown = Report::default();
            let old: &Report = old.map_or(&unknown, |old| old);
            let rest = without_endpoints(new);
            ReportChange {
                rest: (rest != without_endpoints(old)).then_some(rest),
                endpoints: difference(&old.endpoints, &new.endpoints, |_, new| new.clone()),
            }
        }))
    }

    /// Whether nothing has changed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Applies the changes to the reports on which they build.
    pub fn apply(self, reports: &mut Reports) {
        for (id, change) in self.0 {
            let Some(change) = change else {
                reports.remove(&id);
                continue;
            };

            let report = Arc::make_mut(reports.entry(id).or_default());
            if let Some(rest) = change.rest {
                *report = Report { endpoints: std::mem::take(&mut report.endpoints), ..rest };
            }

            for (process, endpoint) in change.endpoints {
                match endpoint {
                    Some(endpoint) => report.endpoints.insert(process, endpoint),
                    None => report.endpoints.remove(&process),
                };
            }
        }
    }
}

fn without_endpoints(report: &Report) -> Report {
    Report { endpoints: BTreeMap::new(), ..report.clone() }
}

/// For each key whose value differs: what `describe` makes of the old and the new value, or `None`
/// if the key is gone.
fn difference<K: Ord + Clone, V: Eq, D>(
    before: &BTreeMap<K, V>,
    after: &BTreeMap<K, V>,
    describe: impl Fn(Option<&V>, &V) -> D,
) -> BTreeMap<K, Option<D>> {
    let gone = before.keys().filter(|key| !after.contains_key(key)).map(|key| (key.clone(), None));
    let changed = after
        .iter()
        .filter(|(key, value)| before.get(key) != Some(value))
        .map(|(key, value)| (key.clone(), Some(describe(before.get(key), value))));
    gone.chain(changed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node's number, its boot id, and the names and placements of its endpoints.
    type Node<'a> = (u32, u64, &'a [(u32, u64)]);

    fn reports(nodes: &[Node]) -> Reports {
        let report = |(id, boot_id, endpoints): &Node| {
            let endpoint = |(name, placed_at): &(u32, u64)| {
                (name.to_string(), EndpointReport { placed_at: *placed_at, ..Default::default() })
            };
            let endpoints = endpoints.iter().map(endpoint).collect();
            (NodeId(*id), Arc::new(Report { boot_id: *boot_id, endpoints, ..Report::default() }))
        };
        nodes.iter().map(report).collect()
    }

    #[test]
    fn changes_lead_from_any_reports_to_any_others_also_as_json() {
        let all = [
            reports(&[]),
            reports(&[(1, 0, &[])]),
            reports(&[(1, 1, &[(1, 1), (2, 1)])]),
            reports(&[(1, 1, &[(2, 2), (3, 1)]), (2, 5, &[(1, 2)])]),
            reports(&[(1, 2, &[(2, 2)])]),
        ];

        for (before, after) in all.iter().flat_map(|one| all.iter().map(move |other| (one, other)))
        {
            let sent = serde_json::to_string(&Changes::between(before, after)).unwrap();
            let changes: Changes = serde_json::from_str(&sent).unwrap();
            assert_eq!(changes.is_empty(), before == after);

            let mut known = before.clone();
            changes.apply(&mut known);
            assert_eq!(known, *after);
        }
    }

    #[test]
    fn one_changed_endpoint_of_a_thousand_is_sent_alone() {
        let mut endpoints: Vec<(u32, u64)> = (0..1000).map(|name| (name, 1)).collect();
        let before = reports(&[(1, 1, &endpoints)]);
        endpoints[500].1 = 2;

        let changes = Changes::between(&before, &reports(&[(1, 1, &endpoints)]));
        assert!(serde_json::to_string(&changes).unwrap().len() < 400);
    }
}
