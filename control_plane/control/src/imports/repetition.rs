//! An import of a server is repeated: with another address or password, or to try again at once.

use catalog::Catalog;
use catalog::import::{Import, Source};
use import::connection::{self, Purpose};
use node::shared::state::SharedState;
use wire::http::ApiError;

use super::{ImportInfo, ImportState, Server, address_of, comparison, describe, refused};

/// Checks that `server` is the same database system, and starts the project's follower again with
/// it. A follower that is sound and gets nothing new is left alone, and the project is
/// compared with its source at once.
pub async fn repeat(
    state: &SharedState,
    name: &str,
    (import, old): (&Import, &Source),
    server: &Server,
) -> Result<ImportInfo, ApiError> {
    let address = address_of(server)?;
    let catalog = state.catalog.get().await?;
    let system_id = catalog.system(name).system_id;
    let turn = connection::turn(&address).await;
    let host = Box::pin(connection::choose(&address, system_id)).await.map_err(refused)?;
    connection::close(host.client).await;
    if host.identity.system_id != system_id {
        return Err(refused(format!(
            "'{name}' follows another database system: choose another name"
        )));
    }

    // An address that is stored ends the follower that works now.
    let main = catalog.main_of(name);
    if let Some(main) = main.filter(|main| host.identity.timeline < main.pg_timeline_id) {
        return Err(refused(format!(
            "{} is on the timeline {}, and '{name}' on {} already: name the present primary",
            host.address, host.identity.timeline, main.pg_timeline_id
        )));
    }
    // The slot is moved over SQL.
    connection::try_login(&host.address, Purpose::Sql(&address.database)).await.map_err(refused)?;
    drop(turn);

    let old_address = state.node.address_of(old).ok();
    let old_hosts = old_address.as_ref().map_or(&[][..], |old| &old.hosts);
    if import.consistent.is_none() && host.is_standby && old_hosts != address.hosts {
        return Err(refused(
            "a copy cannot go on from another standby, which may be behind the files that are \
             stored: name the primary",
        ));
    }

    let mut warnings = Vec::new();
    // It is not dropped, since the new address may be another name of the same server.
    if old.has_lasting_slot && old_hosts.iter().any(|old| !address.hosts.contains(old)) {
        let how = import::slot::how_to_drop(&old.name, &old.slot);
        warnings.push(format!("if the old address leads to another server: {how}"));
    }
    if server.follow && !import.follows {
        warnings.push(format!("'{name}' was begun without --follow, and will not follow"));
    }

    crate::endpoints::check_may_call_source(&catalog, name)?;
    let source = with_options(old, import, server);
    let info = describe(state, &catalog, name)?;
    let is_sound = info.progress.as_ref().is_some_and(|progress| progress.trouble.is_none());
    if is_sound && source == *old && old_address.as_ref() == Some(&address) {
        if info.state == ImportState::Following
            && let Err(error) = Box::pin(comparison::compare(state, name)).await
        {
            warnings.push(format!("settings and extensions were not compared: {error:#}"));
        }
        return Ok(ImportInfo { warnings, ..describe(state, &*state.catalog.get().await?, name)? });
    }

    let encrypted_address = state.node.encrypt_address(&address).map_err(refused)?;
    let source = Source { name: address.to_string(), encrypted_address, ..source };
    // Its key was replaced. Branches take the new password when they are made or reset.
    let is_lost = main.is_some_and(|main| state.node.password_of(main).is_none());
    let password = is_lost.then(|| state.node.generate_password()).transpose().map_err(refused)?;
    let change = |catalog: &mut Catalog| {
        if let Some((main, (_, password))) = main.zip(password.clone()) {
            catalog.change_branch(main, |main| {
                main.password = Some(password);
                main.owner_verifier = None;
            })?;
        }
        catalog.change_source(name, source.clone(), true)?;
        catalog.main_of(name).inspect(|main| _ = state.followers.lock().remove(&main.timeline_id));
        describe(state, catalog, name)
    };
    Ok(ImportInfo { warnings, ..state.catalog.update(change).await? })
}

/// An option that is not repeated stays as it is.
fn with_options(old: &Source, import: &Import, server: &Server) -> Source {
    let insists = server.lasting_slot && import.follows;
    Source {
        rate: server.rate.or(old.rate),
        has_lasting_slot: old.has_lasting_slot || insists,
        insists_on_slot: old.insists_on_slot || insists,
        ..old.clone()
    }
}

#[cfg(test)]
mod tests {
    use types::PgTimelineId;

    use super::*;

    #[test]
    fn options_stay_until_they_are_given_again() {
        let import = Import { follows: true, ..Import::new(PgTimelineId(1), Vec::new()) };
        let old = Source {
            name: "mover@db/app".into(),
            encrypted_address: String::new(),
            superuser: "postgres".into(),
            slot: "varve_1".into(),
            has_lasting_slot: true,
            insists_on_slot: true,
            rate: Some(1000),
        };
        assert_eq!(with_options(&old, &import, &Server::default()), old);

        let faster = Server { rate: Some(5000), ..Server::default() };
        assert_eq!(with_options(&old, &import, &faster), Source { rate: Some(5000), ..old });
    }
}
