//! Makes subscriptions safe before any of their workers can start.
//!
//! - A worker tells the publisher what is flushed, and the publisher then forgets it. "Flushed"
//!   must therefore mean the quorum, not the local disk (hazard H-P6a). That holds only with
//!   `synchronous_commit = on`, which is not a subscription's default.
//! - Subscriptions that came with a new branch are *detached*: they are disabled, and forget their
//!   slots on the publisher. Those slots belong to the branch that this one came from (hazard
//!   H-P6c).
//!
//! # After a crash
//! Detaching takes several runs of Postgres, and the quorum may get the WAL of only some. Each run
//! can be repeated, and the caller repeats all of them until their WAL is committed.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;

use anyhow::Context as _;
use pgformat::{Cursor, Short};
use types::Xid;
use wire::task::spawn_blocking;

use super::Launch;
use crate::files::boot::Subscriptions;
use crate::postgres::pg_catalog::{self, PG_SUBSCRIPTION};
use crate::postgres::single_user::{self, Locked};

const SYNCHRONOUS: &str =
    "UPDATE pg_subscription SET subsynccommit = 'on' WHERE subsynccommit <> 'on';\n";
const DISABLE: &str = "UPDATE pg_subscription SET subenabled = false, subslotname = NULL;\n";
const DATABASES: &str =
    "SELECT datname FROM pg_database WHERE oid IN (SELECT subdbid FROM pg_subscription)";

/// Takes the tables whose first copy is not finished out of one database's subscriptions, with the
/// origins of these copies.
///
/// Each copy has a slot of its own on the publisher. Postgres derives that slot's name from numbers
/// which a branch shares with its parent, and drops the slot with the subscription, even if the
/// subscription has no `slot_name`.
const FORGET_COPIES: &str = "\
WITH forgotten AS (DELETE FROM pg_subscription_rel WHERE srsubstate IN ('i', 'd', 'f') RETURNING \
                             srsubid, srrelid) SELECT pg_replication_origin_drop(roname) FROM \
                             forgotten JOIN pg_replication_origin ON roname = format('pg_%s_%s', \
                             srsubid, srrelid);
";

impl Launch<'_> {
    /// Gives all subscriptions `synchronous_commit = on`, and detaches inherited ones. The error is
    /// [`Locked`] if a prepared transaction prevents that.
    pub async fn secure_subscriptions(
        &mut self,
        subscriptions: Subscriptions,
    ) -> anyhow::Result<()> {
        if subscriptions != Subscriptions::Inherited {
            return self.single_user(&[], SYNCHRONOUS).await.map(drop);
        }

        let sql = format!("{SYNCHRONOUS}{DISABLE}{}", single_user::select(DATABASES));
        for database in self.single_user(&[], &sql).await? {
            let database = OsString::from_vec(database);
            let output = self.single_user_in(std::slice::from_ref(&database), FORGET_COPIES).await;
            output.with_context(|| format!("in database '{}'", database.display()))?;
        }

        let owner = self.local.owner();
        let data = self.local.data();
        if spawn_blocking(move || owner.impersonate(|| has_prepared_subscription(&data))).await?? {
            return Err(Locked.into());
        }
        Ok(())
    }
}

/// Whether a prepared transaction has created a subscription. SQL cannot tell: the row is
/// invisible, and nothing is locked for it.
fn has_prepared_subscription(data: &Path) -> anyhow::Result<bool> {
    let mut prepared = BTreeSet::new();
    for entry in fs::read_dir(data.join("pg_twophase"))? {
        let path = entry?.path();
        prepared.extend(
            transactions_in(&fs::read(&path)?)
                .ok()
                .with_context(|| format!("{} is damaged", path.display()))?,
        );
    }

    if prepared.is_empty() {
        return Ok(false);
    }

    let pages = single_user::read_shared_catalog(data, PG_SUBSCRIPTION)?;
    Ok(pages.iter().flat_map(pg_catalog::undecided_writers).any(|xid| prepared.contains(&xid)))
}

/// The transaction that a file of `pg_twophase` describes, and its subtransactions.
fn transactions_in(file: &[u8]) -> Result<Vec<Xid>, Short> {
    // 8 xid | 28 number of subtransactions | 54 length of the name | 72 name, padded |
    // subtransactions (`xl_xact_prepare`, access/xact.h)
    let at = |offset: usize| file.get(offset..).map(Cursor::new).ok_or(Short);
    let mut subtransactions = at(72 + usize::from(at(54)?.u16()?).next_multiple_of(8))?;

    let mut xids = vec![at(8)?.u32()?];
    for _ in 0..at(28)?.u32()? {
        xids.push(subtransactions.u32()?);
    }
    Ok(xids)
}
