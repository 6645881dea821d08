//! Completes a connection string from the user's variables and files, in libpq's order: the string,
//! then its service, then the variables, then the defaults.
//!
//! Only the command line does this. The control plane reads no file that a request names.

use std::io::{self, ErrorKind};

use anyhow::{Context as _, anyhow, bail, ensure};

use crate::address::{self, Address, SslMode};
use crate::conninfo::{self, KEYWORDS, Options};
use crate::identity;

/// A URL that has a role and a host leads to the same database in every shell. Scripts rely on
/// that, so it takes none of these options from a variable.
const PLACE: [&str; 5] = ["port", "dbname", "hostaddr", "service", "target_session_attrs"];
/// Where Debian, the PostgreSQL project's RPMs, Red Hat and a build from source have the services
/// of all users.
const SYSTEM_FOLDERS: [&str; 4] =
    ["/etc/postgresql-common", "/etc/sysconfig/pgsql", "/etc", "/usr/local/pgsql/etc"];
/// Where builds of libpq look for a socket. A password file calls these folders `localhost`.
const USUAL_SOCKETS: [&str; 3] = ["/var/run/postgresql", "/run/postgresql", "/tmp"];

/// A file of the user's.
pub struct File {
    /// Its text.
    pub content: String,
    /// Its permission bits.
    pub mode: u32,
    /// Whether it belongs to root.
    pub is_roots: bool,
}

/// The machine on which the user has typed the command.
pub trait Machine {
    /// A variable, unless it is empty.
    fn variable(&self, name: &str) -> Option<String>;
    /// The user's name.
    fn user(&self) -> Option<String>;
    /// The user's home directory.
    fn home(&self) -> Option<String>;
    /// Reads a file.
    fn read(&self, path: &str) -> io::Result<File>;
    /// Whether there is anything at `path`.
    fn exists(&self, path: &str) -> bool;
    /// Tells the user something.
    fn warn(&self, message: String);
}

/// The source that `text` names, with the contents of all files that it needs.
pub fn resolve(text: &str, machine: &dyn Machine) -> anyhow::Result<Address> {
    let mut options = conninfo::parse(text).map_err(anyhow::Error::msg)?;
    let is_url = conninfo::is_url(text);
    let has = |name| options.contains_key(name);
    let is_whole_url = is_url && has("user") && has("host") && !has("service");
    let by_variable = if is_whole_url { None } else { machine.variable("PGSERVICE") };
    let service = options.remove("service").or(by_variable);
    if let Some(name) = service.filter(|name| !name.is_empty()) {
        let mut all = find_service(&name, machine)?;
        all.append(&mut options);
        options = all;
    }
    add_variables(&mut options, is_whole_url, machine)?;
    options.retain(|name, value| !value.is_empty() && name != "service");

    add_defaults(&mut options, is_url, machine);
    for name in address::UNUSED.iter().filter(|name| options.contains_key(**name)) {
        machine.warn(format!("{name} has no effect: Varve chooses that itself"));
    }

    let [passwords, authorities, certificate, key] =
        ["passfile", "sslrootcert", "sslcert", "sslkey"].map(|name| options.get(name).cloned());
    let shows_certificate = options.get("sslcertmode").is_none_or(|mode| mode != "disable");
    options.retain(|name, _| !["passfile", "sslcert", "sslkey"].contains(&name.as_str()));
    let mut address = Address::from_options(&options).map_err(anyhow::Error::msg)?;
    address.authorities_file = None;
    if address.password.is_none() {
        address.password = find_password(&address, passwords, machine);
    }
    let uses_tcp = address.hosts.iter().any(|(host, _)| !host.starts_with('/'));
    if uses_tcp && address.ssl_mode != SslMode::Disable {
        let least = if is_whole_url { SslMode::VerifyCa } else { SslMode::Require };
        let usual = (address.ssl_mode >= least).then_some("root.crt");
        if authorities.as_deref() != Some("system") {
            address.authorities = tls_file(authorities, usual, machine)?.map(|own| own.1.content);
        }
        if address.ssl_mode == SslMode::VerifyCa && address.authorities.is_none() {
            machine.warn(
                "without sslrootcert, verify-ca accepts any server that has a certificate of a \
                 public authority: use sslmode=verify-full"
                    .into(),
            );
        }
        if address.authorities.is_some()
            && let Ok(Some((path, _))) = tls_file(None, Some("root.crl"), machine)
        {
            machine.warn(format!("Varve does not check the revocations in {path}"));
        }
        if shows_certificate {
            let is_named = certificate.is_some() || key.is_some();
            match add_certificate(&mut address, certificate, key, machine) {
                // The files in the user's home may be meant for another server.
                Err(error) if !is_named => {
                    machine
                        .warn(format!("the certificate in ~/.postgresql is not used: {error:#}"));
                }
                outcome => outcome?,
            }
        }
    }
    Ok(address)
}

