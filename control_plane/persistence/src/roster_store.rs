//! Keeps the roster in the object store: one whole object for each change, created only if no other
//! writer has taken its version number.
//!
//! ```text
//! cluster                  the tenant's id: one prefix has one cluster of nodes
//! TENANT/roster/VERSION    counted down from the largest number, so the newest sorts first.
//!                          A line with format and CRC-32C, then JSON
//! DIR/roster               on each node, a copy of the newest one that it has seen. With it,
//!                          a node can start while the store is unreachable
//! ```
//! Changes are rare and small, so no version is ever deleted, and no number is ever free a second
//! time.
//!
//! # Crash story
//! A change is stored whole or not at all. After a lost answer it may or may not count, so all
//! writers keep polling the roster. A copy that is behind after a crash is rewritten by the next
//! poll. A store that lacks the version of the copy went back in time, and gets no write (hazard
//! H-N4).

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use bucket::{Bucket, BucketError};
use bytes::Bytes;
use catalog::roster::Roster;
use tokio::sync::{Mutex, watch};
use types::TenantId;

use crate::announcing::announce;

/// The copy, below a node's directory.
pub const COPY_FILE: &str = "roster";
/// The version of a roster that a standalone node has made, and not stored yet.
pub const UNSTORED: u64 = 0;
/// The object that names the cluster which `varve node` finds in a store.
pub const TENANT_KEY: &str = "cluster";
/// Raised when older programs would misunderstand a roster. In format 2, a node may list its
/// safekeepers.
const FORMAT: u64 = 2;
/// How often a change is retried because other writers were faster. All nodes of a new cluster
/// start at once.
const ATTEMPTS: usize = 200;

fn key(tenant_id: TenantId, version: u64) -> String {
    format!("{tenant_id}/roster/{:016x}", u64::MAX - version)
}

fn encode(roster: &Roster) -> String {
    let json = serde_json::to_string_pretty(roster)
        .unwrap_or_else(|error| unreachable!("a roster is plain data: {error}"));
    let has_lists = roster.nodes.iter().any(|node| node.safekeepers.is_some());
    let format = if has_lists { FORMAT } else { 1 };
    format!("{format} {:08x}\n{json}", crc32c::crc32c(json.as_bytes()))
}

fn decode(bytes: &[u8]) -> anyhow::Result<Roster> {
    let parts = std::str::from_utf8(bytes).ok().and_then(|text| {
        let (head, json) = text.split_once('\n')?;
        let (format, checksum) = head.split_once(' ')?;
        Some((format.parse::<u64>().ok()?, checksum, json))
    });
    let (format, checksum, json) = parts.context("it does not begin as a roster does")?;

    ensure!(
        format <= FORMAT,
        "a newer Varve has written it: its format is {format}, and this program knows up to \
         {FORMAT}"
    );
    ensure!(
        checksum == format!("{:08x}", crc32c::crc32c(json.as_bytes())),
        "it does not match its checksum"
    );

    Ok(serde_json::from_str(json)?)
}

/// Checks the bytes of one object.
pub(super) fn check(bytes: &[u8]) -> Result<(), String> {
    decode(bytes).map(drop).map_err(|error| format!("{error:#}"))
}

/// The copy in a node's directory, if there is one.
pub fn read_copy(dir: &Path) -> anyhow::Result<Option<Roster>> {
    let file = dir.join(COPY_FILE);
    match std::fs::read(&file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        read => {
            decode(&read?).map(Some).with_context(|| format!("{} cannot be used", file.display()))
        }
    }
}

async fn read(bucket: &dyn Bucket, key: &str) -> anyhow::Result<Roster> {
    decode(&bucket.get(key).await?)
        .with_context(|| format!("the list of nodes, {key}, cannot be used"))
}

async fn newest_key(
    bucket: &dyn Bucket,
    tenant_id: TenantId,
) -> Result<Option<String>, BucketError> {
    Ok(bucket.list(&format!("{tenant_id}/roster/"), 1).await?.pop())
}

