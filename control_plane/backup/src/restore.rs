//! Reads a backup: into an empty store, as a project of a running cluster, or to repair one object.
//! Nothing is written to the second store.
//!
//! # Crash story
//! An empty store first gets a mark that names the backup, and its catalog last. With that mark,
//! the same restore goes on with what is missing. A timeline's manifest follows its other objects.

use std::collections::BTreeSet;

use bucket::Bucket;
use bytes::Bytes;
use catalog::backup_changes::ProjectPart;
use catalog::branch::Branch;
use catalog::project::Project;
use catalog::{Catalog, DEFAULT_PROJECT};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use layers::ManifestCopy;
use persistence::{catalog_store, roster_store};
use types::{PageserverId, TenantId, TimelineId};

use crate::envelope;
use crate::error::BackupError;
use crate::record::{Index, NodeKeys, Object, ProjectEntry, Record, RecordName};
use crate::repository::{Repository, damaged, unpack};
use crate::rules;
use crate::transfer::{OBJECTS_MAX, Progress, Transfers};

/// Projects that are restored at the same time.
const PROJECTS_MAX: usize = 32;

/// One backup, whose record has been read.
pub struct Backup {
    /// What a listing tells of it.
    pub name: RecordName,
    repository: Repository,
    record: Record,
}

/// How a project joins a running cluster.
#[derive(Clone, Copy)]
pub struct NewProject<'a> {
    /// The pageserver that it gets.
    pub pageserver: PageserverId,
    /// Random. The new ids of its timelines follow from it.
    pub salt: u64,
    /// Makes the attributes of a manifest fit that cluster.
    pub attributes: &'a (dyn Fn(&serde_json::Value) -> Result<serde_json::Value, String> + Sync),
}

impl NewProject<'_> {
    /// The id that a timeline gets.
    pub fn id_of(&self, old: TimelineId) -> TimelineId {
        TimelineId(envelope::hash(None, &[&self.salt.to_le_bytes(), &old.0]))
    }
}

/// The store that a restore fills.
struct Target<'a> {
    bucket: &'a dyn Bucket,
    tenant_id: TenantId,
    /// What an earlier attempt has put there.
    present: BTreeSet<String>,
    transfers: Transfers<'a>,
    new: Option<NewProject<'a>>,
}

impl Target<'_> {
    /// The key of an `object` there, which belongs to this timeline if to any.
    fn key_of(&self, object: &Object, id: Option<TimelineId>) -> String {
        let key = format!("{}/{}", self.tenant_id, object.key);
        match id.zip(self.new) {
            Some((id, new)) => key.replace(&id.to_string(), &new.id_of(id).to_string()),
            None => key,
        }
    }
}

impl Backup {
    /// The newest backup, or the newest that had ended `at` a time.
    pub async fn find(
        repository: Repository,
        at: Option<Timestamp>,
    ) -> Result<Backup, BackupError> {
        let names = repository.records(if at.is_some() { usize::MAX } else { 1 }).await?;
        let address = repository.address();
        let Some(name) = names.iter().find(|name| at.is_none_or(|at| name.ended_at <= at)) else {
            return Err(BackupError::Refused(match names.last() {
                None => format!(
                    "there is no backup in {address}: name what 'varve backup set' was given"
                ),
                Some(oldest) => format!(
                    "the oldest backup in {address} has ended later, at {}",
                    oldest.ended_at
                ),
            }));
        };
        let record = repository.read_record(name).await.map_err(|error| match error {
            BackupError::Damaged { .. } => BackupError::Refused(format!(
                "{error}. It has ended at {}: choose an earlier backup with --at",
                name.ended_at
            )),
            error => error,
        })?;
        Ok(Backup { name: *name, repository, record })
    }

    /// This backup, unless the restore of an earlier one into `bucket` was interrupted.
    pub async fn or_begun_in(self, bucket: &dyn Bucket) -> Result<Backup, BackupError> {
        let marks = bucket.list(&format!("{}/restored/", self.tenant_id()), 1).await?;
        let begun = marks.first().and_then(|key| key.rsplit('/').next()?.parse::<u64>().ok());
        let Some(number) = begun.filter(|number| *number != self.name.number) else {
            return Ok(self);
        };
        let names = self.repository.records(usize::MAX).await?;
        let Some(name) = names.into_iter().find(|name| name.number == number) else {
            return Ok(self);
        };
        Ok(Backup { name, record: self.repository.read_record(&name).await?, ..self })
    }

