//! An object store in memory, which each host reaches in a way of its own.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use async_trait::async_trait;
use bucket::{Bucket, BucketError, Put};
use bytes::Bytes;
use parking_lot::Mutex;

/// What the store holds.
#[derive(Clone, Default)]
pub struct Objects {
    pub stored: BTreeMap<String, Bytes>,
    /// Puts whose authors have given up, and that may still land.
    pub late: Vec<(String, Bytes)>,
    /// Counts the changes, so that a reader can skip a read that would find nothing.
    pub changes: u64,
}

impl Objects {
    pub fn put(&mut self, key: &str, bytes: Bytes) -> Put {
        if self.stored.contains_key(key) {
            return Put::Exists;
        }
        self.stored.insert(key.into(), bytes);
        self.changes += 1;
        Put::Created
    }
}

/// What happens to a host's requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    #[default]
    Works,
    Away,
    /// The next put lands, and its answer is lost.
    LosesAnswer,
    /// The next put fails, and lands later.
    DelaysPut,
}

/// One host's way to the store.
pub struct Route {
    objects: Arc<Mutex<Objects>>,
    pub access: Mutex<Access>,
}

impl Route {
    pub fn to(objects: &Arc<Mutex<Objects>>) -> Arc<Route> {
        Arc::new(Route { objects: objects.clone(), access: Mutex::default() })
    }

    pub fn works(&self) -> bool {
        *self.access.lock() != Access::Away
    }

    fn check(&self) -> Result<(), BucketError> {
        if self.works() { Ok(()) } else { Err(away()) }
    }
}

fn away() -> BucketError {
    BucketError::Unavailable("the object store does not answer".into())
}

#[async_trait]
impl Bucket for Route {
    async fn put_if_absent(&self, key: &str, bytes: Bytes) -> Result<Put, BucketError> {
        self.check()?;
        let mut objects = self.objects.lock();
        match std::mem::take(&mut *self.access.lock()) {
            Access::LosesAnswer => _ = objects.put(key, bytes),
            Access::DelaysPut => objects.late.push((key.into(), bytes)),
            Access::Works | Access::Away => return Ok(objects.put(key, bytes)),
        }
        Err(away())
    }

    async fn get(&self, key: &str) -> Result<Bytes, BucketError> {
        self.check()?;
        self.objects
            .lock()
            .stored
            .get(key)
            .cloned()
            .ok_or_else(|| BucketError::NotFound(key.into()))
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, BucketError> {
        Ok(self.get(key).await?.slice(range.start as usize..range.end as usize))
    }

    async fn list(&self, prefix: &str, limit: usize) -> Result<Vec<String>, BucketError> {
        self.check()?;
        let objects = self.objects.lock();
        let keys = objects.stored.range(prefix.to_owned()..).map(|(key, _)| key);
        Ok(keys.take_while(|key| key.starts_with(prefix)).take(limit).cloned().collect())
    }

    async fn folders(&self, folder: &str) -> Result<Vec<String>, BucketError> {
        let keys = self.list(folder, usize::MAX).await?;
        let name = |key: &String| Some(key[folder.len()..].split_once('/')?.0.to_owned());
        let mut names: Vec<String> = keys.iter().filter_map(name).collect();
        names.dedup();
        Ok(names)
    }

    async fn delete(&self, key: &str) -> Result<(), BucketError> {
        self.check()?;
        self.objects.lock().stored.remove(key);
        Ok(())
    }

    fn is_local(&self) -> bool {
        true
    }
}

/// Runs work on this store to its end. The store answers at once, so nothing ever waits.
pub fn finish<T>(work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        if let Poll::Ready(outcome) = work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return outcome;
        }
    }
}
