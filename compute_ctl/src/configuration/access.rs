//! Who may connect to Postgres, and how compute_ctl itself does, whatever the cluster's owner did
//! to roles and settings.
//!
//! Everybody else needs a password. compute_ctl connects through the socket, where Postgres knows
//! it by its user id, as the cluster's first superuser. If that role was renamed or may not log in
//! any more, a role of Varve's own takes its place: [`OWN_ROLE`]. It is made in single-user mode,
//! which no setting, role or database can lock out.

use types::Major;
use wire::client::{Address, Client};
use wire::frame::WireError;

use crate::configuration::parameters;

/// A superuser without a password, for compute_ctl's user id alone. It is the first superuser of
/// every project but the cluster's first, and exists there only if it was needed.
pub const OWN_ROLE: &str = "varve_compute";

/// The role with which compute_ctl reads the system catalogs where the project's owner is no
/// superuser. The owner may end its sessions, so they keep no `DROP DATABASE` from working. Like
/// [`OWN_ROLE`], it has no password.
pub const READER_ROLE: &str = "varve_compute_reader";

/// Makes that role, in single-user mode: one statement a line. `CREATE` fails if the role exists.
/// In that case `ALTER` restores any attributes that were taken from it.
pub const MAKE_OWN_ROLE: &str = "\
SET exit_on_error = off;
CREATE ROLE varve_compute;
SET exit_on_error = on;
ALTER ROLE varve_compute SUPERUSER LOGIN REPLICATION CONNECTION LIMIT -1;
";

/// A condition of SQL, on one line: the role `r` may have rights that `owner` lacks. The owner does
/// not administer it, or it reaches beyond its databases.
pub fn exceeds_owner(owner: &str) -> String {
    format!(
        "(EXISTS (SELECT FROM pg_roles p WHERE (p.rolsuper OR p.rolreplication OR p.rolbypassrls \
         OR p.rolcreaterole AND current_setting('server_version_num')::int < 160000 \
         OR p.rolname ~ '^pg_(execute|read|write)_server_') \
         AND pg_has_role(r.oid, p.oid, 'MEMBER')) \
         OR NOT EXISTS (SELECT FROM pg_roles o WHERE encode(namesend(o.rolname), 'hex') = '{}' \
         AND pg_has_role(o.oid, r.oid, 'MEMBER WITH ADMIN OPTION')))",
        in_hex(owner)
    )
}

/// A name in hexadecimal digits. It may hold anything, even the end of a line.
pub fn in_hex(name: &str) -> String {
    name.bytes().map(|byte| format!("{byte:02x}")).collect()
}

/// Where compute_ctl reaches its own Postgres.
#[derive(Clone, Debug)]
pub struct Socket {
    /// The socket file.
    pub address: Address,
    /// Postgres's port, which is in the file's name.
    pub port: u16,
    /// The major that listens there. It refuses a connection with an option that it does not know.
    pub major: Major,
}

impl Socket {
    /// Options of compute_ctl's own connections: nothing that `ALTER SYSTEM` or `ALTER ROLE` says
    /// may end them or stand in their way.
    pub fn options(&self) -> String {
        parameters::session_options(self.major, true)
    }
}

/// Databases in which compute_ctl runs SQL. Any will do, and these exist unless a user dropped
/// them.
const DATABASES: [&str; 2] = ["postgres", "template1"];

/// Libraries that users attach to every connection do not belong in compute_ctl's. Nor may
/// `pg_stat_statements` keep its statements, since some have a role's verifier.
const WITHOUT_LIBRARIES: &str =
    "-c session_preload_libraries= -c local_preload_libraries= -c pg_stat_statements.track=none";

/// The owner of a database may be no superuser, and can still set these for all its sessions. With
/// `search_path`, an operator of that owner's would run with compute_ctl's rights (hazard H-P85).
const AGAINST_OWNERS: &str = "-c search_path=pg_catalog,pg_temp -c role=none \
    -c default_transaction_isolation=read\\ committed -c standard_conforming_strings=on \
    -c idle_in_transaction_session_timeout=0";

