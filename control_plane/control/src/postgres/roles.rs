//! The roles of a branch, and the passwords that Varve gives them.
//!
//! No such password is stored. It follows from the nodes' key and from the salt in the role's
//! verifier. So it can be told again on every branch and after every restore that has this
//! verifier, and only as long as it fits (hazard H-V15).

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use catalog::Catalog;
use catalog::branch::Branch;
use catalog::feature_level::FeatureLevel;
use catalog::roles::EndpointKind;
use node::directory::password;
use node::shared::state::SharedState;
use proxy::parsers::scram::Verifier;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use wire::compute::StoredPassword;
use wire::http::{ApiError, ErrorCode};

use super::grants::{self, TableAccess};
use super::tasks::{self, name_in, quoted, sql};
use crate::branches::restore::Passwords;
use crate::endpoints::connection::urlencode;
use crate::endpoints::{self, Endpoint, Login};

/// Longest that the description of an endpoint waits for the owner's password.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest that a restore waits to learn the present passwords.
const PASSWORDS_TIMEOUT: Duration = Duration::from_secs(15);

/// The comment on a role that [`invent`] has made.
const INVENTED: &str = "Made by Varve, because a dump file names this role and does not have it";

/// All roles but Postgres's and Varve's own. An expiry is cut to the years 1970 to 9999, since
/// `to_timestamp` does not take every value back. An invented role is unchanged as long as its row
/// is from the same transaction as its comment.
const LIST: &str = "\
SELECT encode(namesend(rolname), 'hex'), rolcanlogin, encode(textsend(rolpassword), 'hex'),
       {exceeds_owner}, rolsuper,
       CASE WHEN rolvaliduntil < 'infinity'
            THEN least(greatest(extract(epoch FROM rolvaliduntil), 0), 253402300799)::bigint END,
       (SELECT max(roleid::regrole::text) FROM pg_auth_members
        WHERE member = r.oid AND roleid::regrole::text ~ '^varve_(read|write)_all_tables$'),
       EXISTS (SELECT FROM pg_shdescription c
               WHERE objoid = r.oid AND c.xmin = r.xmin AND description = '{invented}')
FROM pg_authid r
WHERE rolname !~ '^pg_'
        AND rolname !~ '^varve_(compute|compute_reader|(read|write)_all_tables)$' ORDER BY oid";

/// One role.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
// The description has a `Role` of processes too.
#[schema(as = DatabaseRole)]
pub struct Role {
    /// Its name.
    pub name: String,
    /// Whether it may log in.
    pub can_login: bool,
    /// Whether it is the project's owner.
    pub is_owner: bool,
    /// It may have rights that the owner lacks, so only SQL can change it.
    pub protected: bool,
    /// What it may do with all tables, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<TableAccess>,
    /// Its password, if that has just been made or asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// Which rights it has not got, of those that were asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    #[serde(skip)]
    pub(crate) stored: Option<StoredPassword>,
    /// It is as [`invent`] has made it, so nobody has decided whether it may log in.
    #[serde(skip)]
    pub(crate) is_invented: bool,
}

/// What a new role should be.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewRole {
    /// Its name.
    pub name: String,
    /// It cannot log in, and has no password.
    #[serde(default)]
    pub no_login: bool,
    /// What it may do with all tables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<TableAccess>,
    /// It may also make databases. Only `/api/v2` makes such roles.
    #[serde(skip)]
    pub creates_databases: bool,
}

/// A change of a role's rights. What is absent stays.
#[derive(Clone, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ChangeRole {
    /// What it may do with all tables.
    pub access: Option<TableAccess>,
    /// Settings of an application, such as `app.tenant`, that it may give to databases, roles and
    /// functions.
    pub allow_settings: Vec<String>,
}

