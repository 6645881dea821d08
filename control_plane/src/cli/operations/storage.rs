//! Lets a worker read or write a branch's storage as a compute would.

use catalog::branch_name;
use compute_ctl::{Config, Hydrate, Pageserver};
use control::imports;
use node::directory::private_files::write_private;
use node::directory::settings::postgres_for;
use node::shared::storage::Storage;
use tempfile::TempDir;
use types::Generation;
use wire::auth::Scope;

use crate::cli::Session;
use crate::cli::branch::path_of;

/// Where the API has the [`imports::Storage`] of `branch`.
pub fn path(branch: &str) -> anyhow::Result<String> {
    Ok(format!("{}/storage", path_of(branch)?))
}

/// A compute's configuration, and the directory with its token. A writer is newer than all
/// earlier ones that the catalog knows.
pub fn open(session: &Session, branch: &str, scope: Scope) -> anyhow::Result<(Config, TempDir)> {
    let cluster = session.cluster()?;
    let storage: imports::Storage = session.wait(session.api.get(&path(branch)?, &[]))?;
    let route = Storage::new(cluster).route_to_pageserver(storage.pageserver);

    let dir = tempfile::tempdir()?;
    let id = format!("command-{}", branch_name::encode(branch));
    let token_file = dir.path().join("token");
    write_private(&token_file, &cluster.role_token(&id, scope, Some(storage.timeline_id))?)?;
    let config = Config {
        endpoint_id: id,
        generation: Generation(storage.generation.0 + 1),
        tenant_id: cluster.settings.tenant_id,
        timeline_id: storage.timeline_id,
        pg_timeline_id: storage.pg_timeline_id,
        ancestors: storage.history,
        auth_public_key: String::new(),
        auth_keys_file: None,
        token_file,
        listen_pg: String::new(),
        listen_http: String::new(),
        socket_dir: Some(cluster.socket_dir()),
        local_dir: dir.path().into(),
        endpoint_dir: None,
        seal_dir: None,
        cache_bytes: None,
        postgres_dir: postgres_for(&cluster.current_settings()?, storage.postgres_version)?,
        postgres_user: cluster.settings.postgres_user.clone(),
        superuser: String::new(),
        replica: false,
        ephemeral: false,
        hydrate: Hydrate::Eager,
        hidden: Vec::new(),
        safekeepers_file: cluster.safekeepers_file(),
        pageserver: Pageserver { listen_pg: route.listen_pg, listen_http: route.listen_http },
        standby: None,
        new_password: None,
        preparation: vec![],
        project: None,
        is_cut_off: false,
        is_on_hold: false,
        new_owner: None,
        script: None,
        is_imported: false,
        follow: None,
        pgbouncer: None,
        limits: Default::default(),
        overridden_settings: Default::default(),
        settings: storage.settings,
    };
    Ok((config, dir))
}