/// SQLSTATE of a database that does not exist.
pub const NO_SUCH_DATABASE: &str = "3D000";
/// The class of SQLSTATEs with which a Postgres that is going down answers.
const GOING_DOWN: &str = "57";

/// SQLSTATEs of a role that does not exist, may not log in, or may not replicate.
const LOCKED_OUT: [&str; 3] = ["28000", "28P01", "42501"];

/// `pg_hba.conf` and `pg_ident.conf`. `login` is the name of the system's user that runs
/// compute_ctl, if that user has one.
pub fn configuration(superuser: &str, login: Option<&str>) -> [(String, String); 2] {
    // Only root and Postgres's own user can reach the socket. If our user id has no name, peer
    // authentication cannot work, and that protection has to suffice.
    let method = if login.is_some() { "peer map=varve" } else { "trust" };
    let hba = format!(
        "# Written anew at every start.\n\
         local all \"{superuser}\",{OWN_ROLE} {method}\n\
         local all {READER_ROLE} {method}\n\
         local replication \"{superuser}\",{OWN_ROLE} {method}\n\
         host all {OWN_ROLE} all reject\n\
         host replication {OWN_ROLE} all reject\n\
         local all all scram-sha-256\n\
         local replication all scram-sha-256\n\
         host all all all scram-sha-256\n\
         host replication all all scram-sha-256\n"
    );
    let ident = login.map(|login| {
        let roles = [&format!("\"{superuser}\""), OWN_ROLE, READER_ROLE];
        roles.map(|role| format!("varve \"{login}\" {role}\n")).concat()
    });
    [("pg_hba.conf".into(), hba), ("pg_ident.conf".into(), ident.unwrap_or_default())]
}

/// The same files while a branch script runs as `role`. Nobody but compute_ctl can connect.
pub fn configuration_for_script(role: &str, login: Option<&str>) -> [(String, String); 2] {
    let [(name, hba), ident] = configuration(role, login);
    let own = hba.split_inclusive('\n').filter(|line| !line.contains("scram-sha-256"));
    [(name, own.collect()), ident]
}

/// The name of the user that runs this process, as Postgres will find it.
pub fn own_login() -> Option<String> {
    Some(nix::unistd::User::from_uid(nix::unistd::geteuid()).ok()??.name)
}

/// Connects for physical replication, which needs no database: nothing that users do to theirs
/// matters.
pub async fn connect(socket: &Socket, role: &str) -> Result<Client, WireError> {
    let options = socket.options();
    let parameters = [
        ("user", role),
        ("replication", "true"),
        ("application_name", "compute_ctl"),
        ("options", &options),
    ];
    Client::connect(&socket.address, &parameters, "").await
}

/// Connects to some database, with further `options`.
pub async fn connect_for_sql(
    socket: &Socket,
    role: &str,
    options: &str,
) -> Result<Client, WireError> {
    open_session(socket, role, &format!("{options} {WITHOUT_LIBRARIES}")).await
}

/// As [`connect_for_sql`], to one database.
pub async fn connect_to_database(
    socket: &Socket,
    role: &str,
    database: &str,
    options: &str,
) -> Result<Client, WireError> {
    open_session_in(socket, role, database, &format!("{options} {WITHOUT_LIBRARIES}")).await
}

/// Connects to a database as a walsender, which can run SQL too. Postgres does not count that
/// against `max_connections`. A superuser gets the further `options`.
pub async fn connect_uncounted(
    socket: &Socket,
    role: &str,
    database: &str,
    options: &str,
) -> Result<Client, WireError> {
    let options = match role {
        READER_ROLE => {
            let own = parameters::session_options(socket.major, false);
            format!("{own} {AGAINST_OWNERS} -c local_preload_libraries=")
        }
        _ => format!("{} {AGAINST_OWNERS} {WITHOUT_LIBRARIES} {options}", socket.options()),
    };
    let parameters = [
        ("user", role),
        ("database", database),
        ("replication", "database"),
        ("application_name", "compute_ctl"),
        ("client_encoding", "SQL_ASCII"),
        ("options", options.as_str()),
    ];
    Client::connect(&socket.address, &parameters, "").await
}

