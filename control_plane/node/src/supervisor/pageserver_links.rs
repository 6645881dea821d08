//! Lets the running computes of a project follow it to another pageserver.
//!
//! A compute of a further project connects to sockets that are named after that project. They are
//! symbolic links to the sockets that lead to its pageserver. A compute that loses its connection
//! connects again, and so finds the new one.
//!
//! # Crash story
//! Each link is replaced in one step, and a round repeats what the last has not completed. The
//! links stay while computes outlive their node, and the next node finds them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use catalog::Catalog;
use catalog::project::Project;
use planner::observed::view::View;
use wire::client::Address;
use wire::nodes::Node;

use crate::shared::blocking;
use crate::shared::state::SharedState;

const PREFIX: &str = "project-";
/// The interval between two rounds. One also follows the end of each move that this node has seen.
const INTERVAL: Duration = Duration::from_secs(3);

/// The addresses that the computes of the project with this `number` are given.
fn addresses(state: &SharedState, number: u32) -> Node {
    let [listen_pg, listen_http] = ["pg", "http"].map(|kind| format!("{PREFIX}{number}.{kind}"));
    Node { node_id: state.node.id(), listen_pg, listen_http }
}

/// The socket files of `node`.
fn files(state: &SharedState, node: &Node) -> [PathBuf; 2] {
    [&node.listen_pg, &node.listen_http].map(|one| match state.cluster.sockets().address(one) {
        Address::Unix(file) | Address::Role(file) => file,
        Address::Tcp(_) => unreachable!("a cluster has a folder of sockets"),
    })
}

/// Makes the links of `project` lead to its pageserver, and returns their addresses. It blocks.
pub fn link(state: &SharedState, project: &Project) -> io::Result<Node> {
    let own = addresses(state, project.number);
    let targets = files(state, &state.storage.route_to_pageserver(project.pageserver));
    for (link, target) in files(state, &own).iter().zip(&targets) {
        let target = Path::new(target.file_name().unwrap_or_default());
        if fs::read_link(link).is_ok_and(|present| present == target) {
            continue;
        }
        let new = link.with_added_extension(format!("{:08x}", rand::random::<u32>()));
        std::os::unix::fs::symlink(target, &new)?;
        fs::rename(new, link)?;
    }
    state.linked_projects.lock().insert(project.number);
    Ok(own)
}

/// Keeps the links up to date for as long as the node runs.
pub async fn run(state: Arc<SharedState>) {
    let mut job = state.jobs.add("lead its endpoints to their pageservers", INTERVAL);
    let moving = |view: &View| {
        let watched = view.catalog.iter().flat_map(|catalog| catalog.projects.watched());
        Vec::from_iter(watched.filter_map(|project| project.moving))
    };
    let mut is_first_round = true;
    loop {
        let view = state.node.view();
        let before = moving(&view);
        let own = state.clone();
        let round = blocking::run(move || {
            if is_first_round {
                own.linked_projects.lock().extend(find_linked(&own.cluster.socket_dir())?);
            }
            view.catalog.iter().try_for_each(|catalog| follow(&own, catalog))
        });
        let round = async { round.await.inspect(|()| is_first_round = false) };
        let has_changed = state.node.until(|view| (moving(view) != before).then_some(()));
        job.round_until(round, has_changed).await;
    }
}

/// The numbers of the projects that have links in `dir`.
fn find_linked(dir: &Path) -> io::Result<BTreeSet<u32>> {
    let number = |entry: fs::DirEntry| {
        entry.file_name().to_str()?.strip_prefix(PREFIX)?.split('.').next()?.parse().ok()
    };
    Ok(fs::read_dir(dir)?.flatten().filter_map(number).collect())
}

/// Mends the links that do not fit the `catalog`, and removes those of projects that are gone.
fn follow(state: &SharedState, catalog: &Catalog) -> anyhow::Result<()> {
    let mut left = state.linked_projects.lock().clone();
    for project in catalog.projects.all().filter(|project| left.remove(&project.number)) {
        link(state, project)?;
    }
    // A project with a higher number is newer than this catalog.
    for number in left.into_iter().filter(|number| *number <= catalog.pg_timeline_id_last.0) {
        state.linked_projects.lock().remove(&number);
        for file in files(state, &addresses(state, number)) {
            let _ = fs::remove_file(file);
        }
    }
    Ok(())
}