    /// The cluster of which it was made.
    pub fn tenant_id(&self) -> TenantId {
        self.record.catalog.tenant_id
    }

    /// See [`catalog::backup::Backups::series`].
    pub fn series(&self) -> u64 {
        self.record.series
    }

    /// Absent if it is not encrypted.
    pub fn node_keys(&self) -> Option<&NodeKeys> {
        self.record.node_keys.as_ref()
    }

    /// What it has of each project.
    pub fn projects(&self) -> &[ProjectEntry] {
        &self.record.projects
    }

    /// The entry of the project `name`.
    pub fn entry(&self, name: &str) -> Result<&ProjectEntry, BackupError> {
        self.projects().iter().find(|entry| entry.name == name).ok_or_else(|| {
            BackupError::Refused(format!(
                "the backup of {:.0} has no project '{name}': check that name, or choose an \
                 earlier backup with --at",
                self.name.ended_at
            ))
        })
    }

    async fn index(&self, entry: &ProjectEntry) -> Result<Index, BackupError> {
        let Some(copy) = &entry.copy else {
            let why = entry.failure.as_deref().unwrap_or_default();
            return Err(BackupError::Refused(format!("it could not be backed up: {why}")));
        };
        self.repository.read(&copy.index).await
    }

    /// Fills an empty store with the first project and those that are `wanted`, and with a catalog
    /// that it lets the caller `adjust`. Returns what is damaged or missing in the backup.
    pub async fn fill(
        &self,
        bucket: &dyn Bucket,
        wanted: impl Fn(&str) -> bool,
        adjust: impl FnOnce(&mut Catalog) -> anyhow::Result<()>,
        progress: &Progress,
    ) -> Result<Vec<String>, BackupError> {
        let tenant_id = self.tenant_id();
        let present = self.claim(bucket).await?;
        let target =
            &Target { bucket, tenant_id, present, transfers: Transfers::new(progress), new: None };
        let entries =
            self.projects().iter().filter(|own| own.name == DEFAULT_PROJECT || wanted(&own.name));
        target
            .transfers
            .expect(entries.clone().filter_map(|own| Some(own.copy.as_ref()?.bytes)).sum());

        let restoring =
            Vec::from_iter(entries.map(|entry| self.restore_or_leave_out(target, entry)));
        let restored: Vec<_> = stream::iter(restoring).buffered(PROJECTS_MAX).try_collect().await?;
        let (parts, damage): (Vec<_>, Vec<_>) = restored.into_iter().unzip();
        let mut parts = Vec::from_iter(parts.into_iter().flatten());
        let mut damage = damage.concat();
        if parts.iter().all(|part| part.project.is_some()) {
            let main = Branch { ancestor: None, ..self.record.main.clone() };
            parts.push(ProjectPart { project: None, branches: vec![main] });
        }
        match self.repository.read::<Vec<Object>>(&self.record.others).await {
            Ok(others) => {
                damage.extend(self.put_all(target, others.iter().map(|own| (own, None))).await?)
            }
            Err(error @ BackupError::Damaged { .. }) => {
                damage.push(format!(
                    "the rules of masking, the usage and the log of changes: {error}"
                ));
            }
            Err(error) => return Err(error),
        }

        let restored =
            self.record.catalog.clone().restored(parts, rand::random(), Timestamp::now());
        let mut catalog = restored.map_err(anyhow::Error::from)?;
        adjust(&mut catalog)?;
        roster_store::put_restored(bucket, &self.record.roster).await?;
        if !catalog_store::put_restored(bucket, catalog).await? {
            return Err(not_empty(bucket));
        }
        Ok(damage)
    }