/// All roles of a branch, oldest first.
pub async fn list(state: &SharedState, branch: &Branch) -> Result<Vec<Role>, ApiError> {
    let catalog = state.catalog.get().await?;
    let owner = catalog.owner_of(branch.project());
    let has_superuser = catalog.has_superuser(branch.project());
    let query = LIST.replace("{invented}", INVENTED);
    let query = sql([query.replace("{exceeds_owner}", &compute_ctl::exceeds_owner(owner))]);
    let rows = tasks::read(state, branch, None, &query).await?;
    let roles = rows.iter().filter_map(|row| {
        let [Some(name), Some(can_login), verifier, Some(exceeds_owner), rest @ ..] = &row[..]
        else {
            return None;
        };
        let [is_superuser, valid_until, group, is_invented] = rest else { return None };
        let name = name_in(name);
        let [_, writers] = grants::GROUPS;
        let access = |group: &str| match group == writers {
            true => TableAccess::Write,
            false => TableAccess::Read,
        };
        Some(Role {
            can_login: can_login == "t",
            is_owner: name == owner,
            protected: exceeds_owner == "t" && !has_superuser && name != owner,
            access: group.as_deref().map(access),
            password: None,
            warning: None,
            stored: verifier.as_deref().map(|verifier| StoredPassword {
                verifier: name_in(verifier),
                valid_until: valid_until.as_ref().and_then(|seconds| seconds.parse().ok()),
                is_trusted: has_superuser || is_superuser.as_deref() == Some("t"),
            }),
            is_invented: is_invented.as_deref() == Some("t"),
            name,
        })
    });
    Ok(roles.collect())
}

/// A script that makes a role of which only the name is known. It cannot log in.
pub fn invent(name: &str) -> String {
    let role = types::sql::identifier(name);
    format!("BEGIN; CREATE ROLE {role}; COMMENT ON ROLE {role} IS '{INVENTED}'; COMMIT;\n")
}

/// One role.
pub async fn get(state: &SharedState, branch: &Branch, name: &str) -> Result<Role, ApiError> {
    list(state, branch).await?.into_iter().find(|role| role.name == name).ok_or_else(|| {
        let message = format!("there is no role '{name}': 'varve role list' shows all");
        ApiError::not_found(ErrorCode::RoleNotFound, message)
    })
}

/// One role that is not protected. A key for the project must not become more than its owner.
pub async fn unprotected(
    state: &SharedState,
    branch: &Branch,
    name: &str,
) -> Result<Role, ApiError> {
    let role = get(state, branch, name).await?;
    if role.protected {
        let message = format!("the role '{name}' belongs to an administrator: use SQL");
        return Err(ApiError::conflict(ErrorCode::RoleProtected, message));
    }
    Ok(role)
}

/// The password that belongs to a `salt`. A branch with passwords of its own gets other ones than
/// its parent, even if a superuser finds the parent's verifiers in old pages.
fn derive(state: &SharedState, catalog: &Catalog, branch: &Branch, salt: &[u8]) -> Option<String> {
    let of_owner = branch.password.as_ref().map_or("", |password| &password.verifier);
    let before_upgrade =
        catalog.projects.get(branch.project()).and_then(|project| project.first_system_id);
    let system_id = before_upgrade.unwrap_or(catalog.system_of(branch).system_id);
    let source = format!("{system_id} {of_owner} {}", hex::encode(salt));
    state.node.password_key.lock().map(|key| key.derive(source.as_bytes()))
}

async fn new_password(
    state: &SharedState,
    branch: &Branch,
) -> Result<(String, Verifier), ApiError> {
    let salt: [u8; 16] = rand::random();
    let derived = derive(state, &*state.catalog.get().await?, branch, &salt);
    let password = derived.unwrap_or_else(password::generate);
    let verifier = Verifier::new(password.as_bytes(), &salt);
    Ok((password, verifier))
}

/// Makes a role, of which the project's owner is a member.
pub async fn create(state: &SharedState, branch: &Branch, new: &NewRole) -> Result<Role, ApiError> {
    let mut statement = format!("CREATE ROLE {}", tasks::quoted_new(&new.name)?);
    if [[compute_ctl::OWN_ROLE, compute_ctl::READER_ROLE], grants::GROUPS]
        .as_flattened()
        .contains(&&*new.name)
    {
        let message = format!("the role '{}' is reserved for Varve", new.name);
        return Err(ApiError::bad_request(ErrorCode::NameInvalid, message));
    }

    let mut password = None;
    if !new.no_login {
        let (plain, verifier) = new_password(state, branch).await?;
        statement += &format!(" LOGIN PASSWORD '{verifier}'");
        password = Some(plain);
    }
    if let Some(owner) = list(state, branch).await?.iter().find(|role| role.is_owner) {
        statement += &format!(" ADMIN {}", quoted(&owner.name)?);
    }
    if new.creates_databases {
        statement += " CREATEDB";
    }
    let is_first = new.access.is_some() && !grants::is_spread(state, branch).await?;
    let mut warning = None;
    if let Some(access) = new.access {
        // A restored dump may have brought the privileges without their guard.
        if !is_first {
            warning = grants::restrict(state, branch).await?;
        }
        let catalog = state.catalog.get().await?;
        statement += &format!(
            "; {}",
            grants::granting(catalog.owner_of(branch.project()), &new.name, access)?
        );
    }
    tasks::run(state, branch, &sql([statement])).await?;
    if is_first {
        warning = grants::spread(state, branch, None).await.unwrap_or_else(|error| {
            Some(format!("it lacks some rights until 'varve role set --access' succeeds: {error}"))
        });
    }
    Ok(Role {
        name: new.name.clone(),
        can_login: !new.no_login,
        is_owner: false,
        protected: false,
        access: new.access.filter(|access| *access != TableAccess::None),
        password,
        warning,
        stored: None,
        is_invented: false,
    })
}

