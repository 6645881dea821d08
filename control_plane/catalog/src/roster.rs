//! Which nodes a cluster has, as a value. No IO: `roster_store` keeps it in the object store.
//!
//! It holds no secret: only public keys, hashes, and the password in encrypted form.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail, ensure};
use serde::{Deserialize, Serialize};
use types::{NodeId, PageserverId, TenantId};
use values::{Peer, PublicKey};

use crate::addresses::{self, FIRST_BRANCH_PORT, NODE_PORT, PORTS_PER_NODE};
use crate::feature_level::{FeatureLevel, RecordedLevel};

/// Fewer safekeepers do not survive the loss of one.
pub const SAFEKEEPERS_MIN: usize = 3;
/// A project stays with its pageserver, and only whole pageservers move. With two for each node,
/// the work of a lost node is shared by two others, and a new node can take some over.
const PAGESERVERS_PER_NODE: u32 = 2;
/// Every node talks to every other one several times a second.
const NODES_MAX: usize = 100;

/// Something that a node does.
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
pub enum NodeRole {
    /// It is a member of the WAL quorum.
    Safekeeper,
    /// It may run pageservers.
    Pageserver,
    /// It may run endpoints.
    #[value(alias = "computes")]
    Compute,
    /// It may be the one that answers the management API, and moves what was on a lost host.
    Control,
    /// It leads clients to the endpoints.
    Proxy,
}

/// What its owner wants of a node.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum NodeState {
    /// It does all that its roles say.
    Active,
    /// Endpoints and pageservers leave it. Its safekeeper stays.
    Drained,
    /// Its safekeeper leaves too, and then it is forgotten.
    Leaving,
}

/// One node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEntry {
    /// Its number. Nodes and safekeepers share one sequence, and no number is used twice.
    pub node_id: NodeId,
    /// Its owner's name for it.
    pub name: String,
    /// The name or IP address at which clients and other nodes reach its host.
    pub address: String,
    /// The port at which other nodes reach it; 0 if it is [standalone](Roster::is_standalone).
    pub port: u16,
    /// Its folder on its host, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dir: Option<String>,
    /// Its safekeepers, if it can have several. Commands then add, remove and admit them.
    /// Otherwise it has one with its own number, which is admitted automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub safekeepers: Option<Vec<NodeId>>,
    /// Hosts that may fail together are in one zone.
    pub zone: Option<String>,
    /// What it does.
    pub roles: BTreeSet<NodeRole>,
    /// What its owner wants of it.
    pub state: NodeState,
    /// It is drained only until its next start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_drained_for_restart: bool,
    /// SHA-256 of the ticket in its configuration file.
    pub ticket_hash: String,
    /// Its key for TLS; absent until its first start.
    pub key: Option<PublicKey>,
    /// Whether its computes can use FUSE, as of its last start.
    pub has_fuse: bool,
    /// The version of Varve that it started last.
    pub version: Option<String>,
    /// What that version can do. Use [`NodeEntry::is_below`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<RecordedLevel>,
    /// The public halves of the keys with which it signs tokens, by their generation.
    pub token_keys: BTreeMap<u32, String>,
    /// The generation of the key with which the tokens of all its processes are signed.
    pub signs_with: u32,
    /// Fields that only a newer program knows (hazard H-N18).
    #[serde(flatten)]
    pub unknown: serde_json::Map<String, serde_json::Value>,
}

impl NodeEntry {
    /// Whether it has this role.
    pub fn is(&self, role: NodeRole) -> bool {
        self.roles.contains(&role)
    }

    /// Records that the node has started with this program, whose version is `version`.
    pub fn record_version(&mut self, version: &str) {
        self.version = Some(version.into());
        self.feature_level =
            Some(RecordedLevel { level: FeatureLevel::OWN, version: version.into() });
        // Nodes of the oldest level look for this field before they accept a name like `feature/x`.
        self.unknown.insert("encodes_names".into(), true.into());
    }

    /// Whether the node has last started with a version that lacks `level`.
    pub fn is_below(&self, level: FeatureLevel) -> bool {
        let lacks_it = |version| FeatureLevel::of(version, self.feature_level.as_ref()) < level;
        self.key.is_some() && self.version.as_deref().is_some_and(lacks_it)
    }