/// The cluster that `varve node` finds in `bucket`, if there is one.
pub async fn find_tenant(bucket: &dyn Bucket) -> anyhow::Result<Option<TenantId>> {
    match bucket.get(TENANT_KEY).await {
        Err(BucketError::NotFound(_)) => Ok(None),
        found => {
            let tenant_id = String::from_utf8_lossy(&found?).parse().ok();
            tenant_id.map(Some).with_context(|| format!("the object '{TENANT_KEY}' is damaged"))
        }
    }
}

/// Makes `tenant_id` the cluster that `varve node` finds in `bucket`. Safe to repeat.
pub async fn claim(bucket: &dyn Bucket, tenant_id: TenantId) -> anyhow::Result<()> {
    ensure!(
        bucket::put_once(bucket, TENANT_KEY, tenant_id.to_string().into()).await?,
        "the object store {} has another cluster of several hosts: move this one to a prefix of \
         its own with 'varve store move'. If the other one is gone, delete the object \
         '{TENANT_KEY}' there",
        bucket.address()
    );
    Ok(())
}

/// Gives a store that has no roster this one. Repeating it changes nothing.
pub async fn put_restored(bucket: &dyn Bucket, roster: &Roster) -> anyhow::Result<()> {
    bucket.put_if_absent(&key(roster.tenant_id, roster.version), encode(roster).into()).await?;
    if roster.is_standalone() { Ok(()) } else { claim(bucket, roster.tenant_id).await }
}

/// The newest roster that was seen, and the only way to change it.
pub struct RosterStore {
    bucket: Arc<dyn Bucket>,
    copy_file: Option<PathBuf>,
    current: watch::Sender<Arc<Roster>>,
    /// Held while the store is read or written, so that `current` never goes back.
    turn: Mutex<()>,
    /// Whether each change is announced to the nodes. A node's own changes are in its reports
    /// instead.
    announces: bool,
}

impl RosterStore {
    /// Makes a cluster without nodes. A crash before the last put leaves one object that is never
    /// read.
    pub async fn create(bucket: &dyn Bucket, roster: &Roster) -> anyhow::Result<()> {
        const EXISTS: &str = "there is a cluster already: 'varve node add' gives it nodes. For \
                              another cluster, choose another prefix";
        match bucket.get(TENANT_KEY).await {
            Err(BucketError::NotFound(_)) => {}
            found => return found.map_err(Into::into).and_then(|_| bail!(EXISTS)),
        }

        let key = key(roster.tenant_id, roster.version);
        bucket.put_if_absent(&key, encode(roster).into()).await?;
        if !bucket::put_once(bucket, TENANT_KEY, roster.tenant_id.to_string().into()).await? {
            // Another command was faster. If this fails, the object is never read.
            let _ = bucket.delete(&key).await;
            bail!(EXISTS);
        }
        Ok(())
    }

    /// Reads the newest roster of the cluster in `bucket`.
    pub async fn find(bucket: Arc<dyn Bucket>) -> anyhow::Result<RosterStore> {
        let tenant_id = find_tenant(&*bucket).await?.context(
            "there is no cluster of nodes in that object store: 'varve init' makes one, and \
             'varve up --address HOST' opens a cluster on one machine to other hosts",
        )?;
        RosterStore::of_tenant(bucket, tenant_id).await
    }

    /// Reads the newest roster of one of the clusters in `bucket`.
    pub async fn of_tenant(
        bucket: Arc<dyn Bucket>,
        tenant_id: TenantId,
    ) -> anyhow::Result<RosterStore> {
        let key = newest_key(&*bucket, tenant_id)
            .await?
            .context("the object store has lost the list of nodes")?;
        let roster = read(&*bucket, &key).await?;
        Ok(RosterStore::resume(bucket, roster, None))
    }

    /// Goes on from a roster that was seen before, without asking the store. It is copied into
    /// `dir`, and so is each newer one.
    pub fn resume(bucket: Arc<dyn Bucket>, roster: Roster, dir: Option<&Path>) -> RosterStore {
        let copy_file = dir.map(|dir| dir.join(COPY_FILE));
        let store = RosterStore {
            bucket,
            copy_file,
            current: watch::Sender::new(Arc::new(roster.clone())),
            turn: Mutex::default(),
            announces: false,
        };
        store.remember(roster);
        store
    }

