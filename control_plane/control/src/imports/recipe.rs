//! Notes with a new project how it is imported, so that a refresh can do the same again.

use catalog::branch::Password;
use catalog::import::Import;
use catalog::project::Project;
use catalog::refresh::{Recipe, Refresh, SERVER_KIND};
use catalog::{Catalog, CatalogError};
use jiff::Timestamp;
use node::shared::state::SharedState;
use serde_json::{Value, json};

use super::Server;
use crate::branches::age;

/// What was chosen for the import of `server`, without its login.
pub fn options_of(server: &Server) -> Value {
    let Server { follow, lasting_slot, rate, accept_collations, .. } = server;
    json!({
        "follow": follow,
        "lasting_slot": lasting_slot,
        "rate": rate,
        "accept_collations": accept_collations,
    })
}

/// Completes a project that is about to be added. A server's import has `options`, and any other is
/// the operation that has the project's name.
pub fn prepare(
    state: &SharedState,
    catalog: &Catalog,
    (project, password): (&mut Project, &mut Password),
    options: Option<&Value>,
    data_time: Option<Timestamp>,
) -> Result<(), CatalogError> {
    if let Some(refresh) = catalog.refresh_with_copy(&project.name) {
        let target = &catalog.running_refresh(&refresh.id)?.subject;
        let is_dump = |import: Option<&Import>| import.is_some_and(|own| own.is_dump);
        let present = catalog.live_project(target)?;
        // A dump's project has no system id of its source, unless a base backup came first.
        if is_dump(present.import.as_ref())
            && !is_dump(project.import.as_ref())
            && present.system.system_id != project.system.system_id
        {
            let reason = "it is the copy of a dump, which no base backup can replace: add \
                          --same-options, or --dump with other options";
            return Err(CatalogError::NoRefresh { project: target.clone(), reason: reason.into() });
        }
        project.become_copy_for(present)?;
        if let Some(own) = catalog.main_of(target).and_then(|main| main.password.as_ref()) {
            password.clone_from(own);
        }
    }

    let Some(import) = &mut project.import else { return Ok(()) };
    let recipe = match import.source.as_ref().zip(options) {
        Some((source, options)) => Some(Recipe {
            kind: SERVER_KIND.into(),
            parameters: options.clone(),
            encrypted_source: Some(source.encrypted_address.clone()),
            ..Recipe::default()
        }),
        None => of_operation(catalog, &project.name),
    };

    if import.is_dump {
        import.source_settings.clone_from(&project.system.settings);
    }
    if import.source.is_none() {
        let original = recipe.as_ref().and_then(Recipe::masked_project);
        let of_original = original.and_then(|name| age::data_time(state, catalog, name));
        let claimed = of_original.or(data_time).unwrap_or(project.created_at);
        import.data_time = Some(claimed.min(project.created_at));
    }
    project.refresh = recipe.map(|recipe| Refresh {
        recipe,
        copied_at: project.created_at,
        ..Refresh::default()
    });
    Ok(())
}

/// An operation goes on with the unfinished import of `project`, perhaps with other options, or
/// with a file from another `data_time`.
pub fn renew(
    catalog: &mut Catalog,
    project: &str,
    data_time: Option<Timestamp>,
) -> Result<(), CatalogError> {
    let Some(recipe) = of_operation(catalog, project) else { return Ok(()) };
    let now = Timestamp::now();
    catalog.change_project(project, |project| {
        if let (Some(import), None) = (&mut project.import, recipe.masked_project()) {
            import.data_time = Some(data_time.unwrap_or(now).min(now));
        }
        if let Some(refresh) = &mut project.refresh {
            refresh.recipe = recipe;
        }
    })
}

/// That of the operation which fills `project`.
fn of_operation(catalog: &Catalog, project: &str) -> Option<Recipe> {
    let operation = catalog.active_operations().find(|one| one.subject == project)?.clone();
    Some(Recipe {
        kind: operation.kind,
        parameters: operation.parameters,
        encrypted_source: operation.encrypted_source,
        is_remote: operation.is_remote,
        node_id: if operation.has_local_files { operation.node_id } else { None },
        user: operation.user,
    })
}