/// Changes the rights of a role.
pub async fn change(
    state: &SharedState,
    branch: &Branch,
    name: &str,
    change: &ChangeRole,
) -> Result<Role, ApiError> {
    let role = unprotected(state, branch, name).await?;
    if role.is_owner && change.access.is_some_and(|access| access != TableAccess::Write) {
        let message = format!("the role '{name}' owns the project, and keeps its access");
        return Err(ApiError::conflict(ErrorCode::RoleProtected, message));
    }
    let catalog = state.catalog.get().await?;
    let access = change
        .access
        .map(|access| grants::granting(catalog.owner_of(branch.project()), name, access));
    let settings = change.allow_settings.iter().map(|setting| grants::allowing(name, setting));
    let statements: Result<Vec<_>, _> = settings.chain(access).collect();
    tasks::run(state, branch, &sql([statements?.join(";")])).await?;
    let mut warning = None;
    if change.access.is_some_and(|access| access != TableAccess::None) {
        warning = grants::spread(state, branch, None).await?;
    }
    Ok(Role { warning, ..get(state, branch, name).await? })
}

/// Drops a role that owns nothing and has no privileges.
pub async fn delete(state: &SharedState, branch: &Branch, name: &str) -> Result<Role, ApiError> {
    let role = unprotected(state, branch, name).await?;
    if role.is_owner {
        let message = format!("the role '{name}' owns the project, and stays");
        return Err(ApiError::conflict(ErrorCode::RoleProtected, message));
    }
    grants::forget(state, branch, name).await?;
    let dropped = tasks::run(state, branch, &sql([format!("DROP ROLE {}", quoted(name)?)])).await;
    dropped.map(|_| role).map_err(|mut error| {
        if error.code == ErrorCode::PostgresRefused {
            error.message += ". Run REASSIGN OWNED and DROP OWNED for it in each database";
        }
        error
    })
}

/// Gives a role a new password.
pub async fn reset_password(
    state: &SharedState,
    branch: &Branch,
    name: &str,
) -> Result<Role, ApiError> {
    let role = unprotected(state, branch, name).await?;
    let (password, verifier) = new_password(state, branch).await?;
    // This comes first. If the rest does not follow, a later restore may give the owner a password
    // that nobody has seen yet, and that Varve can tell.
    if role.is_owner {
        let note = |catalog: &mut Catalog| {
            catalog.change_clients(branch.project(), |clients| clients.has_reset_owner = true)?;
            let newest = |branch: &mut Branch| branch.owner_verifier = Some(verifier.to_string());
            Ok(catalog.change_branch(branch, newest).map(drop)?)
        };
        state.catalog.update(note).await?;
    }

    let statement = format!("ALTER ROLE {} PASSWORD '{verifier}'", quoted(name)?);
    tasks::run(state, branch, &sql([statement])).await?;
    Ok(Role { password: Some(password), ..role })
}

/// The passwords that the branch `name` keeps when it gets the data of `source`, or of its own past
/// or its parent.
///
/// A restore must also work on a branch that does not start. Its owner then gets the newest
/// password that Varve knows, and the other roles none.
pub async fn present_passwords(
    state: &SharedState,
    name: &str,
    source: Option<&Branch>,
) -> Result<Passwords, ApiError> {
    let catalog = state.catalog.get().await?;
    let branch = catalog.live_branch(name)?;
    let involved = [Some(branch), source.or_else(|| catalog.branches.parent(branch))];
    let may_be_replaced = involved
        .into_iter()
        .flatten()
        .any(|each| each.has_own_passwords || each.preparation.passwords.is_due);
    if !may_be_replaced || branch.preparation.passwords.is_due || branch.is_followed {
        return Ok(Passwords::Unchanged);
    }
    // An earlier version would not put them back, and its API would show them.
    if let Err(error) = state.require_level(FeatureLevel::KEPT_ROLES) {
        return Ok(Passwords::Unknown(error.message));
    }
    let Ok(Ok(roles)) = timeout(PASSWORDS_TIMEOUT, list(state, branch)).await else {
        return Ok(Passwords::Unknown("it did not answer".into()));
    };
    let (owner, others) = passwords_of(roles);
    Ok(Passwords::Known { owner, others })
}

