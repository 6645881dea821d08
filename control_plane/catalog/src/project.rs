//! What the catalog knows of a project: a database system of its own, with a tree of branches. No
//! IO.
//!
//! The first project, `default`, is older than the others. The catalog has its [`DatabaseSystem`]
//! where released versions read it, and no [`Project`] for it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use imbl::OrdMap;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use types::{Architecture, Major, PageserverId};

use crate::clients::{Clients, is_default};
use crate::endpoint_options::Size;
use crate::import::{Import, OWNER};
use crate::refresh::Refresh;

/// Longest name of a project. With the name of a branch it still fits into a label of a host name.
const NAME_LEN_MAX: usize = 40;

/// The naming rule, as error messages state it.
pub const NAME_RULE: &str =
    "use up to 40 lower-case letters, digits, '-' and '_', and begin with a letter";

/// Whether a new project may have this name.
pub fn is_valid_name(name: &str) -> bool {
    let is_allowed = |letter| matches!(letter, 'a'..='z' | '0'..='9' | '-' | '_');
    name.starts_with(|letter: char| letter.is_ascii_lowercase())
        && name.len() <= NAME_LEN_MAX
        && name.chars().all(is_allowed)
}

/// What all branches of one project share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseSystem {
    /// Postgres's identifier of the database system.
    pub system_id: u64,
    /// Bytes in a WAL segment.
    pub wal_segment_size: u32,
    /// The major version of Postgres that has made its data.
    #[serde(default, skip_serializing_if = "Major::is_implied")]
    pub postgres_version: Major,
    /// The kind of processor that has sorted its indexes. See [`DatabaseSystem::runs_on`].
    #[serde(default, skip_serializing_if = "Architecture::is_implied")]
    pub architecture: Architecture,
    /// Postgres's settings for all its endpoints.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// What it may use.
    #[serde(default, skip_serializing_if = "Limits::is_empty")]
    pub limits: Limits,
    /// What runs on each of its new branches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch_script: Option<BranchScript>,
    /// Present if it comes from a backup, and its original may still run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<Hold>,
}

impl DatabaseSystem {
    /// Whether a Postgres on this kind of processor would find all rows.
    pub fn runs_on(&self, architecture: Architecture) -> bool {
        architecture.can_read(self.architecture, self.postgres_version)
    }
}

/// The refusal to run `project`, whose data is of the kind of processor `data`, on this machine.
pub fn other_architecture(project: &str, data: Architecture) -> String {
    let own = Architecture::OWN;
    format!(
        "the project '{project}' is for {data}, and on this host's {own} indexes of pg_trgm \
         would miss rows. Use a host with {data}, or run 'varve project set {project} \
         --architecture {own}' and then REINDEX on each branch that has such indexes"
    )
}

/// Keeps a restored project from reaching another server by itself, and what it has brought along
/// from expiring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// When it was restored.
    pub since: Timestamp,
    /// If it was restored into its own cluster: the number of the project that it comes from.
    pub original: Option<u32>,
}

/// SQL that runs on each new branch of a project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BranchScript {
    /// The database in which the project's owner runs it.
    pub database: String,
    /// The statements. They are one transaction, unless they end it themselves.
    pub sql: String,
}

/// What a project may use. An absent value means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Limits {
    /// Its branches, `main` included and temporary views of the past not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branches: Option<u64>,
    /// The clients of each endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connections: Option<u64>,
    /// The tables and indexes of each branch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// The local disk of each endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_disk_bytes: Option<u64>,
    /// The memory of each endpoint's Postgres.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// The processor time of each endpoint's Postgres, in thousandths of a core.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_millicores: Option<u64>,
}

impl Limits {
    /// Whether nothing is limited.
    pub fn is_empty(&self) -> bool {
        *self == Limits::default()
    }

    /// The largest size of an endpoint.
    pub fn ceiling(&self) -> Size {
        Size { memory_bytes: self.memory_bytes, cpu_millicores: self.cpu_millicores }
    }

    /// `size` with the values that `change` has in their place, where 0 removes one. Fails if one
    /// of them exceeds these limits, or is too small for Postgres.
    pub fn resize(&self, size: Size, change: Size) -> Result<Size, String> {
        let allowed = change.within(self.ceiling());
        let excess = match allowed {
            Size { memory_bytes: Some(most), .. } if Some(most) < change.memory_bytes => {
                Some(format!("{} MiB of memory", most >> 20))
            }
            Size { cpu_millicores: Some(most), .. } if allowed != change => {
                Some(format!("{} cores", most as f64 / 1e3))
            }
            _ => None,
        };
        if let Some(most) = excess {
            return Err(format!(
                "an endpoint of this project may have {most}: an administrator can raise that \
                 with 'varve project set'"
            ));
        }
        let as_limits = |Size { memory_bytes, cpu_millicores }| Limits {
            memory_bytes,
            cpu_millicores,
            ..Limits::default()
        };
        Ok(as_limits(size).changed_by(as_limits(change))?.ceiling())
    }

