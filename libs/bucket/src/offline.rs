//! Stands in for the object store in a process that must not reach it.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;

use crate::outage::Cause;
use crate::{Bucket, BucketError, Put};

/// Fails each request to the store with this address, as in an outage.
pub struct Offline(pub String);

impl Offline {
    fn fail<T>(&self) -> Result<T, BucketError> {
        Err(BucketError::Unavailable(Cause::NotAsked.sentence(&self.0, "")))
    }
}

#[async_trait]
impl Bucket for Offline {
    async fn put_if_absent(&self, _: &str, _: Bytes) -> Result<Put, BucketError> {
        self.fail()
    }

    async fn get(&self, _: &str) -> Result<Bytes, BucketError> {
        self.fail()
    }

    async fn get_range(&self, _: &str, _: Range<u64>) -> Result<Bytes, BucketError> {
        self.fail()
    }

    async fn list(&self, _: &str, _: usize) -> Result<Vec<String>, BucketError> {
        self.fail()
    }

    async fn folders(&self, _: &str) -> Result<Vec<String>, BucketError> {
        self.fail()
    }

    async fn delete(&self, _: &str) -> Result<(), BucketError> {
        self.fail()
    }

    fn is_local(&self) -> bool {
        false
    }

    fn address(&self) -> String {
        self.0.clone()
    }
}
