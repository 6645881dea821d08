//! Routes to the roles of a branch. Postgres does not know when a role was made, so the times are
//! those of the branch.

use catalog::branch::Branch;
use serde::Deserialize;
use serde_json::{Value, json};
use wire::http::Json;

use super::objects::{time, without_nulls};
use super::operations::{Action, done};
use super::scope::InProject;
use super::warnings::Unread;
use super::{Answer, Created, created, ids};
use crate::postgres::grants::TableAccess;
use crate::postgres::roles::{self, NewRole, Role};

#[derive(Deserialize)]
pub struct Request {
    role: Fields,
}

#[derive(Deserialize)]
struct Fields {
    name: String,
    #[serde(default)]
    no_login: bool,
    #[serde(flatten)]
    unread: Unread,
}

/// One role.
pub fn describe(scope: &InProject, branch: &Branch, role: &Role) -> Value {
    without_nulls(json!({
        "branch_id": ids::of_branch(&scope.catalog, branch.branch_id),
        "name": role.name,
        "password": role.password,
        "protected": role.protected,
        "authentication_method": if role.can_login { "password" } else { "no_login" },
        "created_at": time(branch.created_at),
        "updated_at": time(branch.created_at),
    }))
}

fn changed(scope: &InProject, branch: &Branch, role: &Role) -> Value {
    let operation = done(scope, Action::ApplyConfig, branch);
    json!({ "role": describe(scope, branch, role), "operations": [operation] })
}

pub async fn list(scope: InProject) -> Answer {
    let branch = scope.branch()?;
    let all = roles::list(&scope.state, &branch).await?;
    let all = Vec::from_iter(all.iter().map(|role| describe(&scope, &branch, role)));
    Ok(Json(json!({ "roles": all })))
}

pub async fn get(scope: InProject) -> Answer {
    let branch = scope.branch()?;
    let role = roles::get(&scope.state, &branch, scope.name()).await?;
    Ok(Json(json!({ "role": describe(&scope, &branch, &role) })))
}

pub async fn create(scope: InProject, Json(Request { role }): Json<Request>) -> Created {
    let branch = scope.branch()?;
    scope.warnings.add_unread(&role.unread);
    // As near to Neon's `neon_superuser` as is safe.
    let new = NewRole {
        name: role.name,
        no_login: role.no_login,
        access: Some(TableAccess::Write),
        creates_databases: true,
    };
    let made = roles::create(&scope.state, &branch, &new).await?;
    made.warning.iter().for_each(|warning| scope.warnings.add(warning));
    created(changed(&scope, &branch, &made))
}

pub async fn delete(scope: InProject) -> Answer {
    let branch = scope.branch()?;
    Ok(Json(changed(&scope, &branch, &roles::delete(&scope.state, &branch, scope.name()).await?)))
}

pub async fn reveal(scope: InProject) -> Answer {
    let role = roles::reveal(&scope.state, &scope.branch()?, scope.name()).await?;
    Ok(Json(json!({ "password": role.password })))
}

pub async fn reset_password(scope: InProject) -> Answer {
    let branch = scope.branch()?;
    let role = roles::reset_password(&scope.state, &branch, scope.name()).await?;
    Ok(Json(changed(&scope, &branch, &role)))
}
