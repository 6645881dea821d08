//! The planner and the catalog at the largest size that Varve is meant for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use catalog::Catalog;
use catalog::branch::Stage;
use catalog::placement::SeenEndpoint;
use catalog::roles::EndpointKind;
use catalog::testing::{add_project_on, catalog, roster_of};
use consensus::Member;
use jiff::Timestamp;
use persistence::catalog_file::CatalogFile;
use planner::actions::{Action, CatalogChange};
use planner::observed::deadlines::Now;
use planner::observed::history::History;
use planner::observed::report::Report;
use planner::observed::storage::StorageReport;
use planner::observed::view::View;
use types::{Generation, Incarnation, NodeId, PageserverId, TimelineId};

const NODES: u32 = 100;
const PROJECTS: u32 = 100_000;
const LOST: NodeId = NodeId(NODES);

/// The lost node has 1,000 endpoints, and every other one 100.
fn host_of(project: u32) -> Option<NodeId> {
    match project {
        0..1000 => Some(LOST),
        _ if project < 1000 + 100 * (NODES - 1) => Some(NodeId(1 + project % (NODES - 1))),
        _ => None,
    }
}

fn large_catalog() -> Catalog {
    let mut catalog = catalog();
    let member = |id| Member { node_id: NodeId(id), incarnation: Incarnation([0; 16]) };
    catalog.quorum.members = [1, 2, 3].map(member).into();

    for number in 0..PROJECTS {
        let name = format!("p{number}");
        let id = TimelineId(u128::from(number).to_be_bytes());
        let pageserver = catalog.projects.emptiest_pageserver(2 * NODES);
        add_project_on(&mut catalog, &name, id, pageserver).unwrap();
        catalog.branches.change(id, |main| main.stage = Stage::Complete);
        if let Some(host) = host_of(number) {
            let seen = SeenEndpoint::of(catalog.main_of(&name).unwrap(), EndpointKind::Primary);
            catalog.place(&seen, host, Generation(0)).unwrap();
        }
    }
    catalog
}

/// What the first node sees when no node reaches the last one.
fn view_after_loss(catalog: Arc<Catalog>) -> View {
    let mut roster = roster_of(3);
    let model = roster.nodes[0].clone();
    roster.nodes.extend((4..=NODES).map(|id| catalog::roster::NodeEntry {
        node_id: NodeId(id),
        name: format!("n{id}"),
        ..model.clone()
    }));
    for number in 0..2 * NODES {
        roster.place_pageserver(PageserverId(number), Some(NodeId(1 + number % NODES)));
    }

    let report = Report {
        has_majority: true,
        reaches_store: true,
        catalog_version: catalog.version,
        unreachable: [LOST].into(),
        ..Report::default()
    };
    let roster = Arc::new(roster);
    let mut view = View::new(NodeId(1), roster.clone(), report.clone());
    view.set_desired(roster, Some(catalog));
    for id in (2..NODES).map(NodeId) {
        view.receive(id, [(id, Arc::new(report.clone()))].into());
    }
    view
}

/// Hazard H-V8. With `--nocapture` this prints the figures of
/// `docs/internals/rfcs/0010-projects.md`.
#[test]
fn the_thousand_endpoints_of_a_lost_host_move_evenly_in_one_put() {
    let began = Instant::now();
    let (file, snapshot) = CatalogFile::write(None, large_catalog());
    println!("a snapshot of {} MB, made in {:.1?}", snapshot.len() / 1_000_000, began.elapsed());

    let view = view_after_loss(file.catalog.clone());
    let mut history = History::default();
    let mut now = Now { clock: Timestamp::UNIX_EPOCH, uptime: Duration::ZERO };
    history.observe(&view, now);
    now.uptime += Duration::from_secs(5);

    let began = Instant::now();
    let plan = planner::plan(&view, &history, &StorageReport::default(), now);
    println!("a plan in {:.1?}", began.elapsed());

    let mut next = Catalog { version: file.catalog.version + 1, ..Catalog::clone(&file.catalog) };
    let mut gains: BTreeMap<NodeId, usize> = BTreeMap::new();
    for planned in &plan.actions {
        if let Action::Catalog(change @ CatalogChange::Place(_, target, ..)) = &planned.action {
            assert_eq!(change.apply(&mut next), Ok(true));
            *gains.entry(*target).or_default() += 1;
        }
    }
    let (after, edit) = CatalogFile::write(Some(&file), next);
    println!("an edit of {} kB", edit.len() / 1000);

    assert_eq!(gains.values().sum::<usize>(), 1000);
    assert!(gains.len() == 99 && gains.values().all(|gain| (10..=11).contains(gain)), "{gains:?}");
    assert!(!after.is_snapshot() && edit.len() < 1 << 20);
}
