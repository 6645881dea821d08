//! Routes to the databases of a branch.

use catalog::branch::Branch;
use serde::Deserialize;
use serde_json::{Value, json};
use wire::http::{ApiError, Json};

use super::errors::malformed;
use super::objects::time;
use super::operations::{Action, done};
use super::scope::InProject;
use super::warnings::Unread;
use super::{Answer, Created, created, ids};
use crate::postgres::databases::{self, ChangeDatabase, Database, NewDatabase};

#[derive(Deserialize)]
pub struct Request {
    database: Fields,
}

#[derive(Deserialize)]
struct Fields {
    name: Option<String>,
    owner_name: Option<String>,
    #[serde(flatten)]
    unread: Unread,
}

/// One database.
pub fn describe(scope: &InProject, branch: &Branch, database: &Database) -> Value {
    json!({
        "id": database.id,
        "branch_id": ids::of_branch(&scope.catalog, branch.branch_id),
        "name": database.name,
        "owner_name": database.owner,
        "created_at": time(branch.created_at),
        "updated_at": time(branch.created_at),
    })
}

/// The databases of a branch. A project that was made with another one does not list `postgres`, as
/// in Neon, so that clients need not be told which is meant.
pub async fn listed(scope: &InProject, branch: &Branch) -> Result<Vec<Database>, ApiError> {
    let mut all = databases::list(&scope.state, branch).await?;
    if scope.catalog.projects.get(&scope.project).is_some_and(|own| own.database.is_some()) {
        all.retain(|database| database.name != "postgres");
    }
    Ok(all)
}

fn changed(scope: &InProject, branch: &Branch, database: &Database) -> Value {
    let operation = done(scope, Action::ApplyConfig, branch);
    json!({ "database": describe(scope, branch, database), "operations": [operation] })
}

pub async fn list(scope: InProject) -> Answer {
    let branch = scope.branch()?;
    let all = listed(&scope, &branch).await?;
    let all = Vec::from_iter(all.iter().map(|database| describe(&scope, &branch, database)));
    Ok(Json(json!({ "databases": all })))
}

pub async fn get(scope: InProject) -> Answer {
    let branch = scope.branch()?;
    let database = databases::get(&scope.state, &branch, scope.name()).await?;
    Ok(Json(json!({ "database": describe(&scope, &branch, &database) })))
}

pub async fn create(scope: InProject, Json(Request { database }): Json<Request>) -> Created {
    let branch = scope.branch()?;
    scope.warnings.add_unread(&database.unread);
    let name = database.name.ok_or_else(|| malformed("the database needs a name"))?;
    let new = NewDatabase { name, owner: database.owner_name };
    created(changed(&scope, &branch, &databases::create(&scope.state, &branch, &new).await?))
}

pub async fn change(scope: InProject, Json(Request { database }): Json<Request>) -> Answer {
    let branch = scope.branch()?;
    scope.warnings.add_unread(&database.unread);
    let change = ChangeDatabase { name: database.name, owner: database.owner_name };
    let database = databases::change(&scope.state, &branch, scope.name(), &change).await?;
    Ok(Json(changed(&scope, &branch, &database)))
}

pub async fn delete(scope: InProject) -> Answer {
    let branch = scope.branch()?;
    let database = databases::delete(&scope.state, &branch, scope.name()).await?;
    Ok(Json(changed(&scope, &branch, &database)))
}
