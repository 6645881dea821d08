//! All routes of both APIs. Each row has a method, a path, the weakest key that may call it, what
//! the audit log keeps of a call, and the handler.

use axum::Router;
use axum::routing::MethodRouter;

use super::access::{Audit, Rule, Rules};
use super::permissions::Need;
use super::scope::PROJECT_PREFIX;
use super::{
    AppState, activity, backups, branches, changes, cluster, endpoints, history, imports, masking,
    operations, postgres, projects, refresh, safekeepers, service, snapshots, v2,
};

struct Route {
    method: &'static str,
    path: &'static str,
    rule: Rule,
    handler: MethodRouter<AppState>,
}

macro_rules! routes {
    ($($method:ident $path:literal $need:ident $audit:ident $handler:path;)*) => {
        vec![$(Route {
            method: stringify!($method),
            path: $path,
            rule: Rule { need: Need::$need, audit: Audit::$audit },
            handler: wire::routing::$method($handler),
        }),*]
    };
}

/// The router, and the rule of each of its routes.
pub fn all() -> (Router<AppState>, Rules) {
    let mut groups = vec![
        (String::new(), of_cluster()),
        (PROJECT_PREFIX.into(), of_named_project()),
        ("/api/v2".into(), of_neon_account()),
        ("/api/v2/projects/{project_id}".into(), of_neon_project()),
        ("/api/v2/projects/{project_id}/branches/{branch_id}".into(), of_neon_branch()),
    ];
    // A path without a project means the first one.
    for project in ["/v1", PROJECT_PREFIX] {
        groups.push((project.into(), of_project()));
        groups.push((format!("{project}/branches/{{name}}"), of_branch()));
        groups.push((format!("{project}/endpoints/{{branch}}"), of_endpoint()));
    }

    let mut router = Router::new();
    let description = Rule { need: Need::AnyKey, audit: Audit::Nothing };
    let mut rules = Rules::from([("GET /v1/openapi.json".into(), description)]);
    for (prefix, routes) in groups {
        for Route { method, path, rule, handler } in routes {
            router = router.route(&format!("{prefix}{path}"), handler);
            rules.insert(format!("{} {prefix}{path}", method.to_uppercase()), rule);
        }
    }
    (router, rules)
}

/// Routes that concern no single project.
fn of_cluster() -> Vec<Route> {
    routes! {
        get    "/v1/projects"                       Cluster Nothing projects::list_projects;
        post   "/v1/projects"                       Cluster Body    projects::create_project;
        post   "/v1/imports"                        Cluster Request imports::begin_import;
        post   "/v1/imports/leave"                  Cluster Body    imports::leave_sources;
        get    "/v1/operations"                     Cluster Nothing operations::list_operations;
        post   "/v1/operations"                     Cluster Request operations::begin_operation;
        get    "/v1/operations/{id}"                Cluster Nothing operations::get_operation;
        post   "/v1/operations/{id}/cancel"         Cluster Body    operations::cancel_operation;
        get    "/v1/operations/{id}/output"         Cluster Nothing operations::operation_output;
        get    "/v1/operations/{id}/worker"         Token   Nothing operations::get_assignment;
        post   "/v1/operations/{id}/worker"         Token   Nothing operations::record_event;
        post   "/v1/operations/{id}/copy"           Token   Nothing refresh::begin_copy;
        post   "/v1/operations/{id}/switch"         Token   Body    refresh::switch_to_copy;
        get    "/v1/operations/{id}/masking"        Token   Nothing masking::get_secrets;
        post   "/v1/operations/{id}/masking"        Token   Nothing masking::set_up;
        post   "/v1/operations/{id}/backup"         Token   Nothing backups::plan_restore;
        post   "/v1/operations/{id}/restored"       Token   Body    backups::add_restored;
        get    "/v1/machine/operations/{id}/output" Token   Nothing operations::output_here;
        post   "/v1/timelines/{id}/findings"        Cluster Nothing imports::record_finding;
        put    "/v1/timelines/{id}/follower"        Cluster Nothing imports::note_progress;
        get    "/metrics/node"                      Cluster Nothing cluster::node_metrics;
        get    "/v1/machine"                        Cluster Nothing cluster::machine;
        post   "/v1/machine/sizes"                  Cluster Nothing endpoints::sizes_here;
        get    "/v1/machine/sleep"                  Cluster Nothing service::sleepers;
        post   "/v1/machine/sleep/{id}/wake"        Cluster Nothing service::wake;
        get    "/v1/machine/authority"              Token   Nothing service::authority_key;
        post   "/v1/machine/endpoints/{id}/tasks"   Token   Nothing postgres::run_task;
        post   "/v1/machine/endpoints/{id}/warming" Token   Nothing endpoints::warm_here;
        post   "/v1/machine/endpoints/{id}/reload"  Token   Nothing endpoints::reload_here;
        post   "/v1/machine/endpoints/{id}/clients" Token   Nothing activity::clients_here;
        get    "/v1/machine/endpoints/{id}/load"    Token   Nothing activity::load_here;
        get    "/v1/domain"                         Cluster Nothing service::get_domain;
        put    "/v1/domain"                         Cluster Body    service::set_domain;
        get    "/v1/ca"                             AnyKey  Nothing service::get_authority;
        post   "/v1/ca"                             Cluster Body    service::renew_authority;
        get    "/v1/api-keys"                       Cluster Nothing service::list_keys;
        post   "/v1/api-keys"                       Cluster Body    service::create_key;
        delete "/v1/api-keys/{key}"                 Cluster Body    service::revoke_key;
        get    "/v1/audit"                          Cluster Nothing service::audit_log;
        post   "/v1/up"                             Cluster Nothing cluster::up;
        get    "/v1/scrub"                          Cluster Nothing cluster::get_scrub;
        post   "/v1/scrub"                          Cluster Body    cluster::begin_scrub;
        post   "/v1/scrub/repair"                   Cluster Body    backups::repair_from_backup;
        get    "/v1/backup"                         Cluster Nothing backups::get_backup;
        put    "/v1/backup"                         Cluster Request backups::set_backup;
        delete "/v1/backup"                         Cluster Body    backups::end_backups;
        post   "/v1/backup/now"                     Cluster Body    backups::request_backup;
        post   "/v1/backup/resume"                  Cluster Body    backups::resume;
        get    "/v1/backup/access"                  Token   Nothing backups::get_access;
        put    "/v1/backup/damage"                  Token   Body    backups::note_damage;
        get    "/v1/backups"                        Cluster Nothing backups::list_backups;
        get    "/v1/safekeepers"                    Cluster Nothing safekeepers::list_safekeepers;
        post   "/v1/safekeepers"                    Cluster Body    safekeepers::add_safekeeper;
        post   "/v1/safekeepers/recover"            Cluster Body
            safekeepers::recover_safekeepers;
        delete "/v1/safekeepers/{node_id}"          Cluster Body    safekeepers::remove_safekeeper;
        post   "/v1/safekeepers/{node_id}/replace"  Cluster Body    safekeepers::replace_safekeeper;
    }
}

