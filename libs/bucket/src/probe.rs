//! Finds out whether an object store honours conditional puts, on which everything rests: they
//! decide who owns what.

use bytes::Bytes;
use futures::future::join_all;

use crate::{Bucket, BucketError, Put, put_once};

/// How many races run at the same time. A store that checks first and then writes may be lucky in
/// one race, but hardly in all: requests that wait for a new connection arrive far apart, and later
/// ones do not.
const RACES: usize = 8;
/// Writers in each race.
const CONTENDERS: usize = 8;

/// Refuses the store unless it lets exactly one of several writers put an object.
///
/// Some stores let several win, or ignore the condition (hazard H-D11). On those, a pageserver that
/// was replaced would go on writing. Takes some milliseconds, or seconds where contention is slow;
/// call it once, when a cluster is made or a role starts.
pub async fn probe(bucket: &dyn Bucket) -> Result<(), BucketError> {
    let folder = format!("probe/{:032x}", rand::random::<u128>());
    let keys: Vec<String> = (0..=RACES).map(|race| format!("{folder}/{race}")).collect();

    let outcome = async {
        // A store that ignores the condition is found without a race.
        let first = put_once(bucket, &keys[RACES], Bytes::from_static(b"first")).await?;
        if !first
            || bucket.put_if_absent(&keys[RACES], Bytes::from_static(b"second")).await?
                == Put::Created
        {
            return Err(refused("a second writer replaced the first one's object"));
        }

        join_all(keys[..RACES].iter().map(|key| race(bucket, key))).await.into_iter().collect()
    };

    let outcome: Result<(), BucketError> = outcome.await;
    let cleaned = bucket.delete_all(&keys).await;
    outcome.and(cleaned)
}

fn refused(what: &str) -> BucketError {
    BucketError::Refused(format!(
        "the object store does not honour 'If-None-Match: *': {what}. Use another object store, \
         or a newer version"
    ))
}

/// Lets all contenders put one object at once.
async fn race(bucket: &dyn Bucket, key: &str) -> Result<(), BucketError> {
    let body = |writer: usize| Bytes::from(format!("{writer:02}-{:032x}", rand::random::<u128>()));
    let outcomes =
        join_all((0..CONTENDERS).map(|writer| put_once(bucket, key, body(writer)))).await;

    let winners = outcomes.iter().filter(|outcome| matches!(outcome, Ok(true))).count();
    match (winners, outcomes.into_iter().find_map(Result::err)) {
        (1, _) => Ok(()),
        (0, Some(error)) => Err(error),
        (winners, _) => Err(refused(&format!("{winners} of {CONTENDERS} concurrent writers won"))),
    }
}