    /// These limits with those that `change` has in their place, where 0 removes one. Fails if
    /// Postgres could not work within one of them.
    pub fn changed_by(self, change: Limits) -> Result<Limits, String> {
        const MIB: u64 = 1 << 20;
        let pick = |old, new: Option<u64>, range: RangeInclusive<u64>, rule: &str| match new {
            None => Ok(old),
            Some(0) => Ok(None),
            Some(value) if range.contains(&value) => Ok(new),
            Some(_) => Err(format!("the limit on {rule}")),
        };

        let from_mib = |least| least * MIB..=1 << 60;
        Ok(Limits {
            branches: pick(
                self.branches,
                change.branches,
                1..=1_000_000,
                "branches is a million at most",
            )?,
            connections: pick(
                self.connections,
                change.connections,
                1..=10_000,
                "connections is 10,000 at most",
            )?,
            size_bytes: pick(
                self.size_bytes,
                change.size_bytes,
                from_mib(32),
                "the size is 32 MiB at least",
            )?,
            local_disk_bytes: pick(
                self.local_disk_bytes,
                change.local_disk_bytes,
                from_mib(128),
                "the local disk is 128 MiB at least",
            )?,
            memory_bytes: pick(
                self.memory_bytes,
                change.memory_bytes,
                from_mib(128),
                "memory is 128 MiB at least",
            )?,
            cpu_millicores: pick(
                self.cpu_millicores,
                change.cpu_millicores,
                50..=1_000_000,
                "the CPU lies between 0.05 and 1000 cores",
            )?,
        })
    }
}

/// A project other than the first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    /// The user's name for it.
    pub name: String,
    /// Its number, which no other project has or had.
    pub number: u32,
    /// The pageserver that has all its timelines, unless it is moving.
    #[serde(default, skip_serializing_if = "PageserverId::is_first")]
    pub pageserver: PageserverId,
    /// Present while its timelines go to another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<Move>,
    /// The version of the catalog with which its last move has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_at: Option<u64>,
    /// No other project is put on [its pageserver](Project::next_pageserver).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_alone: bool,
    /// When it was made.
    pub created_at: Timestamp,
    /// What its branches share.
    pub system: DatabaseSystem,
    /// How its first data is made.
    pub origin: Origin,
    /// Present if that data is imported. See [`Origin::has_import_owner`] for its owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<Import>,
    /// How it gets a new copy of its source; absent after a promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refresh: Option<Refresh>,
    /// Present if it is only there until a refresh gives its data to the project with this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_for: Option<String>,
    /// The system identifier before its first upgrade of Postgres, if it was made by one. The
    /// passwords that Varve generates follow from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_system_id: Option<u64>,
    /// A database that its first data has beside `postgres`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database: Option<String>,
    /// The retention period of those of its branches that have none of their own.
    pub history_seconds: u64,
    /// The extensions that its owner may create, beside those that Postgres trusts.
    pub extensions: BTreeSet<String>,
    /// What holds for its clients.
    #[serde(default, skip_serializing_if = "is_default")]
    pub clients: Clients,
    /// When it was deleted. It can be recovered until its `main` expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted_at: Option<Timestamp>,
    /// Fields that only a newer program knows (hazard H-N18).
    #[serde(flatten)]
    pub unknown: serde_json::Map<String, serde_json::Value>,
}

/// A project's way to another pageserver. See [`crate::project_moves`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// That pageserver.
    pub to: PageserverId,
    /// Higher than that of each earlier move of the project.
    pub number: u64,
}

impl Project {
    /// The pageserver that it has, or is moving to.
    pub fn next_pageserver(&self) -> PageserverId {
        self.moving.map_or(self.pageserver, |moving| moving.to)
    }

    /// The pageservers that may have timelines of it.
    fn pageservers(&self) -> impl Iterator<Item = PageserverId> {
        [self.pageserver].into_iter().chain(self.moving.map(|moving| moving.to))
    }
}

