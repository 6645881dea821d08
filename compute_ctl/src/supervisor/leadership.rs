//! Asks the safekeepers to confirm that this primary has no successor, and to keep it so for
//! [`LEASE_TIME`]. A proxy lets statements through only meanwhile (hazard H-N19).

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use reqwest::Method;
use tokio::sync::OnceCell;
use types::Term;
use wire::auth::read_token;
use wire::nodes::{Node, Nodes};
use wire::safekeeper::{LEASE_TIME, Lease, LeaseRequest};
use wire::sockets::{self, Sockets};

use crate::Config;

/// How a primary reaches its safekeepers for leases.
#[derive(Default)]
pub struct Leadership(OnceCell<(Nodes, Sockets)>);

impl Leadership {
    /// Returns once a majority has given the leader of `term` a lease.
    pub async fn confirm(&self, config: &Config, term: Term) -> anyhow::Result<()> {
        let open = async || {
            let nodes = Nodes::open(&config.safekeepers_file)?;
            anyhow::Ok((nodes, config.sockets().keeping_connections()))
        };
        let (nodes, sockets) = self.0.get_or_try_init(open).await?;
        let token = read_token(&config.token_file)?;
        let path = format!("/v1/timelines/{}/lease", config.timeline_id);

        // Tasks, so that the slowest answer is read too, and its connection can be used again.
        let ask = |Node { listen_http, .. }: Node| {
            let request = sockets::request(Method::POST, &listen_http, &path);
            let request = request.bearer_auth(&token).json(&LeaseRequest { term });
            let sockets = sockets.clone();
            wire::task::spawn(async move {
                let response = sockets.send(&listen_http, request.timeout(4 * LEASE_TIME)).await?;
                response.error_for_status()?.json::<Lease>().await
            })
        };
        let mut answers = FuturesUnordered::from_iter(nodes.all().into_iter().map(ask));

        let mut leases = Vec::new();
        while let Some(answer) = answers.next().await {
            leases.extend(answer?.ok());
            if is_majority(&leases) {
                return Ok(());
            }
        }
        anyhow::bail!("no majority of the safekeepers confirms that it is the branch's primary")
    }
}

/// Whether the newest of `leases` completes a majority of members that are in the same quorum.
fn is_majority(leases: &[Lease]) -> bool {
    let Some(Lease { configuration, .. }) = leases.last() else { return false };
    configuration.has_majority(|member| {
        leases.iter().any(|lease| lease.member == member && lease.configuration == *configuration)
    })
}

#[cfg(test)]
mod tests {
    use consensus::{Configuration, Member};
    use types::{Generation, Incarnation, NodeId};

    use super::*;

    #[test]
    fn leases_count_only_within_one_quorum_and_in_both_halves_of_a_joint_one() {
        let member = |id| Member { node_id: NodeId(id), incarnation: Incarnation([1; 16]) };
        let old = Configuration::new(Generation(1), [1, 2, 3].map(member).into()).unwrap();
        let joint = old.joint([1, 2, 4].map(member).into()).unwrap();
        let lease = |id, quorum: &Configuration| Lease {
            member: member(id),
            configuration: quorum.clone(),
        };

        assert!(is_majority(&[lease(1, &old), lease(3, &old)]));
        assert!(!is_majority(&[lease(1, &old), lease(1, &old)]));
        assert!(!is_majority(&[lease(1, &old), lease(2, &joint)]));
        assert!(!is_majority(&[lease(1, &joint), lease(3, &joint)]));
        assert!(is_majority(&[lease(1, &joint), lease(2, &joint)]));
    }
}