    /// The numbers of its safekeepers.
    pub fn safekeeper_ids(&self) -> &[NodeId] {
        match &self.safekeepers {
            Some(listed) => listed,
            None if self.is(NodeRole::Safekeeper) => std::slice::from_ref(&self.node_id),
            None => &[],
        }
    }

    /// How to call it, once it has started.
    pub fn peer(&self) -> Option<Peer> {
        Some(Peer {
            address: addresses::with_port(&self.address, self.port),
            key: (self.port != 0).then_some(self.key.clone()?)?,
        })
    }

    /// Undoes [`Roster::drain_for_restart`].
    pub fn end_drain_for_restart(&mut self) {
        if std::mem::take(&mut self.is_drained_for_restart) && self.state == NodeState::Drained {
            self.state = NodeState::Active;
        }
    }

    /// Whether it is to be a member of the quorum.
    pub fn should_vote(&self) -> bool {
        self.is(NodeRole::Safekeeper) && self.state != NodeState::Leaving
    }
}

/// What `varve node add` is told.
#[derive(Clone, Debug)]
pub struct NewNode {
    /// See [`NodeEntry::name`].
    pub name: String,
    /// See [`NodeEntry::address`].
    pub address: String,
    /// See [`NodeEntry::dir`].
    pub dir: Option<String>,
    /// See [`NodeEntry::zone`].
    pub zone: Option<String>,
    /// See [`NodeEntry::roles`].
    pub roles: BTreeSet<NodeRole>,
    /// See [`NodeEntry::ticket_hash`].
    pub ticket_hash: String,
    /// Whether it may share its host or zone with another member of the quorum.
    pub force: bool,
    /// Whether it takes the place of the node with its name: another host, or the same with another
    /// file.
    pub replace: bool,
}

/// All nodes, and what they must agree on before there is a catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// Counts the changes; also the object's number in the bucket.
    pub version: u64,
    /// Random, so that two objects with the same version can be told apart (hazards H-D10, H-N4).
    pub nonce: u64,
    /// The tenant whose data the cluster holds.
    pub tenant_id: TenantId,
    /// What Postgres keeps of the first superuser's password (SCRAM-SHA-256).
    pub password_verifier: String,
    /// That password, encrypted with a key that only nodes have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted_password: Option<String>,
    /// Whether bootstrap enables page checksums.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub data_checksums: bool,
    /// The cluster's retention period.
    pub history_seconds: u64,
    /// By rising number.
    pub nodes: Vec<NodeEntry>,
    /// The highest number that a node ever got.
    pub node_id_last: NodeId,
    /// The node of the first pageserver. Use [`Roster::node_of_pageserver`].
    pub pageserver: Option<NodeId>,
    /// The nodes of the other pageservers.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub further_pageservers: BTreeMap<PageserverId, NodeId>,
    /// Endpoints and pageservers are to move until the nodes have about the same number.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rebalancing: bool,
    /// The generation of keys with which all nodes are to sign tokens.
    pub key_generation: u32,
    /// Keys of lower generations are no longer accepted.
    pub key_generation_min: u32,
    /// Fields that only a newer program knows (hazard H-N18).
    #[serde(flatten)]
    pub unknown: serde_json::Map<String, serde_json::Value>,
}

impl Roster {
    /// The roster of a cluster without nodes.
    pub fn new(tenant_id: TenantId, password_verifier: String, history_seconds: u64) -> Roster {
        Roster {
            version: 1,
            nonce: 0,
            tenant_id,
            password_verifier,
            history_seconds,
            nodes: vec![],
            node_id_last: NodeId(0),
            pageserver: None,
            further_pageservers: BTreeMap::new(),
            encrypted_password: None,
            data_checksums: false,
            is_rebalancing: false,
            key_generation: 1,
            key_generation_min: 1,
            unknown: serde_json::Map::new(),
        }
    }

    /// The node with this number.
    pub fn node(&self, id: NodeId) -> Option<&NodeEntry> {
        self.nodes.iter().find(|node| node.node_id == id)
    }

