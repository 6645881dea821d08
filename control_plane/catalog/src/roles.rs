//! The roles that the processes of a cluster have, and what each process is called.
//!
//! The id of a process is unique in its cluster: `control-plane`, `pageserver`, `pageserver-1`,
//! `safekeeper-1`, `endpoint-main`, `replica-main`. `varve status` shows it, and it names the
//! process's directory and its files in `run/` (see `processes`).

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

/// A branch may have two endpoints: one that writes, and a read replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EndpointKind {
    /// It writes.
    Primary,
    /// It follows what is committed, and answers queries.
    Replica,
}

impl EndpointKind {
    /// Both kinds.
    pub const ALL: [EndpointKind; 2] = [EndpointKind::Primary, EndpointKind::Replica];

    fn prefix(self) -> &'static str {
        match self {
            EndpointKind::Primary => "endpoint-",
            EndpointKind::Replica => "replica-",
        }
    }

    /// The id of the process that is this endpoint of a branch. It is safe as the name of a file.
    pub fn process_id(self, branch: &str) -> String {
        [self.prefix(), &branch_name::encode(branch)].concat()
    }

    /// The inverse of [`EndpointKind::process_id`]: which endpoint of which branch the process `id`
    /// is, if it is one.
    pub fn of_process(id: &str) -> Option<(EndpointKind, String)> {
        EndpointKind::ALL
            .into_iter()
            .find_map(|kind| Some((kind, branch_name::decode(id.strip_prefix(kind.prefix())?)?)))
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
            Some((EndpointKind::Replica, "main".into()))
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
