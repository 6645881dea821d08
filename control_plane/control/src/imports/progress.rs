//! Where an import is, from the catalog and the last report of its follower or its worker.
//!
//! Reports are kept in memory only, by the node that takes commands. They come twice a second.

use std::time::{Duration, Instant};

use catalog::Catalog;
use catalog::branch::Branch;
use catalog::import::Import;
use catalog::operation::Operation;
use node::shared::state::SharedState;
use types::TimelineId;
use wire::http::ApiError;
use wire::import::Progress;

use super::{ImportInfo, ImportState, find};

/// An older report means that its sender has ended, or hangs.
const REPORT_AGE_MAX: Duration = Duration::from_secs(3);

/// Where the import of `project` is.
pub fn describe(
    state: &SharedState,
    catalog: &Catalog,
    project: &str,
) -> Result<ImportInfo, ApiError> {
    let (_, main) = find(catalog, project)?;
    let report = state.followers.lock().get(&main.timeline_id).cloned();
    let report = report.map(|(progress, heard_at)| (progress, heard_at.elapsed()));
    summarize(catalog, project, report)
}

/// The same, from the last `report` with its age.
fn summarize(
    catalog: &Catalog,
    project: &str,
    report: Option<(Progress, Duration)>,
) -> Result<ImportInfo, ApiError> {
    let (import, main) = find(catalog, project)?;
    let source = import.source.as_ref();
    let progress = match source {
        Some(_) => of_follower(catalog, import, main, report),
        None if import.consistent.is_none() => of_worker(catalog, project, report),
        None => None,
    };
    Ok(ImportInfo {
        project: project.into(),
        state: match import.consistent {
            _ if progress.as_ref().is_some_and(|progress| progress.has_failed) => {
                ImportState::Failed
            }
            None => ImportState::Copying,
            Some(_) if main.is_followed => ImportState::Following,
            Some(_) => ImportState::Done,
        },
        source: source.map(|source| source.name.clone()),
        lasting_slot: source
            .filter(|source| source.has_lasting_slot)
            .map(|source| source.slot.clone()),
        progress,
        consistent_lsn: import.consistent.map(|consistent| consistent.lsn),
        may_connect_out: main.may_connect_out,
        damaged_pages: import.damaged_pages.clone(),
        warnings: Vec::new(),
    })
}

fn of_follower(
    catalog: &Catalog,
    import: &Import,
    main: &Branch,
    report: Option<(Progress, Duration)>,
) -> Option<Progress> {
    // A follower that is being replaced may still report. One of version 0.1.0 names no generation.
    let report = report.filter(|(progress, _)| {
        main.placement.node_id.is_some() && !(1..main.generation.0).contains(&progress.generation)
    });
    let progress = report.map(|(progress, age)| match age < REPORT_AGE_MAX {
        true => progress,
        false => Progress {
            lag_millis: progress.lag_millis.saturating_add(age.as_millis() as u64),
            is_streaming: false,
            has_seen_end: false,
            trouble: Some("the follower does not report".into()),
            ..progress
        },
    });
    match why_not_run(catalog, import, main) {
        Some(reason) => Some(Progress { trouble: Some(reason), ..progress.unwrap_or_default() }),
        None => {
            if main.is_followed {
                progress
            } else {
                None
            }
        }
    }
}

/// `None` while an operation is running, and has not reported.
fn of_worker(
    catalog: &Catalog,
    project: &str,
    report: Option<(Progress, Duration)>,
) -> Option<Progress> {
    let is_fresh = report.as_ref().is_some_and(|(_, age)| *age < REPORT_AGE_MAX);
    // The command of an earlier version reports without an operation.
    let mut own = catalog.operations.iter().filter(|operation| operation.subject == project);
    if (is_fresh && own.clone().next().is_none()) || own.any(Operation::is_active) {
        return report.map(|(progress, _)| progress);
    }
    let trouble = format!(
        "no operation fills it. Repeat its command, or run 'varve project delete {project} --now'"
    );
    Some(Progress { trouble: Some(trouble), ..report.unwrap_or_default().0 })
}

/// The imports that are not done: that of `project`, or all.
pub fn under_way(state: &SharedState, catalog: &Catalog, project: Option<&str>) -> Vec<ImportInfo> {
    let all = catalog.projects.all().filter(|own| own.import.is_some());
    let wanted = all.filter(|own| project.is_none_or(|name| name == own.name));
    let described = wanted.filter_map(|own| describe(state, catalog, &own.name).ok());
    described.filter(|import| import.state != ImportState::Done).collect()
}

/// Why no follower is even tried for a `main` that needs one.
pub(crate) fn why_not_run(catalog: &Catalog, import: &Import, main: &Branch) -> Option<String> {
    let project = main.project();
    (import.source.is_some() && !main.placement.should_run).then(|| {
        match catalog.system(project).hold {
            Some(_) => format!("it is on hold until 'varve backup resume --project {project}'"),
            None => format!(
                "its follower is stopped: 'varve endpoint start --project {project}' starts it"
            ),
        }
    })
}

/// Keeps what the importer of the timeline `id` reports.
pub async fn note_progress(
    state: &SharedState,
    id: TimelineId,
    progress: Progress,
) -> Result<(), ApiError> {
    let catalog = state.catalog.get().await?;
    let has_importer = |branch: &Branch| {
        let is_copying = |import: &Import| import.consistent.is_none();
        !branch.deleting
            && (branch.is_followed || catalog.import_of(branch.project()).is_some_and(is_copying))
    };
    let is_wanted = |id: &TimelineId| catalog.branches.get(*id).is_some_and(has_importer);
    let mut followers = state.followers.lock();
    if followers.insert(id, (progress, Instant::now())).is_none() {
        followers.retain(|id, _| is_wanted(id));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use catalog::testing::{add_import, catalog};
    use types::{Generation, NodeId};

    use super::*;

    #[test]
    fn the_failure_of_a_follower_that_is_being_replaced_is_not_that_of_the_import() {
        let mut catalog = catalog();
        let id = TimelineId([9; 16]);
        add_import(&mut catalog, "prod", id, true).unwrap();
        let shown = |node_id, generation| {
            let mut catalog = catalog.clone();
            catalog.branches.change(id, |main| {
                (main.placement.node_id, main.placement.should_run) = (node_id, true);
                main.generation = Generation(generation);
            });
            let failure = Progress { generation: 4, has_failed: true, ..Progress::default() };
            summarize(&catalog, "prod", Some((failure, Duration::ZERO))).unwrap().state
        };

        assert_eq!(shown(Some(NodeId(1)), 4), ImportState::Failed);
        assert_eq!(shown(None, 4), ImportState::Copying);
        assert_eq!(shown(Some(NodeId(1)), 5), ImportState::Copying);
    }

    #[test]
    fn a_follower_of_the_earlier_version_is_heard() {
        let mut catalog = catalog();
        let id = TimelineId([9; 16]);
        add_import(&mut catalog, "prod", id, true).unwrap();
        catalog.branches.change(id, |main| {
            (main.placement.node_id, main.placement.should_run) = (Some(NodeId(1)), true);
            main.generation = Generation(4);
        });

        let report = r#"{"copied_bytes": 1, "total_bytes": 2, "lag_bytes": 3, "lag_millis": 4,
            "has_seen_end": false, "trouble": null, "has_failed": false}"#;
        let report = Some((serde_json::from_str(report).unwrap(), Duration::ZERO));
        assert_eq!(summarize(&catalog, "prod", report).unwrap().progress.unwrap().lag_bytes, 3);
    }
}