    /// The node that a pageserver is given to.
    pub fn node_of_pageserver(&self, id: PageserverId) -> Option<NodeId> {
        if id.is_first() { self.pageserver } else { self.further_pageservers.get(&id).copied() }
    }

    /// Gives a pageserver to a node, or takes it from its node.
    pub fn place_pageserver(&mut self, id: PageserverId, node_id: Option<NodeId>) {
        match node_id {
            _ if id.is_first() => self.pageserver = node_id,
            Some(node_id) => _ = self.further_pageservers.insert(id, node_id),
            None => _ = self.further_pageservers.remove(&id),
        }
    }

    /// The pageservers that have a node, each with that node.
    pub fn pageservers(&self) -> impl Iterator<Item = (PageserverId, NodeId)> {
        let first = self.pageserver.map(|node_id| (PageserverId::FIRST, node_id));
        first.into_iter().chain(self.further_pageservers.iter().map(|(id, node)| (*id, *node)))
    }

    /// The pageservers that are given to a node.
    pub fn pageservers_on(&self, node_id: NodeId) -> impl Iterator<Item = PageserverId> {
        self.pageservers().filter(move |(_, owner)| *owner == node_id).map(|(id, _)| id)
    }

    /// Over how many pageservers new projects are spread.
    pub fn pageservers_max(&self) -> u32 {
        let is_host = |node: &&NodeEntry| node.is(NodeRole::Pageserver) && node.key.is_some();
        match self.nodes.iter().filter(is_host).count() as u32 {
            0 | 1 => 1,
            hosts => PAGESERVERS_PER_NODE * hosts,
        }
    }

    /// Whether the cluster is one node that no other can call.
    pub fn is_standalone(&self) -> bool {
        matches!(self.nodes.as_slice(), [only] if only.port == 0)
    }

    /// The number of the node that has this safekeeper. Only the node that has founded the cluster
    /// can have one with another number than its own.
    pub fn node_of_safekeeper(&self, id: NodeId) -> NodeId {
        let has_it =
            |first: &&NodeEntry| self.is_standalone() || first.safekeeper_ids().contains(&id);
        self.nodes.first().filter(has_it).map_or(id, |first| first.node_id)
    }

    /// The node with this number, to be changed.
    pub fn node_mut(&mut self, id: NodeId) -> anyhow::Result<&mut NodeEntry> {
        self.nodes
            .iter_mut()
            .find(|node| node.node_id == id)
            .context("the node was removed from the cluster")
    }

    /// The node with this name.
    pub fn named(&self, name: &str) -> anyhow::Result<&NodeEntry> {
        self.nodes
            .iter()
            .find(|node| node.name == name)
            .with_context(|| format!("there is no node '{name}': 'varve node list' shows all"))
    }

    /// What people call the node with this number.
    pub fn name_of(&self, id: NodeId) -> String {
        self.node(id).map_or_else(|| format!("node {id}"), |node| node.name.clone())
    }

    /// The public keys whose tokens count.
    pub fn token_keys(&self) -> Vec<String> {
        self.nodes
            .iter()
            .flat_map(|node| node.token_keys.range(self.key_generation_min..))
            .map(|(_, key)| key.clone())
            .collect()
    }

