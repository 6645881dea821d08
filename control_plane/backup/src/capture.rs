//! Copies one project: timeline by timeline, and again until `rules` finds that they fit together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use archive::{Archive, Listed, Segment};
use async_trait::async_trait;
use catalog::Catalog;
use catalog::backup_changes::ProjectPart;
use catalog::branch::{Branch, Recovery};
use futures::{StreamExt as _, stream};
use layers::{ManifestCopy, Outline};
use tokio::time::{Instant, sleep};
use types::{Backoff, Lsn, TimelineId};

use crate::copier::{Copier, Failure};
use crate::record::{Basis, Index, Object, TimelineCopy};
use crate::repository::pack;
use crate::rules::{self, Beginning, Copies, Ends};
use crate::transfer::OBJECTS_MAX;

/// How often the timelines of a project are compared before it is given up.
const ROUNDS_MAX: usize = 24;
/// Timelines of one project that are copied at the same time.
const TIMELINES_MAX: usize = 16;
/// Longest wait for WAL to be archived. That takes half a minute, or twice that if the safekeeper
/// whose turn it is has died.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(90);
/// Longest wait for the recoveries of a project.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const ARCHIVE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

/// What a backup asks the running cluster.
#[async_trait]
pub trait Cluster: Sync {
    /// Its newest catalog.
    async fn catalog(&self) -> anyhow::Result<Arc<Catalog>>;
    /// Where the committed WAL of these timelines ends, or that of all. One for which too few
    /// safekeepers answer is left out.
    async fn ends(&self, selection: Option<&[TimelineId]>) -> BTreeMap<TimelineId, Lsn>;
    /// Whether the branch's primary may change its slots or its settings, which writes no WAL.
    fn is_awake(&self, branch: &Branch) -> bool;
    /// Checks the files of replication slots.
    fn check_slots(&self, files: &[u8]) -> Result<(), String>;
}

/// What all projects of one backup share.
pub struct Capture<'a> {
    pub cluster: &'a dyn Cluster,
    pub beginning: &'a Beginning,
    pub copier: &'a Copier<'a>,
    pub archive: Archive,
    /// The damage that costs only history, for people.
    pub warnings: parking_lot::Mutex<BTreeSet<String>>,
}

fn unreadable(error: impl std::fmt::Display) -> Failure {
    Failure::Unreadable(format!("{error:#}"))
}

/// The results of all, or else the worst failure.
fn all_of<T>(outcomes: Vec<Result<T, Failure>>) -> Result<Vec<T>, Failure> {
    let rank = |failure: &&Failure| match failure {
        Failure::Fatal(_) => 0,
        Failure::Outdated(_) => 1,
        Failure::Damaged(_) | Failure::Unreadable(_) => 2,
    };
    match outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).min_by_key(rank) {
        Some(worst) => Err(worst.clone()),
        None => Ok(outcomes.into_iter().flatten().collect()),
    }
}

/// Runs up to `limit` at a time, and begins no more once the second store has failed.
async fn run_all<T>(
    work: Vec<impl Future<Output = Result<T, Failure>>>,
    limit: usize,
) -> Vec<Result<T, Failure>> {
    let mut running = stream::iter(work).buffer_unordered(limit);
    let mut outcomes = Vec::new();
    while !matches!(outcomes.last(), Some(Err(Failure::Fatal(_))))
        && let Some(outcome) = running.next().await
    {
        outcomes.push(outcome);
    }
    outcomes
}