    /// Marks an empty store as that of this restore. Returns the keys that it has.
    async fn claim(&self, bucket: &dyn Bucket) -> Result<BTreeSet<String>, BackupError> {
        let folder = format!("{}/", self.tenant_id());
        let mark = format!("{folder}restored/{}", self.name.number);
        let has_run = bucket.list(&format!("{folder}catalog/"), 2).await?.len() > 1;
        if !has_run && bucket.list(&mark, 1).await? == [mark.clone()] {
            return Ok(bucket.list(&folder, usize::MAX).await?.into_iter().collect());
        }
        // The cluster's own folder may exist before its first object does.
        let is_foreign = |name: &String| name != "probe" && *name != self.tenant_id().to_string();
        if bucket.folders("").await?.iter().any(is_foreign)
            || !bucket.list(&folder, 1).await?.is_empty()
        {
            return Err(not_empty(bucket));
        }
        bucket::probe(bucket).await?;
        bucket.put_if_absent(&mark, Bytes::new()).await?;
        Ok(BTreeSet::new())
    }

    /// The project's part of the catalog, unless it is left out, and its damage.
    async fn restore_or_leave_out(
        &self,
        target: &Target<'_>,
        entry: &ProjectEntry,
    ) -> Result<(Option<ProjectPart>, Vec<String>), BackupError> {
        let name = &entry.name;
        let restoring = async {
            let index = self.index(entry).await?;
            let damage = self.put_project(target, &index).await?;
            Ok((index.part, damage))
        };
        match restoring.await {
            Ok((part, damage)) => Ok((
                Some(part),
                damage.iter().map(|what| format!("project '{name}': {what}")).collect(),
            )),
            Err(error @ BackupError::Store(_)) => Err(error),
            Err(error) => Ok((None, vec![format!("project '{name}' is not restored: {error}")])),
        }
    }

    /// Puts all objects of a project. Returns the damage that it can be used with: a page in a
    /// layer that is missing is an error, and so is a moment in WAL that is.
    async fn put_project(
        &self,
        target: &Target<'_>,
        index: &Index,
    ) -> Result<Vec<String>, BackupError> {
        let of_timelines = index.timelines.iter();
        let objects =
            of_timelines.flat_map(|(id, copy)| copy.objects.iter().map(|own| (own, Some(*id))));
        let damage = self.put_all(target, objects).await?;

        // None is put unless all are intact, so that no timeline has a child that is missing.
        let reading =
            Vec::from_iter(index.timelines.keys().map(|id| self.manifest(target, index, *id)));
        let manifests: Vec<_> =
            stream::iter(reading).buffer_unordered(OBJECTS_MAX).try_collect().await?;
        let puts = Vec::from_iter(
            manifests.iter().flatten().map(|(key, bytes)| target.bucket.put(key, bytes.clone())),
        );
        stream::iter(puts).buffer_unordered(OBJECTS_MAX).try_collect::<()>().await?;
        Ok(damage)
    }

    /// The key and the bytes of a timeline's manifest in the `target`.
    async fn manifest(
        &self,
        target: &Target<'_>,
        index: &Index,
        mut id: TimelineId,
    ) -> Result<Option<(String, Bytes)>, BackupError> {
        let Some(Object { stored: Some(stored), bytes, .. }) = &index.timelines[&id].manifest
        else {
            return Ok(None);
        };
        let _turn = target.transfers.turn(*bytes).await;
        let key = stored.key();
        let json = unpack(&key, &self.repository.get(stored).await?)?;
        let mut manifest = ManifestCopy::decode(&json).map_err(|_| damaged(&key))?;

        // Other pins are of branches that the backup lacks, or that have left.
        manifest.keep_pins(|child| {
            let is_unmade = index.timelines.get(&child).is_some_and(|own| own.manifest.is_none());
            is_unmade || rules::holders(&index.timelines, child).contains(&id)
        });
        if let Some(new) = target.new {
            manifest.rename(new.pageserver, |old| new.id_of(old));
            id = new.id_of(id);
            let attributes = manifest.attributes_mut();
            if !attributes.is_null() {
                *attributes = (new.attributes)(attributes).map_err(|_| damaged(&key))?;
            }
        }
        manifest.encode(target.tenant_id, id).map(Some).map_err(|_| damaged(&key))
    }

    /// Puts `objects`, each with its timeline. Returns the damage of those that are not essential.
    async fn put_all<'b>(
        &self,
        target: &Target<'_>,
        objects: impl Iterator<Item = (&'b Object, Option<TimelineId>)>,
    ) -> Result<Vec<String>, BackupError> {
        let puts = Vec::from_iter(
            objects.map(|(object, id)| self.put(target, object, target.key_of(object, id))),
        );
        let damage: Vec<_> = stream::iter(puts).buffer_unordered(OBJECTS_MAX).try_collect().await?;
        Ok(damage.into_iter().flatten().collect())
    }

