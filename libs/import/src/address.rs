//! Where a source is, and how to log in to it: the part of libpq's URLs that an import needs. No
//! IO.
//!
//! No error quotes a URL, which may have a password (hazard H-I18).

use std::fmt;
use std::str::FromStr;

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};

const USUAL_PORT: u16 = 5432;
const ESCAPE: &str = "in a URL's names and passwords, write '/', '?' and '@' as %2F, %3F and %40";

/// libpq's `sslmode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SslMode {
    /// No TLS.
    Disable,
    /// TLS if the server offers it.
    Prefer,
    /// TLS, with any certificate unless authorities are given.
    Require,
    /// TLS, with a certificate of a known authority.
    VerifyCa,
    /// The same, for this host.
    VerifyFull,
}

/// A source. Printing it leaves the password out.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    /// Each a name, an address or the directory of a socket, with its port.
    pub hosts: Vec<(String, u16)>,
    /// The role.
    pub user: String,
    /// Its password.
    pub password: Option<String>,
    /// A database in which it may run SQL.
    pub database: String,
    /// libpq's `options`, by which a proxy may find the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub options: Option<String>,
    /// Among several hosts a standby is taken before the primary.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prefers_standby: bool,
    /// libpq's `target_session_attrs`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_attrs: Option<String>,
    /// What is demanded of TLS.
    pub ssl_mode: SslMode,
    /// The file that the URL names as `sslrootcert`.
    #[serde(skip)]
    pub authorities_file: Option<String>,
    /// The certificates of the authorities, as PEM; those of the system if absent.
    pub authorities: Option<String>,
}

/// Whether `text` is meant as a URL, and not as a path.
pub fn is_url(text: &str) -> bool {
    after_scheme(text).is_some()
}

/// `url` with those of libpq's variables that it does not override itself. Without them a
/// connection would be less safe than its user thinks.
pub fn with_variables(url: &str, variable: impl Fn(&str) -> Option<String>) -> String {
    let (start, query) = url.split_once('?').unwrap_or((url, ""));
    let defaults =
        [("sslmode", "PGSSLMODE"), ("sslrootcert", "PGSSLROOTCERT")].map(|(name, own)| {
            let value = variable(own).filter(|value| !value.is_empty())?;
            Some(format!("{name}={}&", utf8_percent_encode(&value, NON_ALPHANUMERIC)))
        });
    format!("{start}?{}{query}", String::from_iter(defaults.into_iter().flatten()))
}

fn after_scheme(text: &str) -> Option<&str> {
    ["postgresql://", "postgres://"].iter().find_map(|scheme| text.strip_prefix(scheme))
}

fn decode(text: &str) -> Result<String, String> {
    let decoded = percent_decode_str(text).decode_utf8().ok().filter(|text| !text.contains('\0'));
    Ok(decoded.ok_or("the URL has a part that is no text")?.into_owned())
}

fn port(text: &str) -> Result<u16, String> {
    text.parse().map_err(|_| format!("a port is no number: {ESCAPE}"))
}

fn host(text: &str) -> Result<(String, u16), String> {
    let (name, rest) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, rest)) => (address, rest.trim_start_matches(':')),
        None => text.split_once(':').unwrap_or((text, "")),
    };
    Ok((decode(name)?, if rest.is_empty() { USUAL_PORT } else { port(rest)? }))
}

impl Address {
    /// The variables with which libpq's programs connect there. A command line would show the
    /// password to all users of the host.
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        let (names, ports): (Vec<_>, Vec<_>) =
            self.hosts.iter().map(|(name, port)| (name.as_str(), port.to_string())).unzip();
        let mode = serde_json::to_value(self.ssl_mode).unwrap_or_default();
        let system = (self.ssl_mode == SslMode::VerifyFull).then(|| "system".into());
        let all = [
            ("PGHOST", Some(names.join(","))),
            ("PGPORT", Some(ports.join(","))),
            ("PGUSER", Some(self.user.clone())),
            ("PGPASSWORD", self.password.clone()),
            ("PGDATABASE", Some(self.database.clone())),
            ("PGOPTIONS", self.options.clone()),
            ("PGTARGETSESSIONATTRS", self.session_attrs.clone()),
            ("PGSSLMODE", mode.as_str().map(String::from)),
            ("PGSSLROOTCERT", self.authorities_file.clone().or(system)),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }

    /// Whether the URL rules the primary out, and does not only prefer a standby.
    pub fn demands_standby(&self) -> bool {
        self.session_attrs.as_deref() == Some("standby")
    }

    /// The address of each of its hosts alone.
    pub fn each_host(&self) -> impl Iterator<Item = Address> {
        self.hosts.iter().map(|host| Address { hosts: vec![host.clone()], ..self.clone() })
    }