    /// Adds a node that has not started yet. One that replaces another gets its number, and so its
    /// seat in the quorum, but none of its keys.
    pub fn add(&mut self, new: &NewNode) -> anyhow::Result<NodeEntry> {
        let NewNode { name, address, dir, zone, mut roles, ticket_hash, force, replace } =
            new.clone();
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
        ensure!(
            name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
                && name.len() <= 63
                && name.chars().all(is_plain),
            "'{name}' cannot be a node's name: use up to 63 letters, digits, '-', '_' and '.', \
             beginning with a letter or digit"
        );

        ensure!(
            !self.is_standalone(),
            "other hosts cannot reach this cluster yet: run 'varve up --address HOST' on its \
             machine first"
        );

        let former = if replace { Some(self.named(&name)?.clone()) } else { None };
        if let Some(former) = &former {
            ensure!(
                former.safekeepers.is_none(),
                "'{name}' was made by 'varve up': add a node with another name, and remove this one"
            );
            let keeps_vote =
                former.is(NodeRole::Safekeeper) == roles.contains(&NodeRole::Safekeeper);
            ensure!(
                keeps_vote,
                "a node with a safekeeper can only be replaced by one that also has a safekeeper, \
                 and a node without one only by a node without one"
            );
            self.nodes.retain(|node| node.name != name);
        }

        ensure!(
            self.named(&name).is_err(),
            "there is a node '{name}' already: to give it another file or host, use --replace"
        );
        ensure!(self.nodes.len() < NODES_MAX, "a cluster has at most {NODES_MAX} nodes");

        let address = addresses::check_host(&address)?;
        let neighbours: Vec<&NodeEntry> =
            self.nodes.iter().filter(|node| node.address == address).collect();

        let is_full =
            self.nodes.iter().filter(|node| node.should_vote()).count() >= consensus::MEMBERS_MAX;
        ensure!(
            !is_full || !roles.contains(&NodeRole::Safekeeper),
            "the quorum has all the members that it can have: leave the safekeeper out of --roles"
        );
        if roles.contains(&NodeRole::Safekeeper) && !force {
            self.check_apart(&address, zone.as_deref())?;
        }

        // One host has one port 5432.
        if neighbours.iter().any(|node| node.is(NodeRole::Proxy)) {
            roles.remove(&NodeRole::Proxy);
        }

        let mut ports =
            (NODE_PORT..FIRST_BRANCH_PORT - PORTS_PER_NODE).step_by(PORTS_PER_NODE.into());
        let port = ports
            .find(|port| neighbours.iter().all(|node| node.port != *port))
            .context("that host has too many nodes")?;

        self.node_id_last = NodeId(self.node_id_last.0 + u32::from(former.is_none()));
        let node = NodeEntry {
            node_id: former.as_ref().map_or(self.node_id_last, |former| former.node_id),
            name,
            address,
            port,
            dir,
            safekeepers: None,
            zone,
            roles,
            state: NodeState::Active,
            is_drained_for_restart: false,
            ticket_hash,
            key: None,
            has_fuse: false,
            feature_level: None,
            version: former.and_then(|former| former.version),
            token_keys: BTreeMap::new(),
            signs_with: 0,
            unknown: serde_json::Map::new(),
        };

        self.nodes.push(node.clone());
        self.nodes.sort_by_key(|node| node.node_id);
        Ok(node)
    }

    /// As [`Roster::add`], and safe to repeat: a node that has this ticket already stays as it is,
    /// and goes on running (hazard H-V16).
    pub fn join(&mut self, new: &NewNode) -> anyhow::Result<()> {
        let Ok(old) = self.named(&new.name) else {
            return self.add(&NewNode { replace: false, ..new.clone() }).map(drop);
        };
        if old.ticket_hash == new.ticket_hash {
            return Ok(());
        }

        ensure!(
            new.replace,
            "the cluster has a node '{}' at {}, with another address or other roles, or made by \
             'varve node add'. If this is the wrong cluster, choose another prefix in the bucket. \
             If that node is gone, --replace takes its place",
            old.name,
            old.address
        );
        self.add(new).map(drop)
    }

    /// A safekeeper's node that shows this to be the cluster of another installation: there are
    /// some, and none is named like `name`, but for the number at its end.
    pub fn of_other_installation(&self, name: &str) -> Option<&NodeEntry> {
        let stem =
            |name: &str| name.trim_end_matches(|letter: char| letter.is_ascii_digit()).to_owned();
        let mut voting = self.nodes.iter().filter(|node| node.should_vote());
        let has_sibling = voting.clone().any(|node| stem(&node.name) == stem(name));
        if has_sibling { None } else { voting.next() }
    }

    /// The nodes `PREFIX-N` whose N is `count` or more, the highest first.
    pub fn numbered_from(&self, prefix: &str, count: u32) -> Vec<String> {
        let numbered = |node: &NodeEntry| {
            let number = node.name.strip_prefix(prefix)?.strip_prefix('-')?.parse::<u32>().ok()?;
            (number >= count).then(|| (number, node.name.clone()))
        };
        let all = BTreeSet::from_iter(self.nodes.iter().filter_map(numbered));
        all.into_iter().rev().map(|(_, name)| name).collect()
    }