    async fn put(
        &self,
        target: &Target<'_>,
        object: &Object,
        key: String,
    ) -> Result<Option<String>, BackupError> {
        let _turn = target.transfers.turn(object.bytes).await;
        if target.present.contains(&key) {
            return Ok(None);
        }
        let content = match &object.stored {
            Some(stored) => self.repository.get(stored).await,
            None => Ok(Vec::new()),
        };
        match content {
            Ok(content) => {
                Ok(target.bucket.put_if_absent(&key, content.into()).await.map(|_| None)?)
            }
            Err(error @ BackupError::Damaged { .. }) => {
                let message = format!("{error}, and it had {}", object.key);
                if object.is_essential {
                    Err(BackupError::Refused(message))
                } else {
                    Ok(Some(message))
                }
            }
            Err(error) => Err(error),
        }
    }

    /// The record and the branches with which the project `name` joins a running cluster.
    pub async fn project_for(
        &self,
        name: &str,
        new: NewProject<'_>,
    ) -> Result<(Project, Vec<Branch>), BackupError> {
        let ProjectPart { project, mut branches } = self.index(self.entry(name)?).await?.part;
        let Record { catalog, roster, .. } = &self.record;
        let mut project =
            project.unwrap_or_else(|| catalog.first_as_further(roster, &mut branches));
        project.pageserver = new.pageserver;
        if let Some((id, _)) = project.import.as_mut().and_then(|import| import.end.as_mut()) {
            *id = new.id_of(*id);
        }
        for branch in &mut branches {
            branch.timeline_id = new.id_of(branch.timeline_id);
            branch.ancestor.iter_mut().for_each(|at| at.timeline_id = new.id_of(at.timeline_id));
        }
        Ok((project, branches))
    }

    /// Puts the objects of that project into the cluster's store. Returns their damage.
    pub async fn copy_project(
        &self,
        name: &str,
        bucket: &dyn Bucket,
        new: NewProject<'_>,
        progress: &Progress,
    ) -> Result<Vec<String>, BackupError> {
        let index = self.index(self.entry(name)?).await?;
        let tenant_id = self.tenant_id();
        let mut present = BTreeSet::new();
        for id in index.timelines.keys() {
            for folder in Backup::folders_of(tenant_id, new.id_of(*id)) {
                present.extend(bucket.list(&folder, usize::MAX).await?);
            }
        }
        let target = Target {
            bucket,
            tenant_id,
            present,
            transfers: Transfers::new(progress),
            new: Some(new),
        };
        target.transfers.expect(index.objects().map(|object| object.bytes).sum());
        self.put_project(&target, &index).await
    }

    /// The folders in which a restore puts the objects of a timeline.
    pub fn folders_of(tenant_id: TenantId, id: TimelineId) -> [String; 3] {
        ["timelines", "wal", "slots"].map(|kind| format!("{tenant_id}/{kind}/{id}/"))
    }

    /// The layer or the whole WAL segment of a project whose key in the first store begins with
    /// `stem`, if the backup has it: its key, and its content.
    pub async fn find_object(
        &self,
        project: &str,
        stem: &str,
    ) -> Result<Option<(String, Bytes)>, BackupError> {
        let Some(entry) = self.entry(project).ok().filter(|entry| entry.copy.is_some()) else {
            return Ok(None);
        };
        let index = self.index(entry).await?;
        let objects = index.timelines.values().flat_map(|copy| &copy.objects);
        let mut keyed =
            objects.map(|object| (format!("{}/{}", self.tenant_id(), object.key), &object.stored));
        let Some((key, Some(stored))) = keyed.find(|(key, _)| key.starts_with(stem)) else {
            return Ok(None);
        };
        Ok(Some((key, self.repository.get(stored).await?.into())))
    }
}

fn not_empty(bucket: &dyn Bucket) -> BackupError {
    BackupError::Refused(format!(
        "{} is not empty, and a restore needs a store of its own: name a new folder or prefix",
        bucket.address()
    ))
}
