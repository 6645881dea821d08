//! Small catalogs and rosters for the tests of this crate, and of those that use it.
#![expect(clippy::unwrap_used, reason = "only tests call this")]

use clap::ValueEnum as _;
use consensus::Configuration;
use jiff::Timestamp;
use types::{Generation, Lsn, Major, NodeId, PageserverId, PgTimelineId, TenantId, TimelineId};
use values::Boundary;

use crate::CatalogError;
use crate::branch::Password;
use crate::branch::{Branch, BranchId, Position, Stage};
use crate::import::{Import, OWNER, Source};
use crate::project::{DatabaseSystem, Origin, Project};
use crate::refresh::{self, Refresh};
use crate::roster::{NewNode, NodeRole, Roster};
use crate::{Catalog, MAIN};

/// A complete branch whose timeline id consists of the byte `id`. `ancestor` is such a byte and an
/// LSN.
fn branch(name: &str, id: u8, start_lsn: u64, ancestor: Option<(u8, u64)>) -> Branch {
    let start = Boundary { lsn: Lsn(start_lsn), prev_record_lsn: Lsn(start_lsn - 8) };
    let parent_id = ancestor.map(|(id, _)| BranchId(id.into()));
    let ancestor =
        ancestor.map(|(id, lsn)| Position { timeline_id: TimelineId([id; 16]), lsn: Lsn(lsn) });
    let branch = Branch::new(
        name.into(),
        TimelineId([id; 16]),
        PgTimelineId(id.into()),
        start,
        Timestamp::UNIX_EPOCH,
    );
    Branch { ancestor, parent_id, ..branch }
}

/// `main` with its child `dev`, and that one's child `test`. Their timelines are 0101…, 0202…
/// and 0303….
pub fn catalog() -> Catalog {
    let quorum = Configuration { generation: Generation(1), members: vec![], successors: vec![] };
    let mut catalog =
        Catalog::new(TenantId([9; 16]), quorum, system(), branch("main", 1, 100, None));
    catalog.branches.put(branch("dev", 2, 200, Some((1, 200))));
    catalog.branches.put(branch("test", 3, 300, Some((2, 300))));
    Catalog {
        version: 1,
        epoch: 1,
        epoch_start: 1,
        pg_timeline_id_last: PgTimelineId(3),
        ..catalog
    }
}

fn system() -> DatabaseSystem {
    DatabaseSystem {
        system_id: 5,
        wal_segment_size: 16 << 20,
        postgres_version: Major::V17,
        architecture: Default::default(),
        settings: Default::default(),
        limits: Default::default(),
        branch_script: None,
        hold: None,
    }
}

/// Adds a project of PostgreSQL 17 that keeps an hour of history, and has no storage yet.
pub fn add_project(
    catalog: &mut Catalog,
    name: &str,
    main: TimelineId,
) -> Result<(), CatalogError> {
    add_project_on(catalog, name, main, PageserverId::FIRST)
}

/// As [`add_project`], on the given pageserver.
pub fn add_project_on(
    catalog: &mut Catalog,
    name: &str,
    main: TimelineId,
    pageserver: PageserverId,
) -> Result<(), CatalogError> {
    let origin = Origin {
        owner: "owner".into(),
        owner_is_superuser: false,
        data_checksums: false,
        locale: None,
    };
    let project = Project {
        name: name.into(),
        number: 0,
        pageserver,
        created_at: Timestamp::UNIX_EPOCH,
        system: system(),
        origin,
        import: None,
        refresh: None,
        copy_for: None,
        moving: None,
        moved_at: None,
        is_alone: false,
        first_system_id: None,
        database: None,
        history_seconds: 3600,
        extensions: Default::default(),
        clients: Default::default(),
        deleted_at: None,
        unknown: Default::default(),
    };
    catalog.add_project(project, main, Password { verifier: String::new(), encrypted: None })
}

/// Adds a project that is imported from a server on Postgres's timeline 3. Its backup has not
/// begun.
pub fn add_import(
    catalog: &mut Catalog,
    name: &str,
    main: TimelineId,
    follows: bool,
) -> Result<(), CatalogError> {
    let source = Source {
        name: "mover@source:5432/app".into(),
        encrypted_address: String::new(),
        superuser: "admin".into(),
        slot: "varve".into(),
        has_lasting_slot: false,
        insists_on_slot: false,
        rate: None,
    };
    let import =
        Import { source: Some(source), follows, ..Import::new(PgTimelineId(3), Vec::new()) };
    add_project(catalog, name, main)?;
    catalog.begin_import(main, &import);
    catalog.change_project(name, |project| project.import = Some(import))
}

/// As [`add_import`], with all that a refresh needs.
pub fn add_refreshable(
    catalog: &mut Catalog,
    name: &str,
    main: TimelineId,
    follows: bool,
) -> Result<(), CatalogError> {
    add_import(catalog, name, main, follows)?;
    catalog.change_project(name, |project| {
        project.origin.owner = OWNER.into();
        project.origin.owner_is_superuser = true;
        project.refresh = Some(Refresh::default());
    })
}

/// Adds the temporary project of the refresh `id`, unless it is there.
pub fn add_copy(
    catalog: &mut Catalog,
    id: &str,
    main: TimelineId,
    follows: bool,
    now: Timestamp,
) -> Result<(), CatalogError> {
    let target = catalog.live_project(&catalog.running_refresh(id)?.subject)?.clone();
    let name = refresh::copy_name(id);
    if catalog.projects.get(&name).is_some() {
        return Ok(());
    }
    add_refreshable(catalog, &name, main, follows)?;
    let mut copy = catalog.live_project(&name)?.clone();
    copy.become_copy_for(&target)?;
    copy.refresh = Some(Refresh { copied_at: now, ..Refresh::default() });
    catalog.projects.put(copy);
    Ok(())
}

/// Adds a draft for a restore, whose timeline id consists of the byte `id`.
pub fn add_draft(catalog: &mut Catalog, id: u8) -> TimelineId {
    let start = Boundary { lsn: Lsn(150), prev_record_lsn: Lsn(142) };
    let mut draft = catalog.next_branch(
        MAIN,
        TimelineId([id; 16]),
        TimelineId([1; 16]),
        start,
        Timestamp::UNIX_EPOCH,
    );
    draft.hide();
    catalog.branches.put(Branch { stage: Stage::Draft, ..draft });
    TimelineId([id; 16])
}

/// A request for a node with all roles.
pub fn new_node(name: &str, address: &str) -> NewNode {
    let roles = NodeRole::value_variants().iter().copied().collect();
    NewNode {
        name: name.into(),
        address: address.into(),
        dir: None,
        zone: None,
        roles,
        ticket_hash: String::new(),
        force: false,
        replace: false,
    }
}

/// Nodes `n1`, `n2`... with all roles, which have started.
pub fn roster_of(count: u32) -> Roster {
    let mut roster = Roster::new(TenantId([1; 16]), String::new(), 60);
    for number in 1..=count {
        roster.add(&new_node(&format!("n{number}"), &format!("host{number}"))).unwrap();
        let node = roster.node_mut(NodeId(number)).unwrap();
        node.key = serde_json::from_value(number.to_string().into()).unwrap();
        (node.has_fuse, node.version) = (true, Some("1".into()));
    }
    roster
}
