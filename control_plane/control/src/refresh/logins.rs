//! Lets the roles of a refreshed `main` log in as they did before.

use std::collections::{BTreeMap, BTreeSet};

use catalog::branch::Branch;
use node::shared::state::SharedState;
use wire::compute::StoredPassword;
use wire::http::ApiError;

use crate::postgres::roles::{self, Role};
use crate::postgres::tasks;

/// How many roles a message names.
const NAMES_MAX: usize = 20;

/// The passwords that the first start of the new `main` sets.
#[derive(Default)]
pub struct KeptPasswords {
    /// The owner's verifier.
    pub owner: Option<String>,
    /// Those of the other roles, by name.
    pub others: BTreeMap<String, StoredPassword>,
    /// Why some are missing.
    pub warning: Option<String>,
    /// Names the roles that the copy lacks.
    pub lost_roles: Option<String>,
}

/// What the attempts of one refresh have found and done so far.
#[derive(Default)]
pub struct Attempts {
    /// The roles of the old `main`, as each has read them.
    readings: Vec<Vec<Role>>,
    /// The roles of the copy that no longer have the source's right to log in.
    altered: BTreeSet<String>,
}

impl Attempts {
    /// Says which roles were not the same each time.
    pub fn changing(&self) -> String {
        let is_steady = |role: &Role| {
            let is_same = |other: &Role| {
                (&other.name, other.can_login, &other.stored)
                    == (&role.name, role.can_login, &role.stored)
            };
            self.readings.iter().all(|roles| roles.iter().any(is_same))
        };
        let changed = names(self.readings.iter().flatten().filter(|role| !is_steady(role)));
        let which = changed.map(|names| format!(" ({names})")).unwrap_or_default();
        format!("the roles of 'main' keep changing{which}")
    }
}

/// The names of `roles` for a message, unless there are none.
fn names<'a>(roles: impl Iterator<Item = &'a Role>) -> Option<String> {
    let all = BTreeSet::from_iter(roles.map(|role| &role.name));
    let mut named = Vec::from_iter(all.iter().take(NAMES_MAX).map(|name| format!("{name:?}")));
    if all.len() > NAMES_MAX {
        named.push(format!("and {} more", all.len() - NAMES_MAX));
    }
    (!named.is_empty()).then(|| named.join(", "))
}

/// The roles of the `old` main keep their passwords, and new roles have those of the `copy`. Asking
/// the copy for them also shows that Postgres starts on it. Fails if the old ones cannot be read,
/// unless that branch `is_kept`.
pub async fn keep(
    state: &SharedState,
    old: &Branch,
    copy: &Branch,
    is_kept: bool,
    attempts: &mut Attempts,
) -> Result<KeptPasswords, ApiError> {
    if copy.is_followed {
        return Ok(KeptPasswords::default());
    }
    let catalog = state.catalog.get().await?;
    let project = catalog.live_project(copy.project())?;
    let new_roles = roles::list(state, copy).await?;
    let mut kept = KeptPasswords {
        others: roles::passwords_of(new_roles.clone()).1,
        ..KeptPasswords::default()
    };
    // Both have the source's, and the copy's are newer.
    if old.is_followed && project.import.as_ref().is_some_and(|import| !import.is_dump) {
        return Ok(kept);
    }

    let old_roles = match roles::list(state, old).await {
        Ok(roles) => Vec::from_iter(roles.into_iter().filter(|role| !role.is_invented)),
        Err(error) if is_kept => {
            kept.warning = Some(format!("the passwords of '{}' were not kept: {error}", old.name));
            return Ok(kept);
        }
        Err(error) => {
            let message = format!(
                "cannot read the passwords of '{}', and only a refresh with --keep-as goes on \
                 without them: {error}",
                old.name
            );
            return Err(ApiError { message, ..error });
        }
    };
    attempts.readings.push(old_roles.clone());
    for (name, can_login) in changed_logins(&old_roles, &new_roles, &attempts.altered) {
        attempts.altered.insert(name.into());
        let option = if can_login { "LOGIN" } else { "NOLOGIN" };
        let statement = format!("ALTER ROLE {} {option}", tasks::quoted(name)?);
        tasks::run(state, copy, &tasks::sql([statement])).await?;
    }
    for role in &old_roles {
        kept.others.remove(&role.name);
    }
    let new_names = BTreeSet::from_iter(new_roles.iter().map(|role| &role.name));
    let lost = old_roles.iter().filter(|role| !new_names.contains(&role.name));
    kept.lost_roles = names(lost).map(|names| {
        format!("the new copy lacks roles, so their passwords and locks are gone too: {names}")
    });
    let (owner, others) = roles::passwords_of(old_roles);
    kept.owner = owner;
    kept.others.extend(others);
    Ok(kept)
}

/// Whether each `new` role that has to be altered may log in. A refresh must open no role that was
/// locked, on `main` or on the source. An invented role is altered in any case, so that the next
/// refresh does not take it for a new one.
fn changed_logins<'a>(
    old: &[Role],
    new: &'a [Role],
    altered: &BTreeSet<String>,
) -> Vec<(&'a str, bool)> {
    let others = old.iter().filter(|role| !role.is_owner);
    let before = BTreeMap::from_iter(others.map(|role| (role.name.as_str(), role.can_login)));
    let change = |role: &'a Role| {
        let could_login = *before.get(role.name.as_str())?;
        (role.is_invented || altered.contains(&role.name) || (role.can_login && !could_login))
            .then_some((role.name.as_str(), could_login))
    };
    new.iter().filter_map(change).collect()
}