/// The options of such a session, for a program that only reads.
pub fn options_for_tools(socket: &Socket) -> String {
    let own = socket.options();
    format!("{own} {AGAINST_OWNERS} {WITHOUT_LIBRARIES} -c default_transaction_read_only=on")
}

/// The error with which the libraries that every session loads keep sessions from starting. `None`
/// if sessions do start, or if they fail without those libraries too.
pub async fn library_error(socket: &Socket, role: &str) -> Option<WireError> {
    let error = open_session(socket, role, "").await.err()?;
    // A library that crashes its session ends Postgres: then the second connection is not answered.
    let is_refused_anyway = matches!(
        connect_for_sql(socket, role, "").await,
        Err(WireError::Server { code, .. }) if !code.starts_with(GOING_DOWN)
    );
    if is_refused_anyway { None } else { Some(error) }
}

/// Those among the settings `names` that a session does not have, although it has loaded all the
/// libraries that users' sessions load.
///
/// The names must hold nothing that SQL would need quoted.
pub async fn unknown_settings<'a>(
    socket: &Socket,
    role: &str,
    names: &[&'a str],
) -> Result<Vec<&'a str>, WireError> {
    let mut client = open_session(socket, role, "-c log_statement=none").await?;

    let mut unknown = Vec::new();
    for name in names {
        if client.query(&format!("SELECT pg_catalog.current_setting('{name}', true)")).await?
            == [[None]]
        {
            unknown.push(*name);
        }
    }
    Ok(unknown)
}

async fn open_session_in(
    socket: &Socket,
    role: &str,
    database: &str,
    options: &str,
) -> Result<Client, WireError> {
    let options = format!("{} {AGAINST_OWNERS} {options}", socket.options());
    let parameters = [
        ("user", role),
        ("database", database),
        ("application_name", "compute_ctl"),
        ("options", options.as_str()),
    ];
    Client::connect(&socket.address, &parameters, "").await
}

async fn open_session(socket: &Socket, role: &str, options: &str) -> Result<Client, WireError> {
    let mut errors = Vec::new();
    for database in DATABASES {
        match open_session_in(socket, role, database, options).await {
            Ok(client) => return Ok(client),
            Err(error) => errors.push(error),
        }
    }

    // A dropped database is the least informative error, so any other is reported first.
    let is_dropped = |error: &WireError| match error {
        WireError::Server { code, .. } => code == NO_SUCH_DATABASE,
        _ => false,
    };
    Err(errors
        .into_iter()
        .min_by_key(is_dropped)
        .unwrap_or_else(|| WireError::Protocol("there is no database".into())))
}

/// The role as which compute_ctl can connect, or `None` if the cluster's owner has locked it out.
pub async fn find_role(socket: &Socket, superuser: &str) -> Result<Option<String>, WireError> {
    for role in [superuser, OWN_ROLE] {
        match connect(socket, role).await {
            Ok(mut client) => {
                if client.query("SHOW is_superuser").await? == [[Some("on".to_owned())]] {
                    return Ok(Some(role.to_owned()));
                }
                // Another role has the name that the first superuser once had.
                tracing::info!("'{role}' is not a superuser");
            }
            Err(WireError::Server { code, message, .. }) if LOCKED_OUT.contains(&code.as_str()) => {
                tracing::info!("'{role}' cannot connect: {message}");
            }
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// H-N5: a client without our user id needs a password.
    #[test]
    fn only_we_need_no_password() {
        let [(_, hba), (_, ident)] = configuration("postgres", Some("root"));
        let free = hba.lines().filter(|line| {
            !line.starts_with('#') && !line.ends_with("scram-sha-256") && !line.ends_with("reject")
        });

        assert!(
            free.clone().count() == 3
                && free
                    .clone()
                    .all(|line| line.starts_with("local") && line.ends_with("peer map=varve")),
            "{hba}"
        );
        assert_eq!(ident.lines().count(), 3);
        assert!(own_login().is_none_or(|name| !name.is_empty()));
    }
}