/// The verifier of the owner among these roles, and the passwords of the others.
pub fn passwords_of(roles: Vec<Role>) -> (Option<String>, BTreeMap<String, StoredPassword>) {
    let mut owner = None;
    let mut others = BTreeMap::new();
    for Role { name, is_owner, stored, .. } in roles {
        let stored = stored.and_then(|stored| {
            Some(StoredPassword { verifier: in_plain_form(stored.verifier)?, ..stored })
        });
        if is_owner {
            // An owner without a password gets one that nobody knows.
            let salt: [u8; 16] = rand::random();
            let unknown = || Verifier::new(password::generate().as_bytes(), &salt).to_string();
            owner = Some(stored.map_or_else(unknown, |stored| stored.verifier));
        } else if let Some(stored) = stored {
            others.insert(name, stored);
        }
    }
    (owner, others)
}

/// A verifier as a compute takes it. Any role can store its own, and Postgres accepts odd
/// spellings, which would keep the branch from starting.
fn in_plain_form(verifier: String) -> Option<String> {
    let is_hex = |digits: &str| digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    if verifier.strip_prefix("md5").is_some_and(is_hex) {
        return Some(verifier);
    }
    Verifier::parse(&verifier).map(|parsed| parsed.to_string())
}

/// The password of a `role`, if Varve has generated its present one.
pub fn password_of(
    state: &SharedState,
    catalog: &Catalog,
    branch: &Branch,
    role: &Role,
) -> Option<String> {
    if role.protected {
        return None;
    }
    let present = &role.stored.as_ref()?.verifier;
    let first = match &branch.password {
        Some(own) => own.verifier.clone(),
        None => state.node.roster.get().password_verifier.clone(),
    };
    if *present == first {
        return state.node.password_of(branch);
    }

    let present = Verifier::parse(present)?;
    let fits = |password: &String| Verifier::new(password.as_bytes(), &present.salt()) == present;
    derive(state, catalog, branch, &present.salt()).filter(fits)
}

/// A role with its password.
pub async fn reveal(state: &SharedState, branch: &Branch, name: &str) -> Result<Role, ApiError> {
    let role = unprotected(state, branch, name).await?;
    let password = password_of(state, &*state.catalog.get().await?, branch, &role);
    if password.is_some() {
        return Ok(Role { password, ..role });
    }
    let reason = match *state.node.password_key.lock() {
        Some(_) => {
            "it has none, SQL has set it, or it came with an import or an upgrade. 'varve role \
             reset-password' makes a new one"
        }
        None => password::NO_KEY,
    };
    let message = format!("the password of '{name}' is not known: {reason}");
    Err(ApiError::new(StatusCode::PRECONDITION_FAILED, ErrorCode::PasswordUnknown, message))
}

/// The owner of a branch, with its generated password. Postgres is asked only if that may have been
/// reset.
///
/// If SQL has set another, this is still the first one, so that a login fails. With none at all,
/// `varve psql` would log in as a superuser (hazard H-V12).
pub async fn owner(state: &SharedState, catalog: &Catalog, branch: &Branch) -> Login {
    let mut login = endpoints::login(state, catalog, branch);
    if catalog.clients_of(branch.project()).has_reset_owner
        && let Ok(role) = reveal(state, branch, &login.user).await
    {
        login.password = role.password;
    }
    login
}

/// Puts the password that Postgres has now into the connection string of an endpoint's own port, if
/// the branch's primary runs and tells it in time.
pub async fn with_present_password(state: &SharedState, mut endpoint: Endpoint) -> Endpoint {
    let asking = async {
        let (_, address) = endpoint.connection_string.as_ref()?.split_once('@')?;
        let catalog = state.catalog.get().await.ok()?;
        let branch = catalog.live_branch(&endpoint.branch).ok()?;
        state.node.view().is_serving(branch, EndpointKind::Primary).then_some(())?;
        let Login { user, password, .. } = owner(state, &catalog, branch).await;
        Some(format!("postgresql://{user}:{}@{address}", urlencode(&password?)))
    };
    if let Ok(Some(url)) = timeout(DESCRIPTION_TIMEOUT, asking).await {
        endpoint.connection_string = Some(url);
    }
    endpoint
}