fn add_variables(
    options: &mut Options,
    is_whole_url: bool,
    machine: &dyn Machine,
) -> anyhow::Result<()> {
    for (name, variable) in KEYWORDS.iter().filter_map(|(name, own)| Some((*name, (*own)?))) {
        let (Some(value), None) = (machine.variable(variable), options.get(name)) else { continue };
        if is_whole_url && PLACE.contains(&name) {
            machine.warn(format!(
                "{variable} does not apply to a URL that has a role and a host: add {name} to it"
            ));
            continue;
        }
        address::check_supported(name, &value).map_err(|error| anyhow!("{variable}: {error}"))?;
        options.insert(name.into(), value);
    }
    if machine.variable("PGREQUIRESSL").is_some_and(|value| value.starts_with('1')) {
        options.entry("sslmode".into()).or_insert_with(|| "require".into());
    }
    Ok(())
}

fn add_defaults(options: &mut Options, is_url: bool, machine: &dyn Machine) {
    if let Some(user) = machine.user() {
        options.entry("user".into()).or_insert(user);
    }
    // A URL without a database means `postgres`, as it does in the API.
    if !is_url && let Some(user) = options.get("user").cloned() {
        options.entry("dbname".into()).or_insert(user);
    }
    if !options.contains_key("host") && !options.contains_key("hostaddr") {
        let port = options.get("port").map_or("5432", String::as_str);
        let has_socket = |folder: &&str| machine.exists(&format!("{folder}/.s.PGSQL.{port}"));
        let folder = USUAL_SOCKETS.into_iter().find(has_socket);
        options.extend(folder.map(|folder| ("host".into(), folder.into())));
    }
}

fn in_home(name: &str, machine: &dyn Machine) -> Option<String> {
    machine.home().map(|home| format!("{home}/{name}"))
}

/// A file that nobody has named may be absent, or in the home of another user, as after `su`.
fn read(path: &str, is_named: bool, machine: &dyn Machine) -> anyhow::Result<Option<File>> {
    use ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    match machine.read(path) {
        Err(error)
            if !is_named && matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) =>
        {
            Ok(None)
        }
        outcome => outcome.map(Some).with_context(|| format!("cannot read {path}")),
    }
}

fn find_service(name: &str, machine: &dyn Machine) -> anyhow::Result<Options> {
    let named = machine.variable("PGSERVICEFILE");
    let folders = machine.variable("PGSYSCONFDIR").map(|folder| vec![folder]);
    let folders = folders.unwrap_or_else(|| SYSTEM_FOLDERS.map(String::from).into());
    let mut paths = Vec::from_iter(named.clone().or_else(|| in_home(".pg_service.conf", machine)));
    paths.extend(folders.iter().map(|folder| format!("{folder}/pg_service.conf")));
    for path in &paths {
        if let Some(file) = read(path, named.as_ref() == Some(path), machine)?
            && let Some(options) =
                conninfo::service(&file.content, name).map_err(|why| anyhow!("{path}: {why}"))?
        {
            return Ok(options);
        }
    }
    bail!(
        "the service '{name}' is in none of these files: {}. Name its file in PGSERVICEFILE",
        paths.join(", ")
    )
}

/// A password file that cannot be used is no error, since the source may need no password.
fn find_password(
    address: &Address,
    named: Option<String>,
    machine: &dyn Machine,
) -> Option<String> {
    let is_named = named.is_some();
    let path = named.or_else(|| in_home(".pgpass", machine))?;
    let file = read(&path, is_named, machine);
    let file = file.inspect_err(|error| machine.warn(format!("{error:#}"))).ok()??;
    if file.mode & 0o077 != 0 {
        machine.warn(format!("{path} is not used, since others have access: run chmod 600 on it"));
        return None;
    }

    let of_host = |(host, port): &(String, u16)| {
        let alias = USUAL_SOCKETS.contains(&host.as_str()).then_some("localhost");
        // A line for a standby or for pg_basebackup names the database `replication`.
        [address.database.as_str(), "replication"].into_iter().find_map(|database| {
            alias.into_iter().chain([host.as_str()]).find_map(|host| {
                conninfo::password(
                    &file.content,
                    [host, &port.to_string(), database, &address.user],
                )
            })
        })
    };
    let mut passwords = Vec::from_iter(address.hosts.iter().map(of_host));
    passwords.dedup();
    if passwords.len() > 1 {
        machine.warn(format!("{path} is not used: it must have the same password for each host"));
        return None;
    }
    passwords.pop()?
}

/// The file that is `named`, or else the `usual` one if that exists, with its path.
fn tls_file(
    named: Option<String>,
    usual: Option<&str>,
    machine: &dyn Machine,
) -> anyhow::Result<Option<(String, File)>> {
    let is_named = named.is_some();
    let path = named.or_else(|| in_home(&format!(".postgresql/{}", usual?), machine));
    let Some(path) = path else { return Ok(None) };
    Ok(read(&path, is_named, machine)?.map(|file| (path, file)))
}