/// Routes below [`PROJECT_PREFIX`] alone.
fn of_named_project() -> Vec<Route> {
    routes! {
        get    ""               Member  Nothing projects::get_project;
        put    ""               Project Body    projects::change_project;
        delete ""               Cluster Body    projects::delete_project;
        post   "/recover"       Cluster Body    projects::recover_project;
        post   "/move"          Cluster Body    projects::move_project;
        post   "/storage"       Cluster Nothing projects::make_storage;
        get    "/import"        Project Nothing imports::get_import;
        post   "/promote"       Cluster Body    imports::promote;
        post   "/promote/check" Cluster Nothing imports::check_promotion;
        get    "/refresh"       Project Nothing refresh::get_refresh;
        put    "/refresh"       Cluster Body    refresh::schedule_refresh;
        get    "/import/place"  Cluster Nothing imports::get_dump_place;
        post   "/import/restart" Cluster Body   imports::restart_dump;
        post   "/import/begin"  Cluster Body    imports::begin_dump;
        post   "/import/left-out" Cluster Nothing imports::note_left_out;
        post   "/import/end"    Cluster Body    imports::end_dump;
        get    "/branch-script" Project Nothing imports::get_branch_script;
        put    "/branch-script" Project Request imports::set_branch_script;
        delete "/branch-script" Project Request imports::remove_branch_script;
        get    "/masking"       Cluster Nothing masking::get_masking;
        get    "/masking/schema" Cluster Nothing masking::get_masking_schema;
        post   "/masking/rules" Cluster Request masking::store_masking_rules;
    }
}

/// Routes of each project. Limits, raw pages and some of Postgres's settings would let an owner get
/// around what the administrator has decided.
fn of_project() -> Vec<Route> {
    routes! {
        get    "/status"    Cluster Nothing cluster::status;
        get    "/branches"  Member  Nothing branches::list_branches;
        post   "/branches"  Member  Body    branches::create_branch;
        get    "/space"     Project Nothing cluster::cluster_space;
        get    "/history"   Member  Nothing history::cluster_history;
        put    "/history"   Cluster Body    history::set_cluster_history;
        get    "/endpoints" Project Keys    endpoints::list_endpoints;
        get    "/problems"  Project Nothing endpoints::list_problems;
        get    "/config"    Project Nothing endpoints::list_config;
        put    "/config"    Member  Body    endpoints::set_config;
        get    "/tree"      Member  Nothing cluster::branch_tree;
        get    "/snapshots" Member  Nothing snapshots::list_snapshots;
        post   "/snapshots" Project Body    snapshots::create_snapshot;
        delete "/snapshots/{snapshot}" Project Body snapshots::delete_snapshot;
    }
}

