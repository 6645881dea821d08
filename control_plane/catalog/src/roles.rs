//! The roles that the processes of a cluster have, and what each process is called.
//!
//! The id of a process is unique in its cluster: `control-plane`, `pageserver`, `pageserver-1`,
//! `safekeeper-1`, `endpoint-main`, `replica-main`. `varve status` shows it, and it names the
//! process's directory and its files in `run/` (see `processes`).

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use types::{NodeId, PageserverId};

use crate::branch_name;

/// The id of the control plane.
pub const CONTROL_PLANE: &str = "control-plane";
/// The id of the first pageserver, and what those of the others begin with.
pub const PAGESERVER: &str = "pageserver";
/// The id of the proxy.
pub const PROXY: &str = "proxy";
const SAFEKEEPER_PREFIX: &str = "safekeeper-";

/// What a process is there for.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    clap::ValueEnum,
    utoipa::ToSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Management API and catalog.
    ControlPlane,
    /// A member of the WAL quorum.
    Safekeeper,
    /// Pages at any LSN.
    Pageserver,
    /// A Postgres.
    Compute,
    /// One port for all endpoints.
    Proxy,
}

impl Role {
    /// As in `varve role NAME`, and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Role::ControlPlane => "control-plane",
            Role::Safekeeper => "safekeeper",
            Role::Pageserver => "pageserver",
            Role::Compute => "compute",
            Role::Proxy => PROXY,
        }
    }
}

/// The id of a pageserver's process.
pub fn pageserver_id(number: PageserverId) -> String {
    if number.is_first() { PAGESERVER.into() } else { format!("{PAGESERVER}-{number}") }
}

/// The id of a safekeeper.
pub fn safekeeper_id(node_id: NodeId) -> String {
    format!("{SAFEKEEPER_PREFIX}{node_id}")
}

/// The inverse of [`safekeeper_id`].
pub fn safekeeper_of(id: &str) -> Option<NodeId> {
    id.strip_prefix(SAFEKEEPER_PREFIX)?.parse().ok().map(NodeId)
}

/// Whether `id` may be a pageserver's, a safekeeper's, an endpoint's or the proxy's: those have a
/// directory each.
pub fn has_directory(id: &str) -> bool {
    let number = id.strip_prefix(PAGESERVER).and_then(|rest| rest.strip_prefix('-'));
    let is_pageserver = id == PAGESERVER || number.is_some_and(|text| text.parse::<u32>().is_ok());
    is_pageserver
        || id == PROXY
        || id.starts_with(SAFEKEEPER_PREFIX)
        || EndpointKind::of_process(id).is_some()
}

/// The most read replicas of one branch. Each streams all of its WAL from a safekeeper.
pub const REPLICAS_MAX: u8 = 8;

/// One of a branch's endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EndpointKind {
    /// The one that writes.
    Primary,
    /// One that follows what is committed, and answers queries. Their numbers begin with 1.
    Replica(u8),
}

impl EndpointKind {
    /// The replica that is meant when no number is given. Only this one can be a standby.
    pub const FIRST_REPLICA: EndpointKind = EndpointKind::Replica(1);

    /// The primary, and the first `replicas` replicas.
    pub fn up_to(replicas: u8) -> impl DoubleEndedIterator<Item = EndpointKind> {
        (0..=replicas).filter_map(EndpointKind::numbered)
    }

    /// All that a branch could have.
    pub fn all() -> impl DoubleEndedIterator<Item = EndpointKind> {
        EndpointKind::up_to(REPLICAS_MAX)
    }

    /// The inverse of [`EndpointKind::number`].
    pub fn numbered(number: u8) -> Option<EndpointKind> {
        match number {
            0 => Some(EndpointKind::Primary),
            1..=REPLICAS_MAX => Some(EndpointKind::Replica(number)),
            _ => None,
        }
    }

    /// A replica's number, and 0 for the primary.
    pub fn number(self) -> u8 {
        match self {
            EndpointKind::Primary => 0,
            EndpointKind::Replica(number) => number,
        }
    }

    /// Whether it only reads.
    pub fn is_replica(self) -> bool {
        self != EndpointKind::Primary
    }

    /// How the query of a URL names it in the management API.
    pub fn query(self) -> String {
        match self.number() {
            number @ 2.. => format!("replica=true&number={number}"),
            _ => format!("replica={}", self.is_replica()),
        }
    }

    fn prefix(self) -> Cow<'static, str> {
        match self {
            EndpointKind::Primary => "endpoint-".into(),
            EndpointKind::FIRST_REPLICA => "replica-".into(),
            EndpointKind::Replica(number) => format!("replica{number}-").into(),
        }
    }

    /// The id of the process that is this endpoint of a branch. It is safe as the name of a file.
    pub fn process_id(self, branch: &str) -> String {
        [&*self.prefix(), &branch_name::encode(branch)].concat()
    }

    /// The inverse of [`EndpointKind::process_id`]: which endpoint of which branch the process `id`
    /// is, if it is one.
    pub fn of_process(id: &str) -> Option<(EndpointKind, String)> {
        EndpointKind::all()
            .find_map(|kind| Some((kind, branch_name::decode(id.strip_prefix(&*kind.prefix())?)?)))
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn a_process_id_names_its_branch() {
        assert_eq!(
            EndpointKind::of_process("endpoint-replica-x"),
            Some((EndpointKind::Primary, "replica-x".into()))
        );
        assert_eq!(
            EndpointKind::of_process("replica-main"),
            Some((EndpointKind::FIRST_REPLICA, "main".into()))
        );

        assert_eq!(EndpointKind::Primary.process_id("feature/x"), "endpoint-feature%2Fx");
        assert_eq!(
            EndpointKind::of_process("endpoint-feature%2Fx"),
            Some((EndpointKind::Primary, "feature/x".into()))
        );

        assert_eq!(EndpointKind::of_process("safekeeper-1"), None);
        assert!(
            ["pageserver", "pageserver-2", "safekeeper-1", "replica-main"]
                .into_iter()
                .all(has_directory)
                && !has_directory(CONTROL_PLANE)
        );
    }

    #[test]
    fn a_role_has_one_name_everywhere() {
        for role in Role::value_variants() {
            assert_eq!(serde_json::to_value(role).unwrap(), role.name());
            assert_eq!(role.to_possible_value().unwrap().get_name(), role.name());
        }
    }
}