/// How a project's first data is made. None of this can change later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The role that owns its first database.
    pub owner: String,
    /// Whether that role is a superuser.
    pub owner_is_superuser: bool,
    /// Whether pages carry checksums.
    pub data_checksums: bool,
    /// The locale of its databases; absent if text sorts by code point.
    pub locale: Option<String>,
}

impl Origin {
    /// Whether the owner is the superuser that Varve adds to imported data, at the first start of
    /// each branch. An upgraded project may have another, which its data has already.
    pub fn has_import_owner(&self) -> bool {
        self.owner == OWNER && self.owner_is_superuser
    }
}

/// All projects but the first, by name. Cheap to copy.
#[derive(Clone, Debug, Default)]
pub struct Projects {
    by_name: OrdMap<Arc<str>, Arc<Project>>,
    /// How many of them each pageserver has.
    counts: OrdMap<PageserverId, usize>,
    /// The pageservers that one of them has to itself.
    reserved: BTreeSet<PageserverId>,
    /// See [`Projects::watched`].
    watched: OrdMap<Arc<str>, Arc<Project>>,
    /// Put or removed since [`Projects::take_changed`].
    changed: BTreeSet<String>,
}

impl Projects {
    /// Adds a project, or replaces the one with its name.
    pub fn put(&mut self, project: Project) {
        self.remove(&project.name);
        self.changed.insert(project.name.clone());
        project.pageservers().for_each(|id| *self.counts.entry(id).or_default() += 1);
        self.reserved.extend(project.is_alone.then(|| project.next_pageserver()));
        let project = Arc::new(project);
        let is_refreshed = project.refresh.as_ref().is_some_and(Refresh::is_automatic);
        if project.copy_for.is_some() || is_refreshed || project.moving.is_some() {
            self.watched.insert(project.name.as_str().into(), project.clone());
        }
        self.by_name.insert(project.name.as_str().into(), project);
    }

    /// Forgets a project, if it is there.
    pub fn remove(&mut self, name: &str) {
        let Some(project) = self.by_name.remove(name) else { return };
        self.changed.insert(name.to_owned());
        self.watched.remove(name);
        for id in project.pageservers() {
            if let Some(others) = self.counts.remove(&id).filter(|count| *count > 1) {
                self.counts.insert(id, others - 1);
            }
        }
        if project.is_alone {
            self.reserved.remove(&project.next_pageserver());
        }
    }

    /// The pageservers that have some of them.
    pub fn pageservers(&self) -> impl Iterator<Item = PageserverId> {
        self.counts.keys().copied()
    }

    /// How many projects a pageserver has or gets, the first project included.
    pub fn count_on(&self, id: PageserverId) -> usize {
        self.counts.get(&id).copied().unwrap_or_default() + usize::from(id.is_first())
    }

    /// Whether one project has that pageserver to itself.
    pub fn is_reserved(&self, id: PageserverId) -> bool {
        self.reserved.contains(&id)
    }

    /// How many such pageservers there are.
    pub fn count_reserved(&self) -> usize {
        self.reserved.len()
    }

    /// Of the first `count` pageservers that take further projects, the one with the fewest.
    pub fn emptiest_pageserver(&self, count: u32) -> PageserverId {
        let open = (0..count).map(PageserverId).filter(|id| !self.is_reserved(*id));
        open.min_by_key(|id| self.count_on(*id)).unwrap_or_default()
    }

    /// The first pageserver without any project.
    pub fn unused_pageserver(&self) -> PageserverId {
        (0..u32::MAX).map(PageserverId).find(|id| self.count_on(*id) == 0).unwrap_or_default()
    }

    /// The names of the projects that were put or removed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed)
    }

    /// The project with this name, also if it is deleted.
    pub fn get(&self, name: &str) -> Option<&Project> {
        self.by_name.get(name).map(Arc::as_ref)
    }

    /// All of them.
    pub fn all(&self) -> impl Iterator<Item = &Project> {
        self.by_name.values().map(Arc::as_ref)
    }

    /// Those that move or are refreshed without a command, and the temporary projects of refreshes.
    pub fn watched(&self) -> impl Iterator<Item = &Project> {
        self.watched.values().map(Arc::as_ref)
    }

    /// Those whose names sort at or after `first`.
    pub fn starting_at(&self, first: &str) -> impl Iterator<Item = &Project> + use<'_> {
        let range = (Bound::Included(Arc::<str>::from(first)), Bound::Unbounded);
        self.by_name.range::<_, Arc<str>>(range).map(|(_, project)| project.as_ref())
    }
}