    fn set(&mut self, name: &str, value: String) -> Result<(), String> {
        match name {
            "host" => {
                let port = self.hosts[0].1;
                self.hosts = value.split(',').map(|name| (name.into(), port)).collect();
            }
            "port" => {
                let port = port(&value)?;
                self.hosts.iter_mut().for_each(|host| host.1 = port);
            }
            "user" => self.user = value,
            "password" => self.password = Some(value),
            "dbname" => self.database = value,
            "options" => self.options = Some(value),
            "sslrootcert" if value == "system" => self.ssl_mode = SslMode::VerifyFull,
            "sslrootcert" => self.authorities_file = Some(value),
            "sslmode" => {
                let value = if value == "allow" { "prefer".into() } else { value };
                self.ssl_mode = serde_json::from_value(value.into()).map_err(
                    |_| "sslmode is one of disable, prefer, require, verify-ca and verify-full",
                )?;
            }
            "target_session_attrs" => {
                let known = "any, read-write, read-only, primary, standby, prefer-standby";
                if !known.split(", ").any(|one| one == value) {
                    return Err(format!("target_session_attrs is one of {known}"));
                }
                self.prefers_standby = value.ends_with("standby") || value == "read-only";
                self.session_attrs = Some(value);
            }
            "application_name" | "connect_timeout" | "gssencmode" => {}
            "channel_binding" if value != "require" => {}
            _ if name.starts_with("keepalives") => {}
            _ => {
                let known = "host, port, user, password, dbname, options, sslmode and sslrootcert";
                return Err(format!("Varve cannot follow '{name}' in the URL. It knows {known}"));
            }
        }
        Ok(())
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(url: &str) -> Result<Address, String> {
        let rest = after_scheme(url.trim()).ok_or("the URL does not begin with postgresql://")?;
        let after_hosts = rest.find(['/', '?']).map_or("", |at| &rest[at..]);
        if after_hosts.split("password=").next().is_some_and(|text| text.contains('@')) {
            return Err(ESCAPE.into());
        }
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (rest, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (login, hosts) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unzip();

        let mut address = Address {
            hosts: hosts.split(',').map(host).collect::<Result<_, _>>()?,
            user: decode(user.unwrap_or(login))?,
            password: password.map(decode).transpose()?,
            database: decode(database)?,
            options: None,
            prefers_standby: false,
            session_attrs: None,
            ssl_mode: SslMode::Prefer,
            authorities_file: None,
            authorities: None,
        };
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            address.set(name, decode(value)?)?;
        }

        if address.user.is_empty() || address.hosts.iter().any(|(name, _)| name.is_empty()) {
            return Err("the URL needs a role and a host: postgresql://ROLE@HOST/DATABASE".into());
        }
        if address.database.is_empty() {
            address.database = "postgres".into();
        }
        Ok(address)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts = Vec::from_iter(self.hosts.iter().map(|(name, port)| format!("{name}:{port}")));
        write!(f, "{}@{}/{}", self.user, hosts.join(","), self.database)
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_as_libpq_reads_them_and_printed_without_the_password() {
        let url = "postgres://ann:p%40ss:x@a,[::1]:5433/my%20shop?sslmode=verify-full";
        let address: Address = url.parse().unwrap();
        assert_eq!(format!("{address:?}"), "ann@a:5432,::1:5433/my shop");
        assert_eq!(
            (address.password.unwrap(), address.ssl_mode),
            ("p@ss:x".into(), SslMode::VerifyFull)
        );

        let address: Address = "postgresql://?user=ann&port=1&host=/run/pg".parse().unwrap();
        assert_eq!(address.to_string(), "ann@/run/pg:1/postgres");
    }

    #[test]
    fn the_url_overrides_the_environment() {
        let variable = |name: &str| (name == "PGSSLMODE").then(|| "verify-full".into());
        let mode = |url| with_variables(url, variable).parse::<Address>().unwrap().ssl_mode;
        assert_eq!(mode("postgresql://ann@a"), SslMode::VerifyFull);
        assert_eq!(mode("postgresql://ann@a/db?sslmode=require"), SslMode::Require);
    }

    #[test]
    fn no_error_shows_a_part_of_the_password() {
        for url in [
            "mysql://ann:hunter2@a",
            "postgresql://ann:hunter2/x@a",
            "postgresql://ann:1?hunter2@a",
            "postgresql://:hunter2@a",
            "postgresql://ann:hunter2@a?target_session_attrs=stanby",
            "postgresql://ann:hunter2%00@a",
        ] {
            assert!(!url.parse::<Address>().unwrap_err().contains("hunter2"), "{url}");
        }
    }
}