/// Routes of each branch.
fn of_branch() -> Vec<Route> {
    routes! {
        get    ""                       Member  Nothing branches::get_branch;
        delete ""                       Creator Body    branches::delete_branch;
        post   "/restore"               Creator Body    branches::restore_branch;
        post   "/reset"                 Creator Body    branches::reset_branch;
        post   "/rename"                Creator Body    branches::rename_branch;
        put    "/expiry"                Creator Body    branches::set_expiry;
        post   "/renew"                 Creator Nothing branches::renew_branch;
        get    "/history"               Member  Nothing history::branch_history;
        put    "/history"               Creator Body    history::set_branch_history;
        get    "/space"                 Creator Nothing cluster::branch_space;
        get    "/lsn"                   Member  Nothing history::branch_lsn;
        get    "/page"                  Cluster Nothing history::branch_page;
        put    "/protection"            Project Body    branches::set_protection;
        put    "/snapshot-schedule"     Project Body    snapshots::schedule_snapshots;
        put    "/connect-out"           Cluster Body    imports::set_connect_out;
        get    "/storage"               Cluster Nothing imports::get_storage;
        get    "/login"                 Creator Request branches::branch_login;
        get    "/roles"                 Creator Nothing postgres::list_roles;
        post   "/roles"                 Creator Body    postgres::create_role;
        delete "/roles/{role}"          Creator Body    postgres::delete_role;
        put    "/roles/{role}"          Creator Body    postgres::change_role;
        get    "/roles/{role}/password" Creator Request postgres::reveal_password;
        post   "/roles/{role}/password" Creator Body    postgres::reset_password;
        get    "/databases"             Creator Nothing postgres::list_databases;
        post   "/databases"             Creator Body    postgres::create_database;
        put    "/databases/{database}"  Creator Body    postgres::change_database;
        delete "/databases/{database}"  Creator Body    postgres::delete_database;
        post   "/databases/{database}/publish" Creator Body postgres::publish;
        get    "/diff"                  Member  Nothing postgres::diff;
        get    "/diff/rows"             Creator Request changes::diff_rows;
        get    "/commits"               Creator Nothing changes::list_commits;
        get    "/commits/{commit}"      Creator Request changes::show_commit;
        post   "/commits/{commit}/undo" Creator Request changes::undo_commit;
        post   "/bisect"                Creator Request changes::bisect;
        get    "/writes"                Member  Nothing changes::writes_over_time;
        post   "/sql"                   Creator Request postgres::run_sql;
        get    "/layers"                Creator Nothing cluster::branch_layers;
    }
}

/// Routes of each endpoint.
fn of_endpoint() -> Vec<Route> {
    routes! {
        post   "/start"      Creator Body    endpoints::start_endpoint;
        post   "/stop"       Creator Body    endpoints::stop_endpoint;
        post   "/restart"    Creator Body    endpoints::restart_endpoint;
        get    "/warm"       Creator Nothing endpoints::get_warming;
        post   "/warm"       Creator Body    endpoints::warm_endpoint;
        get    "/problems"   Creator Nothing endpoints::endpoint_problems;
        post   "/place"      Cluster Nothing endpoints::place_endpoint;
        get    "/connection" Creator Request endpoints::endpoint_connection;
        put    "/sleep"      Creator Body    endpoints::set_sleep;
        get    "/log"        Creator Nothing endpoints::endpoint_log;
        put    ""            Creator Body    endpoints::change_endpoint;
        get    "/clients"    Creator Nothing activity::list_clients;
        post   "/clients/end" Creator Body   activity::end_clients;
        get    "/top"        Creator Nothing activity::get_top;
        post   "/top/reset"  Creator Body    activity::reset_top;
        get    "/load"       Creator Nothing activity::get_load;
    }
}

/// Neon's routes outside of projects. Listings have only the projects that the caller sees.
fn of_neon_account() -> Vec<Route> {
    routes! {
        get    "/auth"                         AnyKey  Nothing v2::account::auth;
        get    "/users/me"                     AnyKey  Nothing v2::account::user;
        get    "/users/me/organizations"       AnyKey  Nothing v2::account::organizations;
        get    "/organizations/{name}"         AnyKey  Nothing v2::account::organization;
        get    "/regions"                      AnyKey  Nothing v2::account::regions;
        get    "/api_keys"                     Cluster Nothing v2::account::list_keys;
        post   "/api_keys"                     Cluster Body    v2::account::create_key;
        delete "/api_keys/{name}"              Cluster Body    v2::account::revoke_key;
        get    "/consumption_history/projects" AnyKey  Nothing v2::consumption::list;
        get    "/projects"                     AnyKey  Nothing v2::projects::list;
        post   "/projects"                     Cluster Body    v2::projects::create;
        get    "/projects/shared"              AnyKey  Nothing v2::projects::list_shared;
    }
}

