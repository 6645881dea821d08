//! Lets the roles of a refreshed `main` log in as they did before.

use std::collections::BTreeMap;

use catalog::branch::Branch;
use catalog::project::Project;
use node::shared::state::SharedState;
use wire::compute::StoredPassword;
use wire::http::ApiError;

use crate::postgres::roles::{self, Role};
use crate::postgres::tasks;

/// The kind of import that has to invent its roles.
const DUMP_FILE_KIND: &str = "import-dump-file";

/// The passwords that the first start of the new `main` sets.
#[derive(Default)]
pub struct KeptPasswords {
    /// The owner's verifier.
    pub owner: Option<String>,
    /// Those of the other roles, by name.
    pub others: BTreeMap<String, StoredPassword>,
    /// Why some are missing.
    pub warning: Option<String>,
}

/// The roles of the `old` main keep their passwords, and new roles have those of the `copy`. Asking
/// the copy for them also shows that Postgres starts on it. Fails if the old ones cannot be read,
/// unless that branch `is_kept`.
pub async fn keep(
    state: &SharedState,
    old: &Branch,
    copy: &Branch,
    is_kept: bool,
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
        Ok(roles) => roles,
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
    let is_from_file = |project: &Project| {
        project.refresh.as_ref().is_some_and(|own| own.recipe.kind == DUMP_FILE_KIND)
    };
    let are_invented = [catalog.live_project(old.project())?, project].map(is_from_file);
    for (name, can_login) in changed_logins(&old_roles, &new_roles, are_invented) {
        let option = if can_login { "LOGIN" } else { "NOLOGIN" };
        let statement = format!("ALTER ROLE {} {option}", tasks::quoted(name)?);
        tasks::run(state, copy, &tasks::sql([statement])).await?;
    }
    for role in &old_roles {
        kept.others.remove(&role.name);
    }
    let (owner, others) = roles::passwords_of(old_roles);
    kept.owner = owner;
    kept.others.extend(others);
    Ok(kept)
}

/// A refresh must open no role that was locked, on `main` or on the source. A dump file says
/// nothing about its roles, so Varve has invented them: `main` decides alone about such new roles,
/// and such an old one counts once somebody has given it a password or a login.
fn changed_logins<'a>(
    old: &[Role],
    new: &'a [Role],
    [were_invented, are_invented]: [bool; 2],
) -> Vec<(&'a str, bool)> {
    let is_as_invented = |role: &Role| were_invented && !role.can_login && role.stored.is_none();
    let others = old.iter().filter(|role| !role.is_owner && !is_as_invented(role));
    let before = BTreeMap::from_iter(others.map(|role| (role.name.as_str(), role.can_login)));
    let change = |role: &'a Role| {
        let can_login = *before.get(role.name.as_str())? && (role.can_login || are_invented);
        (can_login != role.can_login).then_some((role.name.as_str(), can_login))
    };
    new.iter().filter_map(change).collect()
}