impl Capture<'_> {
    /// The project `name`, starting from the `copies` of an earlier backup. `None` if it is gone.
    pub async fn project(&self, name: &str, mut copies: Copies) -> Result<Option<Index>, Failure> {
        let mut later_ends = BTreeMap::new();
        let mut failed = BTreeMap::new();
        let mut reason = String::from("its timelines do not fit together");
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        for _ in 0..ROUNDS_MAX {
            self.await_recoveries(name, deadline).await?;
            let catalog = self.cluster.catalog().await.map_err(unreadable)?;
            let Some(part) = self.beginning.part_of(&catalog, name) else { return Ok(None) };
            let ends = match self.ends(&part, &mut later_ends).await {
                // The branch may have been deleted since.
                Err(_)
                    if !Arc::ptr_eq(
                        &catalog,
                        &self.cluster.catalog().await.map_err(unreadable)?,
                    ) =>
                {
                    continue;
                }
                ends => ends?,
            };
            let goals = rules::goals(&part, &ends);
            copies.retain(|id, _| goals.contains_key(id));
            let stale = rules::stale(&part, &goals, &copies);
            if stale.is_empty() {
                return Ok(Some(Index { part, timelines: copies }));
            }

            let mut work = Vec::new();
            for branch in part.branches.iter().filter(|own| stale.contains(&own.timeline_id)) {
                let id = branch.timeline_id;
                // A failure counts only if no change of the catalog explains it.
                if let Some((basis, why)) = failed.remove(&id)
                    && basis == rules::basis(&part, branch)
                {
                    return Err(Failure::Unreadable(format!(
                        "'{}': {why}",
                        branch.name_for_users()
                    )));
                }
                copies.remove(&id);
                let copying = self.timeline(&catalog, &part, branch, goals[&id]);
                work.push(async move {
                    match copying.await {
                        Err(Failure::Fatal(error)) => Err(Failure::Fatal(error)),
                        outcome => Ok((branch, outcome)),
                    }
                });
            }
            for (branch, outcome) in all_of(run_all(work, TIMELINES_MAX).await)? {
                match outcome {
                    Ok(copy) => drop(copies.insert(branch.timeline_id, copy)),
                    Err(Failure::Outdated(why)) => reason = why,
                    Err(Failure::Damaged(why) | Failure::Unreadable(why)) => {
                        failed.insert(branch.timeline_id, (rules::basis(&part, branch), why));
                    }
                    Err(fatal) => return Err(fatal),
                }
            }
        }
        Err(Failure::Unreadable(format!("it changes faster than it can be copied: {reason}")))
    }

    /// A project that has just been restored is recovered within moments.
    async fn await_recoveries(&self, name: &str, deadline: Instant) -> Result<(), Failure> {
        loop {
            let catalog = self.cluster.catalog().await.map_err(unreadable)?;
            if Instant::now() >= deadline
                || !catalog.live_branches_of(name).any(Branch::awaits_recovery)
            {
                return Ok(());
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// The ends of the timelines that have commits. `later` keeps those that had to be asked for.
    async fn ends(
        &self,
        part: &ProjectPart,
        later: &mut BTreeMap<TimelineId, (Basis, Lsn)>,
    ) -> Result<Ends, Failure> {
        let mut ends = Ends::new();
        for branch in part.branches.iter().filter(|branch| rules::has_commits(branch)) {
            let id = branch.timeline_id;
            let basis = rules::basis(part, branch);
            let known = later.get(&id).filter(|(then, _)| *then == basis).map(|(_, end)| *end);
            let mut end = self.beginning.end_of(part, branch).or(known);
            if branch.awaits_recovery() {
                return Err(unreadable(format_args!("'{}' waits for its recovery", branch.name)));
            } else if end.is_none() {
                end = self.cluster.ends(Some(&[id])).await.remove(&id);
                later.extend(end.map(|end| (id, (basis, end))));
            }
            let silent =
                || unreadable(format_args!("too few safekeepers answer for '{}'", branch.name));
            ends.insert(id, end.ok_or_else(silent)?);
        }
        Ok(ends)
    }

    /// Copies a timeline up to `goal` at least.
    async fn timeline(
        &self,
        catalog: &Catalog,
        part: &ProjectPart,
        branch: &Branch,
        goal: Lsn,
    ) -> Result<TimelineCopy, Failure> {
        let Copier { source, tenant_id, .. } = *self.copier;
        let id = branch.timeline_id;
        let manifest = ManifestCopy::read(source, tenant_id, id).await.map_err(unreadable)?;
        let outline = manifest.as_ref().map(ManifestCopy::outline);
        rules::check_manifest(branch, outline.as_ref()).map_err(unreadable)?;

        let layers = manifest.as_ref().map(|own| own.layers(tenant_id, id)).unwrap_or_default();
        self.copier.expect(layers.iter().map(|layer| (layer.key.as_str(), layer.size())));
        let copying = Vec::from_iter(layers.iter().map(|layer| {
            let own = layer.clone();
            self.copier.copy(&layer.key, layer.size(), move |file| own.verify(file))
        }));
        let mut objects = all_of(run_all(copying, OBJECTS_MAX).await)?;

        let size = catalog.system_of(branch).wal_segment_size;
        let pages = outline.as_ref().filter(|own| !own.is_deleted);
        if let Some(pages) = pages.filter(|pages| !pages.is_hidden) {
            self.await_archive(branch, size, goal.max(pages.end_lsn), pages).await?;
        }
        let (wal, end_lsn) = self.wal(id, size, pages).await?;
        if pages.is_some() && end_lsn < goal {
            return Err(unreadable(format_args!(
                "the object store has it only up to {end_lsn}, and it is committed up to {goal}. \
                 If its endpoint was killed, start that once"
            )));
        }
        objects.extend(wal);
        objects.extend(self.slots(id).await?);
        objects.sort_by(|one, other| one.key.cmp(&other.key));

        let manifest = match manifest {
            Some(manifest) => {
                let (key, bytes) = manifest.encode(tenant_id, id).map_err(unreadable)?;
                Some(Object { is_essential: true, ..self.copier.keep(&key, pack(&bytes)?).await? })
            }
            None => None,
        };
        Ok(TimelineCopy { basis: rules::basis(part, branch), outline, end_lsn, manifest, objects })
    }

    /// Waits until the archive reaches `lsn`, or has had its time. A recovery may have left a gap
    /// there, which nothing fills.
    async fn await_archive(
        &self,
        branch: &Branch,
        size: u32,
        lsn: Lsn,
        pages: &Outline,
    ) -> Result<(), Failure> {
        let resumed = match branch.recovery {
            Some(Recovery::Resumed { lsn }) => lsn.min(pages.end_lsn),
            _ => Lsn::INVALID,
        };
        if lsn <= branch.start_lsn.max(resumed) {
            return Ok(());
        }

        let Branch { timeline_id, pg_timeline_id, .. } = *branch;
        let last = Segment {
            timeline_id,
            pg_timeline_id,
            number: Lsn(lsn.0 - 1).segment_number(size),
            size,
        };
        let deadline = Instant::now() + ARCHIVE_TIMEOUT;
        let mut backoff = ARCHIVE_BACKOFF;
        while Instant::now() < deadline
            && !self.archive.reaches(last, lsn).await.map_err(unreadable)?
        {
            let catalog = self.cluster.catalog().await.map_err(unreadable)?;
            if catalog.branches.get(timeline_id).is_none_or(|now| now.deleting != branch.deleting) {
                return Err(Failure::Outdated(format!(
                    "'{}' was deleted or restored",
                    branch.name
                )));
            }
            sleep(backoff.next_delay()).await;
        }
        Ok(())
    }

    /// Copies a timeline's archive. Returns how far that reaches together with its `pages`. WAL
    /// beyond a gap is left out, since a recovery would go on from its end (hazard H-S5).
    async fn wal(
        &self,
        id: TimelineId,
        size: u32,
        pages: Option<&Outline>,
    ) -> Result<(Vec<Object>, Lsn), Failure> {
        let groups = self.archive.list_for_copy(id, size).await.map_err(unreadable)?;
        let pages_end = pages.map_or(Lsn::INVALID, |pages| pages.end_lsn);
        let begin = groups.iter().filter_map(|copies| copies.first()?.begin_lsn()).max();
        if pages.is_some_and(|pages| !pages.is_hidden && begin > Some(pages.end_lsn)) {
            return Err(Failure::Outdated("its WAL expires before its layers are copied".into()));
        }

        let firsts = groups.iter().filter_map(|copies| copies.first());
        self.copier.expect(firsts.map(|first| (first.key.as_str(), first.bytes)));
        let copying = Vec::from_iter(groups.iter().map(|copies| self.one_of(copies)));
        let mut copied =
            Vec::from_iter(all_of(run_all(copying, OBJECTS_MAX).await)?.into_iter().flatten());

        let ranges = copied.iter().map(|(listed, _)| listed.wal.clone());
        let end_lsn = archive::wal_end(pages_end, ranges).unwrap_or(pages_end);
        copied.retain(|(listed, _)| listed.wal.end <= end_lsn);
        let objects = copied.into_iter().map(|(listed, object)| {
            let is_in_last_segment = listed.wal.end.0 > pages_end.0 - pages_end.0 % u64::from(size);
            Object { is_essential: is_in_last_segment && pages_end < end_lsn, ..object }
        });
        Ok((objects.collect(), end_lsn))
    }

    /// The first of these `copies` that is intact, if any is (hazard H-S16).
    async fn one_of<'b>(
        &self,
        copies: &'b [Listed],
    ) -> Result<Option<(&'b Listed, Object)>, Failure> {
        let known = copies.iter().filter(|copy| self.copier.has(&copy.key, copy.bytes));
        let mut reason = None;
        for copy in known.chain(copies) {
            let own = copy.clone();
            match self.copier.copy(&copy.key, copy.bytes, move |wal| own.check(wal)).await {
                Err(Failure::Damaged(why)) => reason = Some(why),
                outcome => return outcome.map(|object| Some((copy, object))),
            }
        }
        self.warnings.lock().extend(reason);
        Ok(None)
    }

    /// The newest replication slots and settings of a timeline.
    async fn slots(&self, id: TimelineId) -> Result<Option<Object>, Failure> {
        let folder = format!("{}/slots/{id}/", self.copier.tenant_id);
        let mut keys = self.copier.source.list(&folder, usize::MAX).await.map_err(unreadable)?;
        let Some(key) = keys.pop() else { return Ok(None) };
        let files = self.copier.read(&key).await?;
        if let Err(what) = self.cluster.check_slots(&files) {
            self.warnings.lock().insert(format!("{key} is damaged: {what}"));
            return Ok(None);
        }
        Ok(Some(self.copier.keep(&key, files).await?))
    }
}