    /// For commands: the nodes are told of each change.
    pub fn announcing(self) -> RosterStore {
        RosterStore { announces: true, ..self }
    }

    /// The object store.
    pub fn bucket(&self) -> &Arc<dyn Bucket> {
        &self.bucket
    }

    /// The newest roster that was seen.
    pub fn get(&self) -> Arc<Roster> {
        self.current.borrow().clone()
    }

    /// Signals each newer roster.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Roster>> {
        self.current.subscribe()
    }

    /// Reads the roster again.
    pub async fn refresh(&self) -> anyhow::Result<Arc<Roster>> {
        let _turn = self.turn.lock().await;
        self.reload().await
    }

    /// As [`RosterStore::refresh`], with a single request if the newest version has the known
    /// number.
    pub async fn refresh_if_changed(&self) -> anyhow::Result<Arc<Roster>> {
        let known = self.get();
        if newest_key(&*self.bucket, known.tenant_id).await?
            == Some(key(known.tenant_id, known.version))
        {
            return Ok(known);
        }
        self.refresh().await
    }

    /// The last roster that had the node `name`, of those up to `newest`.
    pub async fn last_with(&self, name: &str, newest: Roster) -> anyhow::Result<Roster> {
        let mut roster = newest;
        while roster.named(name).is_err() {
            let version = roster.version.checked_sub(1).context("it has never been a node")?;
            roster = read(&*self.bucket, &key(roster.tenant_id, version)).await?;
        }
        Ok(roster)
    }

    async fn reload(&self) -> anyhow::Result<Arc<Roster>> {
        let known = self.get();
        let known_key = key(known.tenant_id, known.version);
        let newest_key =
            newest_key(&*self.bucket, known.tenant_id).await?.filter(|newest| *newest <= known_key);
        let is_continued =
            newest_key.is_some() && read(&*self.bucket, &known_key).await?.nonce == known.nonce;
        let newest_key = if is_continued { newest_key } else { None };
        let Some(newest_key) = newest_key else {
            bail!(
                "the object store lacks version {} of the list of nodes, which was there before: \
                 it is not mounted, or was restored from a copy. Bring the right one back",
                known.version
            );
        };

        if newest_key != known_key {
            self.remember(read(&*self.bucket, &newest_key).await?);
        }
        Ok(self.get())
    }

    fn remember(&self, roster: Roster) {
        if roster.version != UNSTORED
            && let Some(Err(error)) = self
                .copy_file
                .as_ref()
                .map(|file| wire::durable_file::write(file, encode(&roster).as_bytes()))
        {
            tracing::warn!("the list of nodes is not copied to this disk: {error:#}");
        }
        self.current.send_replace(Arc::new(roster));
    }

    /// As [`RosterStore::update`], for a standalone node. No other node can know a roster that
    /// this one lacks, so where the store has none, or an older one, the known roster takes its
    /// place. The caller has made sure, by the catalog, that this is the right store.
    pub async fn publish(&self, change: impl Fn(&mut Roster)) -> anyhow::Result<()> {
        let _turn = self.turn.lock().await;
        for _ in 0..ATTEMPTS {
            let known = self.get();
            let stored = match newest_key(&*self.bucket, known.tenant_id).await? {
                Some(key) => Some(read(&*self.bucket, &key).await?),
                None => None,
            };

            let is_newer = |stored: &&Roster| stored.version > known.version;
            let mut next = stored.as_ref().filter(is_newer).unwrap_or(&known).clone();
            change(&mut next);
            if stored.as_ref() == Some(&next) {
                if next != *known {
                    self.remember(next);
                }
                return Ok(());
            }

            (next.version, next.nonce) = (next.version + 1, rand::random());
            let key = key(next.tenant_id, next.version);
            if bucket::put_once(&*self.bucket, &key, encode(&next).into()).await? {
                self.remember(next);
                return Ok(());
            }
        }

        bail!("other clients keep changing the list of nodes: try again")
    }

    /// Changes the newest roster. `change` is called again if another writer was faster; if it
    /// changes nothing, nothing is stored.
    pub async fn update<T>(
        &self,
        change: impl Fn(&mut Roster) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let _turn = self.turn.lock().await;
        for _ in 0..ATTEMPTS {
            let current = self.reload().await?;
            let mut next = Roster::clone(&current);
            let result = change(&mut next)?;
            if next == *current {
                return Ok(result);
            }

            (next.version, next.nonce) = (current.version + 1, rand::random());
            let put = bucket::put_once(
                &*self.bucket,
                &key(next.tenant_id, next.version),
                Bytes::from(encode(&next)),
            )
            .await;
            if put
                .context("the change may have been stored anyway, so check before you repeat it")?
            {
                self.remember(next);
                if self.announces {
                    announce(&current, &self.get()).await;
                }
                return Ok(result);
            }
        }
        bail!("other clients keep changing the list of nodes: try again")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use catalog::testing::{new_node, roster_of};

    async fn bucket_with_cluster(dir: &Path) -> Arc<dyn Bucket> {
        let bucket = bucket::open(dir.to_str().unwrap()).await.unwrap();
        RosterStore::create(&*bucket, &roster_of(0)).await.unwrap();
        bucket
    }

    async fn add(store: &RosterStore, name: &str) -> anyhow::Result<()> {
        store.update(|roster| roster.add(&new_node(name, name)).map(drop)).await
    }

    #[tokio::test]
    async fn changes_at_the_same_time_all_count() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = bucket_with_cluster(dir.path()).await;
        assert!(RosterStore::create(&*bucket, &roster_of(0)).await.is_err());

        let adding = (0..8).map(async |number| {
            add(&RosterStore::find(bucket.clone()).await?, &format!("n{number}")).await
        });
        futures::future::try_join_all(adding).await.unwrap();

        let ids: Vec<u32> = RosterStore::find(bucket)
            .await
            .unwrap()
            .get()
            .nodes
            .iter()
            .map(|node| node.node_id.0)
            .collect();
        assert_eq!(ids, [1, 2, 3, 4, 5, 6, 7, 8]);
    }

    /// Hazard H-N4.
    #[tokio::test]
    async fn a_store_that_went_back_gets_no_write_even_after_others_wrote_there() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = bucket_with_cluster(dir.path()).await;
        let store = RosterStore::find(bucket.clone()).await.unwrap();
        add(&store, "a").await.unwrap();
        bucket.delete(&key(store.get().tenant_id, 2)).await.unwrap();

        for name in ["b", "c", "d"] {
            assert!(add(&store, "z").await.unwrap_err().to_string().contains("restored from"));
            add(&RosterStore::find(bucket.clone()).await.unwrap(), name).await.unwrap();
        }
    }

    #[test]
    fn a_roster_that_a_cluster_has_stored_in_format_1_is_read_whole() {
        let roster = decode(include_bytes!("roster-format-1")).unwrap();
        let peers: Vec<String> =
            roster.nodes.iter().filter_map(|node| Some(node.peer()?.address)).collect();
        assert_eq!(peers, ["10.74.0.1:7432", "10.74.0.2:7432", "10.74.0.3:7432"]);
        assert_eq!(
            (roster.version, roster.token_keys().len(), roster.history_seconds),
            (36, 3, 604_800)
        );
        assert!(
            roster.unknown.is_empty() && roster.nodes.iter().all(|node| node.unknown.is_empty())
        );
    }

    /// Hazard H-N18.
    #[test]
    fn unknown_fields_stay_and_damage_and_newer_formats_are_refused() {
        let mut roster = roster_of(1);
        roster.unknown.insert("new".into(), 1.into());
        roster.nodes[0].unknown.insert("newer".into(), "x".into());
        roster.nodes[0].token_keys.insert(1, "key".into());
        let text = encode(&roster);

        assert_eq!(decode(text.as_bytes()).unwrap(), roster);
        assert!(
            decode(text.replace("host1", "host2").as_bytes())
                .unwrap_err()
                .to_string()
                .contains("does not match its checksum")
        );
        assert!(
            decode(format!("3{}", &text[1..]).as_bytes())
                .unwrap_err()
                .to_string()
                .contains("newer Varve")
        );
    }
}
