//! The scratch objects of one mount: which there are, and the requests for them. `pagefs::Extent`
//! says what is in them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use pagefs::{Extent, ScratchId};
use parking_lot::Mutex;
use wire::scratch::{ScratchRequest, first_id};

use crate::endpoint::cache::Cache;
use crate::page_client::{PageClientError, PageSource};

/// The scratch objects that a mount has made, or has from a seal.
pub struct Scratch {
    pages: Arc<dyn PageSource>,
    /// Is told how many bytes they have.
    cache: Arc<Cache>,
    state: Mutex<State>,
}

struct State {
    next_id: ScratchId,
    /// The objects that may be stored, each with its bytes. One that is on its way counts too.
    objects: BTreeMap<Arc<ScratchId>, u64>,
    /// Those that a seal names.
    sealed: Vec<Arc<ScratchId>>,
}

impl Scratch {
    /// There are none yet.
    pub fn new(pages: Arc<dyn PageSource>, cache: Arc<Cache>) -> Scratch {
        // Terms come a second time if the catalog is restored from a backup.
        let next_id = first_id(pages.term()) + (ScratchId::from(rand::random::<u32>() >> 1) << 32);
        let state = State { next_id, objects: BTreeMap::new(), sealed: Vec::new() };
        Scratch { pages, cache, state: Mutex::new(state) }
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        self.cache.set_spilled_bytes(state.objects.values().sum());
        result
    }

    /// Names a new object.
    pub fn begin_object(&self) -> Arc<ScratchId> {
        let mut state = self.state.lock();
        let object = Arc::new(state.next_id);
        state.next_id += 1;
        state.objects.insert(object.clone(), 0);
        object
    }

    /// The object of an extent from a seal.
    pub fn inherit(&self, extent: &Extent) -> Arc<ScratchId> {
        let mut state = self.state.lock();
        let entry = state.objects.entry(Arc::new(*extent.object));
        let object = entry.key().clone();
        entry.or_insert_with(|| {
            self.cache.set_spilled_bytes(self.cache.spilled_bytes() + u64::from(extent.object_len));
            extent.object_len.into()
        });
        object
    }

    /// Stores an object.
    pub async fn put(&self, object: &Arc<ScratchId>, bytes: Bytes) -> Result<(), PageClientError> {
        self.change(|state| state.objects.insert(object.clone(), bytes.len() as u64));
        self.pages.ask_scratch(ScratchRequest::Put { id: **object, bytes }).await.map(drop)
    }

    /// The bytes in the [range](Extent::range) of an extent.
    pub async fn get(&self, extent: &Extent) -> Result<Bytes, PageClientError> {
        let request = ScratchRequest::Get { id: *extent.object, range: extent.range() };
        self.pages.ask_scratch(request).await
    }

    /// The bytes of each object.
    pub fn sizes(&self) -> Vec<(ScratchId, u64)> {
        self.state.lock().objects.iter().map(|(object, bytes)| (**object, *bytes)).collect()
    }

    /// Whether there is an object that no extent needs any more.
    pub fn has_garbage(&self) -> bool {
        self.state.lock().objects.keys().any(|object| Arc::strong_count(object) == 1)
    }

    /// Keeps the objects of these `extents` for the next start, whatever happens to their files.
    pub fn seal<'a>(&self, extents: impl Iterator<Item = &'a Extent>) {
        self.state.lock().sealed = extents.map(|extent| extent.object.clone()).collect();
    }

    /// Deletes all objects of the timeline, of any compute, that this mount does not need.
    pub async fn sweep(&self) -> Result<(), PageClientError> {
        self.sweep_but(|state| {
            let needed = state.objects.keys().filter(|object| Arc::strong_count(object) > 1);
            needed.map(|object| **object).collect()
        })
        .await
    }

    /// Deletes all objects but the sealed ones. Postgres must have ended.
    pub async fn sweep_unsealed(&self) -> Result<(), PageClientError> {
        if self.state.lock().objects.is_empty() {
            return Ok(());
        }
        self.sweep_but(|state| state.sealed.iter().map(|object| **object).collect()).await
    }

    async fn sweep_but(
        &self,
        needed: impl FnOnce(&State) -> BTreeSet<ScratchId>,
    ) -> Result<(), PageClientError> {
        let (before, needed) = self.change(|state| (state.next_id, needed(state)));
        self.pages.ask_scratch(ScratchRequest::Sweep { before, needed: needed.clone() }).await?;
        self.change(|state| state.objects.retain(|id, _| **id >= before || needed.contains(id)));
        Ok(())
    }
}