/// Neon's routes of a project. Handlers check the branches that a body or a query names.
fn of_neon_project() -> Vec<Route> {
    routes! {
        get    ""                                 Member  Nothing v2::projects::get;
        patch  ""                                 Cluster Body    v2::projects::change;
        delete ""                                 Cluster Body    v2::projects::delete;
        post   "/recover"                         Cluster Body    v2::projects::recover;
        get    "/available_preload_libraries"     Member  Nothing v2::projects::preload_libraries;
        get    "/connection_uri"                  Member  Request v2::endpoints::connection_uri;
        get    "/operations"                      Member  Nothing v2::operations::list;
        get    "/operations/{name}"               Member  Nothing v2::operations::get;
        get    "/branches"                        Member  Nothing v2::branches::list;
        post   "/branches"                        Member  Body    v2::branches::create;
        get    "/branches/count"                  Member  Nothing v2::branches::count;
        get    "/endpoints"                       Member  Nothing v2::endpoints::list;
        post   "/endpoints"                       Member  Body    v2::endpoints::create;
        get    "/endpoints/{endpoint_id}"         Member  Nothing v2::endpoints::get;
        patch  "/endpoints/{endpoint_id}"         Creator Body    v2::endpoints::change;
        delete "/endpoints/{endpoint_id}"         Creator Body    v2::endpoints::delete;
        post   "/endpoints/{endpoint_id}/start"   Creator Body    v2::endpoints::start;
        post   "/endpoints/{endpoint_id}/suspend" Creator Body    v2::endpoints::suspend;
        post   "/endpoints/{endpoint_id}/restart" Creator Body    v2::endpoints::restart;
        get    "/snapshots"                       Member  Nothing v2::snapshots::list;
        patch  "/snapshots/{name}"                Project Body    v2::snapshots::change;
        delete "/snapshots/{name}"                Project Body    v2::snapshots::delete;
        post   "/snapshots/{name}/restore"        Member  Body    v2::snapshots::restore;
    }
}

/// Neon's routes of a branch.
fn of_neon_branch() -> Vec<Route> {
    routes! {
        get    ""                              Member  Nothing v2::branches::get;
        patch  ""                              Creator Body    v2::branches::change;
        delete ""                              Creator Body    v2::branches::delete;
        post   "/restore"                      Creator Body    v2::branches::restore;
        post   "/finalize_restore"             Creator Body    v2::snapshots::finalize;
        post   "/snapshot"                     Project Body    v2::snapshots::create;
        get    "/backup_schedule"              Member  Nothing v2::snapshots::get_schedule;
        put    "/backup_schedule"              Project Body    v2::snapshots::set_schedule;
        post   "/set_as_default"               Project Body    v2::branches::set_as_default;
        post   "/set_as_primary"               Project Body    v2::branches::set_as_default;
        get    "/schema"                       Member  Nothing v2::schemas::get;
        get    "/compare_schema"               Member  Nothing v2::schemas::compare;
        get    "/endpoints"                    Member  Nothing v2::endpoints::list_of_branch;
        get    "/databases"                    Creator Nothing v2::databases::list;
        post   "/databases"                    Creator Body    v2::databases::create;
        get    "/databases/{name}"             Creator Nothing v2::databases::get;
        patch  "/databases/{name}"             Creator Body    v2::databases::change;
        delete "/databases/{name}"             Creator Body    v2::databases::delete;
        get    "/roles"                        Creator Nothing v2::roles::list;
        post   "/roles"                        Creator Body    v2::roles::create;
        get    "/roles/{name}"                 Creator Nothing v2::roles::get;
        delete "/roles/{name}"                 Creator Body    v2::roles::delete;
        get    "/roles/{name}/reveal_password" Creator Request v2::roles::reveal;
        post   "/roles/{name}/reveal_password" Creator Body    v2::roles::reveal;
        post   "/roles/{name}/reset_password"  Creator Body    v2::roles::reset_password;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    #[test]
    fn each_described_route_is_in_the_table() {
        let (_, rules) = super::all();
        let description: Value = serde_json::from_str(&crate::api::openapi()).unwrap();
        let paths = description["paths"].as_object().unwrap();
        for (path, methods) in paths.iter().filter(|(path, _)| path.starts_with("/v1/")) {
            for method in methods.as_object().unwrap().keys().filter(|key| *key != "parameters") {
                let route = format!("{} {path}", method.to_uppercase());
                assert!(rules.contains_key(&route), "{route}");
            }
        }
    }
}