    /// Drains a node until its next start. One that is drained or leaving already stays so.
    pub fn drain_for_restart(&mut self, name: &str) -> anyhow::Result<NodeId> {
        let NodeEntry { node_id, state, .. } = *self.named(name)?;
        if state == NodeState::Active {
            self.set_state(name, NodeState::Drained)?;
            self.node_mut(node_id)?.is_drained_for_restart = true;
        }
        Ok(node_id)
    }

    /// Refuses a host or zone that already has a member of the quorum.
    fn check_apart(&self, address: &str, zone: Option<&str>) -> anyhow::Result<()> {
        for other in self.nodes.iter().filter(|node| node.should_vote()) {
            let place = match zone {
                _ if other.address == address => format!("on the host {address}"),
                Some(zone) if other.zone.as_deref() == Some(zone) => {
                    format!("in the zone '{zone}'")
                }
                _ => continue,
            };
            bail!(
                "the safekeeper of '{}' is {place} already, and two votes would be lost together. \
                 Choose another place, leave the safekeeper out of --roles, or use --force",
                other.name
            );
        }
        Ok(())
    }

    /// Sets the desired state of a node. Refused if the others could not do its work.
    pub fn set_state(&mut self, name: &str, state: NodeState) -> anyhow::Result<NodeId> {
        let node = self.named(name)?.clone();
        let others = || {
            self.nodes.iter().filter(|other| other.node_id != node.node_id && other.key.is_some())
        };

        let has_started = node.version.is_some();
        let needed: &[NodeRole] = match state {
            NodeState::Active => &[],
            NodeState::Drained => &[NodeRole::Pageserver, NodeRole::Compute],
            NodeState::Leaving => &[NodeRole::Pageserver, NodeRole::Compute, NodeRole::Control],
        };
        for role in needed.iter().filter(|role| has_started && node.is(**role)) {
            ensure!(
                others().any(|other| other.is(*role) && other.state == NodeState::Active),
                "no other node can take over the role {} of '{name}': add one first, or resume one",
                format!("{role:?}").to_lowercase()
            );
        }

        if state == NodeState::Leaving && has_started && node.should_vote() {
            let voting = others().filter(|other| other.should_vote());
            let left: usize = voting.map(|other| other.safekeeper_ids().len()).sum();
            ensure!(
                left >= SAFEKEEPERS_MIN,
                "without '{name}' the quorum would have {left} members and would stop if one more \
                 failed: add a node and start it first. To shut out a stolen host at once, give \
                 its name to another one with 'varve node add {name} --replace'"
            );
        }

        let entry = self.node_mut(node.node_id)?;
        (entry.state, entry.is_drained_for_restart) = (state, false);
        // A node that never started has nothing that could leave.
        self.nodes.retain(|node| node.version.is_some() || node.state != NodeState::Leaving);
        Ok(node.node_id)
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::testing::{new_node, roster_of};

    #[test]
    fn a_level_counts_only_for_the_version_that_has_recorded_it() {
        let mut node = roster_of(1).nodes.remove(0);
        node.record_version("0.2.0+new");
        for (version, expected) in [
            ("0.2.0+new", [false, false]),
            ("0.2.0+980f504", [false, true]),
            ("0.1.0", [true, true]),
        ] {
            node.version = Some(version.into());
            let levels = [FeatureLevel::OLDEST, FeatureLevel::OWN];
            assert_eq!(levels.map(|level| node.is_below(level)), expected, "{version}");
        }
    }

    #[test]
    fn two_votes_in_one_place_need_force() {
        let mut roster = roster_of(1);
        assert!(
            roster
                .add(&new_node("b", "HOST1"))
                .unwrap_err()
                .to_string()
                .contains("on the host host1")
        );
        let forced = roster.add(&NewNode { force: true, ..new_node("b", "host1") }).unwrap();
        assert!(forced.port != NODE_PORT && !forced.is(NodeRole::Proxy));

        let in_zone = |name: &str| NewNode { zone: Some("rack".into()), ..new_node(name, name) };
        roster.add(&in_zone("c")).unwrap();
        assert!(roster.add(&in_zone("d")).unwrap_err().to_string().contains("in the zone 'rack'"));
        roster.add(&NewNode { roles: [NodeRole::Compute].into(), ..in_zone("d") }).unwrap();
    }

    /// Hazard H-V16.
    #[test]
    fn joining_again_changes_nothing_and_shuts_out_nobody() {
        let mut roster = roster_of(3);
        let before = roster.clone();
        for replace in [false, true] {
            roster.join(&NewNode { replace, ..new_node("n2", "host2") }).unwrap();
            assert_eq!(roster, before);
        }

        let other = NewNode { ticket_hash: "other".into(), ..new_node("n2", "elsewhere") };
        assert!(roster.join(&other).unwrap_err().to_string().contains("at host2"));
        assert_eq!(roster, before);
        roster.join(&NewNode { replace: true, ..other }).unwrap();
        assert_eq!(roster.node(NodeId(2)).unwrap().address, "elsewhere");

        roster.join(&NewNode { replace: true, ..new_node("n4", "host4") }).unwrap();
        assert_eq!(roster.nodes.len(), 4);
    }

    #[test]
    fn a_start_ends_only_the_drain_that_was_for_it() {
        let state_after = |change: fn(&mut Roster) -> anyhow::Result<NodeId>| {
            let mut roster = roster_of(4);
            change(&mut roster).unwrap();
            roster.nodes[0].end_drain_for_restart();
            roster.nodes[0].state
        };
        assert_eq!(state_after(|roster| roster.drain_for_restart("n1")), NodeState::Active);

        let earlier = state_after(|roster| {
            roster.set_state("n1", NodeState::Drained)?;
            roster.drain_for_restart("n1")
        });
        let later = state_after(|roster| {
            roster.drain_for_restart("n1")?;
            roster.set_state("n1", NodeState::Drained)
        });
        let leaving = state_after(|roster| {
            roster.set_state("n1", NodeState::Leaving)?;
            roster.drain_for_restart("n1")
        });
        assert_eq!([earlier, later], [NodeState::Drained; 2]);
        assert_eq!(leaving, NodeState::Leaving);
    }

    #[test]
    fn shrinking_names_only_the_pods_of_one_set() {
        let mut roster = roster_of(0);
        for name in ["db-0", "db-2", "db-10", "db-3", "db-x-4", "db5", "other-db-6"] {
            roster.add(&new_node(name, name)).unwrap();
        }
        assert_eq!(roster.numbered_from("db", 2), ["db-10", "db-3", "db-2"]);
        assert!(roster.of_other_installation("db-11").is_none());
        assert!(roster.of_other_installation("third-db-0").is_some());
    }

    #[test]
    fn a_replacement_has_the_number_and_none_of_the_keys() {
        let mut roster = roster_of(3);
        roster.nodes[1].token_keys.insert(1, "old".into());
        assert!(
            roster.add(&new_node("n2", "host2")).unwrap_err().to_string().contains("--replace")
        );

        let new = roster.add(&NewNode { replace: true, ..new_node("n2", "host2") }).unwrap();
        assert_eq!(
            (new.node_id, new.key, roster.token_keys().len(), roster.nodes.len()),
            (NodeId(2), None, 0, 3)
        );
    }

    #[test]
    fn a_node_leaves_only_if_the_others_can_do_without_it() {
        let mut roster = roster_of(4);
        roster.set_state("n1", NodeState::Leaving).unwrap();
        assert!(
            roster
                .set_state("n2", NodeState::Leaving)
                .unwrap_err()
                .to_string()
                .contains("2 members")
        );

        roster.set_state("n2", NodeState::Drained).unwrap();
        roster.set_state("n3", NodeState::Drained).unwrap();
        assert!(
            roster
                .set_state("n4", NodeState::Drained)
                .unwrap_err()
                .to_string()
                .contains("no other node")
        );
    }

    #[test]
    fn a_node_that_never_started_is_gone_at_once_and_its_number_with_it() {
        let mut roster = roster_of(0);
        roster.add(&new_node("a", "a")).unwrap();
        roster.set_state("a", NodeState::Leaving).unwrap();
        assert_eq!(roster.add(&new_node("a", "a")).unwrap().node_id, NodeId(2));
    }
}