fn add_certificate(
    address: &mut Address,
    certificate: Option<String>,
    key: Option<String>,
    machine: &dyn Machine,
) -> anyhow::Result<()> {
    let is_named = certificate.is_some();
    let Some((path, certificate)) = tls_file(certificate, Some("postgresql.crt"), machine)? else {
        ensure!(key.is_none(), "sslkey needs a certificate: name that in sslcert");
        return Ok(());
    };
    let (key_path, key) = tls_file(key, Some("postgresql.key"), machine)?.with_context(|| {
        format!("{path} has no key: name that in sslkey, or set sslcertmode=disable")
    })?;
    let forbidden = if key.is_roots { 0o037 } else { 0o077 };
    ensure!(key.mode & forbidden == 0, "others have access to {key_path}: run chmod 600 on it");
    identity::read(Some(&certificate.content), Some(&key.content))?;
    if !is_named {
        machine.warn(format!("the cluster gets {path} and its key, unless sslcertmode=disable"));
    }
    (address.certificate, address.key) = (Some(certificate.content), Some(key.content));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Has variables and files by their names. Others can read a file whose name ends in `open`.
    struct Made<'a>(&'a [(&'a str, &'a str)], RefCell<String>);

    impl Machine for Made<'_> {
        fn variable(&self, name: &str) -> Option<String> {
            self.0.iter().find(|(own, _)| *own == name).map(|(_, value)| (*value).into())
        }
        fn user(&self) -> Option<String> {
            Some("me".into())
        }
        fn home(&self) -> Option<String> {
            Some("~".into())
        }
        fn read(&self, path: &str) -> io::Result<File> {
            let mode = if path.ends_with("open") { 0o644 } else { 0o600 };
            let content = self.variable(path).ok_or(ErrorKind::NotFound)?;
            Ok(File { content, mode, is_roots: false })
        }
        fn exists(&self, path: &str) -> bool {
            self.variable(path).is_some()
        }
        fn warn(&self, message: String) {
            self.1.borrow_mut().push_str(&message);
        }
    }

    /// The address and its password, or the error, and then the warnings.
    fn outcome(text: &str, all: &[(&str, &str)]) -> String {
        let machine = Made(all, RefCell::default());
        let said = match resolve(text, &machine) {
            Ok(address) => format!("{address} {}", address.password.as_deref().unwrap_or("-")),
            Err(error) => format!("{error:#}"),
        };
        format!("{said} {}", machine.1.take()).trim().into()
    }

    #[test]
    fn the_string_comes_before_its_service_and_that_before_variables() {
        let all = [
            ("~/.pg_service.conf", "[s]\nhost=service\nport=2"),
            ("/sys/pg_service.conf", "[s]\nhost=no\n[t]\nhost=system"),
            ("PGSYSCONFDIR", "/sys"),
            ("PGSERVICE", "t"),
            ("PGPORT", "3"),
            ("PGUSER", "ann"),
        ];
        assert_eq!(outcome("service=s host=own", &all), "ann@own:2/ann -");
        assert_eq!(outcome("postgresql://", &all), "ann@system:3/postgres -");
        assert_eq!(outcome("host=a", &[]), "me@a:5432/me -");
        assert_eq!(outcome("port=7", &[("/tmp/.s.PGSQL.7", "")]), "me@/tmp:7/me -");
        assert!(outcome("service=u", &all).contains("'u' is in none"));
    }

    #[test]
    fn no_variable_leads_a_whole_url_elsewhere_but_it_makes_that_safer() {
        let all = [("PGPORT", "3"), ("PGDATABASE", "x"), ("PGSSLMODE", "verify-full")];
        let said = outcome("postgresql://ann@a", &all);
        assert!(said.starts_with("ann@a:5432/postgres") && said.contains("PGPORT"), "{said}");
        let mode = |url| resolve(url, &Made(&all, RefCell::default())).unwrap().ssl_mode;
        assert_eq!(mode("postgresql://ann@a"), SslMode::VerifyFull);
        assert_eq!(mode("postgresql://ann@a/db?sslmode=require"), SslMode::Require);
        assert!(outcome("host=a", &[("PGSSLCRL", "x")]).starts_with("PGSSLCRL: "));
    }

    #[test]
    fn a_password_file_is_private_and_comes_last() {
        let lines = "a:*:me:me:one\nlocalhost:*:replication:me:two";
        let all = [("~/.pgpass", lines), ("open", lines), ("crt", "")];
        assert_eq!(outcome("host=a", &all), "me@a:5432/me one");
        assert_eq!(outcome("host=/tmp", &all), "me@/tmp:5432/me two");
        assert_eq!(outcome("host=a password=own", &all), "me@a:5432/me own");
        assert!(outcome("host=a passfile=open", &all).contains("- open is not used"));
        assert!(outcome("host=a,b", &all).contains("- ~/.pgpass is not used"));
        assert!(outcome("host=a sslcert=crt sslkey=open", &all).contains("chmod 600"));
    }
}
