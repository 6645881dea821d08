//! Where a source is, and how to log in to it: what libpq's options mean for an import. No IO.
//!
//! No error quotes a value, which may be a password (hazard H-I18).

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use crate::conninfo::{self, ESCAPE, Options};
use crate::identity;

const USUAL_PORT: u16 = 5432;
const METHODS: [&str; 7] = ["password", "md5", "scram-sha-256", "gss", "sspi", "oauth", "none"];

/// Options that decide neither where a connection leads nor how safe it is. Varve has its own
/// values for them, and the command line says so.
pub(crate) const UNUSED: &[&str] = &[
    "application_name",
    "client_encoding",
    "connect_timeout",
    "fallback_application_name",
    "keepalives",
    "keepalives_count",
    "keepalives_idle",
    "keepalives_interval",
    "tcp_user_timeout",
];

/// libpq's `channel_binding`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Binding {
    /// The login is not bound to the server's certificate.
    Disable,
    /// It is if the server offers that.
    Prefer,
    /// There is no login without it.
    Require,
}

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
    /// libpq's `hostaddr`, for those names in `hosts` that are not looked up.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_addresses: BTreeMap<String, IpAddr>,
    /// If it is absent, Varve's own logins are not bound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub channel_binding: Option<Binding>,
    /// libpq's `require_auth`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_auth: Option<String>,
    /// The client's certificate and its chain, as PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// The secret key of that certificate, as PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

/// Fails for an option that Varve cannot honour with this value.
pub(crate) fn check_supported(name: &str, value: &str) -> Result<(), String> {
    let possible: &[&str] = match name {
        "host"
        | "hostaddr"
        | "port"
        | "user"
        | "password"
        | "dbname"
        | "options"
        | "sslmode"
        | "target_session_attrs"
        | "channel_binding"
        | "require_auth"
        | "service"
        | "passfile"
        | "sslrootcert"
        | "sslcert"
        | "sslkey" => return Ok(()),
        _ if UNUSED.contains(&name) => return Ok(()),
        "gssencmode" => &["disable", "prefer"],
        "gssdelegation" | "sslcompression" => &["0"],
        "load_balance_hosts" => &["disable"],
        "min_protocol_version" => &["3.0"],
        "max_protocol_version" => &["3.0", "3.2", "latest"],
        "ssl_min_protocol_version" => &["TLSv1", "TLSv1.1", "TLSv1.2"],
        "ssl_max_protocol_version" => &["TLSv1.3"],
        "sslcertmode" => &["allow", "disable"],
        "sslnegotiation" => &["postgres"],
        "sslsni" => &["1"],
        "sslpassword" => {
            return Err("Varve cannot honour sslpassword: decrypt the key with openssl pkey".into());
        }
        _ => return Err(format!("Varve cannot honour {name}: leave it out")),
    };
    if possible.contains(&value) {
        return Ok(());
    }
    Err(format!("Varve can honour {name} only as {}: change it", possible.join(" or ")))
}

/// The hosts with their ports, and the addresses of those that have one.
type Places = (Vec<(String, u16)>, BTreeMap<String, IpAddr>);

fn places(options: &Options) -> Result<Places, String> {
    let [names, addresses, ports] = ["host", "hostaddr", "port"].map(|name| {
        let list = options.get(name).filter(|list| !list.is_empty());
        Vec::from_iter(list.into_iter().flat_map(|list| list.split(',')))
    });
    let count = names.len().max(addresses.len()).max(1);
    if ![0, count].contains(&names.len()) || ![0, count].contains(&addresses.len()) {
        return Err("host and hostaddr must have the same number of entries".into());
    }
    if ports.len() > 1 && ports.len() != count {
        return Err("give one port for all hosts, or one for each".into());
    }

    let mut hosts = Vec::new();
    let mut known = BTreeMap::new();
    for at in 0..count {
        let [name, address, port] =
            [names.get(at), addresses.get(at), ports.get(at).or(ports.first())]
                .map(|entry| entry.copied().filter(|entry| !entry.is_empty()));
        let port = port.map_or(Ok(USUAL_PORT), |port| port.trim().parse());
        let port = port.map_err(|_| format!("a port is no number: {ESCAPE}"))?;
        let number = address.map(IpAddr::from_str).transpose();
        let number = number.map_err(|_| "hostaddr takes IP addresses: put names into host")?;
        let host = name.filter(|name| address.is_none() || !name.starts_with('/')).or(address);
        let host = host.ok_or(
            "the source needs a host, or the directory of its socket: \
             postgresql://ROLE@HOST/DATABASE",
        )?;
        if host.starts_with('@') {
            return Err("Varve cannot honour an abstract socket as host: name a directory".into());
        }
        if *known.entry(host.to_owned()).or_insert(number) != number {
            return Err("a host has two values of hostaddr: give each address its own name".into());
        }
        hosts.push((host.into(), port));
    }
    Ok((hosts, known.into_iter().filter_map(|(name, number)| Some((name, number?))).collect()))
}

fn check_methods(list: &str) -> Result<(), String> {
    let sign = if list.starts_with('!') { "!" } else { "" };
    let is_known = |entry: &str| entry.strip_prefix(sign).is_some_and(|own| METHODS.contains(&own));
    if list.split(',').all(is_known) {
        return Ok(());
    }
    Err(format!("require_auth lists some of {}, with '!' before all or none", METHODS.join(", ")))
}

/// libpq's word for a mode.
fn word(mode: impl Serialize) -> Option<String> {
    Some(serde_json::to_value(mode).ok()?.as_str()?.into())
}

impl Address {
    /// What `options` mean, without any variable or file.
    pub(crate) fn from_options(options: &Options) -> Result<Address, String> {
        let get = |name: &str| options.get(name).filter(|value| !value.is_empty()).cloned();
        for (name, value) in options.iter().filter(|(_, value)| !value.is_empty()) {
            check_supported(name, value)?;
        }
        for (name, instead) in [
            ("service", "its options"),
            ("passfile", "the password"),
            ("sslcert", "its content as 'certificate'"),
            ("sslkey", "its content as 'key'"),
        ] {
            if get(name).is_some() {
                return Err(format!("only the command line reads {name}: give {instead}"));
            }
        }

        let mode = get("sslmode").filter(|mode| mode != "allow").unwrap_or_else(|| "prefer".into());
        let mut ssl_mode = serde_json::from_value(mode.into())
            .map_err(|_| "sslmode is one of disable, prefer, require, verify-ca and verify-full")?;
        let mut authorities_file = get("sslrootcert");
        let trusts_system = authorities_file.take_if(|file| file == "system").is_some();
        if trusts_system && ssl_mode != SslMode::Disable {
            ssl_mode = SslMode::VerifyFull;
        }
        let binding = get("channel_binding").map(|own| serde_json::from_value(own.into()));
        let binding = binding.transpose();
        let session_attrs = get("target_session_attrs");
        let known = "any, read-write, read-only, primary, standby, prefer-standby";
        let kind = session_attrs.as_deref().unwrap_or("any");
        if !known.split(", ").any(|one| one == kind) {
            return Err(format!("target_session_attrs is one of {known}"));
        }
        get("require_auth").as_deref().map(check_methods).transpose()?;

        let (hosts, host_addresses) = places(options)?;
        Ok(Address {
            hosts,
            user: get("user").ok_or("the source needs a role: postgresql://ROLE@HOST/DATABASE")?,
            password: get("password"),
            database: get("dbname").unwrap_or_else(|| "postgres".into()),
            options: get("options"),
            prefers_standby: kind.ends_with("standby") || kind == "read-only",
            session_attrs,
            ssl_mode,
            authorities_file,
            authorities: None,
            host_addresses,
            channel_binding: binding
                .map_err(|_| "channel_binding is one of disable, prefer and require")?,
            require_auth: get("require_auth"),
            certificate: None,
            key: None,
        })
    }

    /// The keyword, the variable and the value of each option that is a parameter in a URL.
    pub(crate) fn parameters(&self) -> [(&'static str, &'static str, Option<String>); 6] {
        let addresses = Vec::from_iter(self.hosts.iter().map(|(name, _)| {
            self.host_addresses.get(name).map(IpAddr::to_string).unwrap_or_default()
        }));
        let has_addresses = addresses.iter().any(|address| !address.is_empty());
        [
            ("hostaddr", "PGHOSTADDR", has_addresses.then(|| addresses.join(","))),
            ("options", "PGOPTIONS", self.options.clone()),
            ("target_session_attrs", "PGTARGETSESSIONATTRS", self.session_attrs.clone()),
            ("sslmode", "PGSSLMODE", word(self.ssl_mode)),
            ("channel_binding", "PGCHANNELBINDING", self.channel_binding.and_then(word)),
            ("require_auth", "PGREQUIREAUTH", self.require_auth.clone()),
        ]
    }

    /// Its URL, which has all but the password, the certificates and the key.
    pub fn url(&self) -> String {
        let encode = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
        let hosts = self.hosts.iter().map(|(name, port)| format!("{}:{port}", encode(name)));
        let parameters = (self.parameters().into_iter())
            .filter_map(|(name, _, value)| Some(format!("{name}={}", encode(&value?))));
        format!(
            "postgresql://{}@{}/{}?{}",
            encode(&self.user),
            Vec::from_iter(hosts).join(","),
            encode(&self.database),
            Vec::from_iter(parameters).join("&")
        )
    }

    /// Fails unless the client's certificate and its key can be used together, or are both absent.
    pub fn check_certificates(&self) -> anyhow::Result<()> {
        identity::read(self.certificate.as_deref(), self.key.as_deref()).map(drop)
    }

    /// Whether it has a field that the first versions of Varve would ignore.
    pub fn has_later_options(&self) -> bool {
        !self.host_addresses.is_empty()
            || self.channel_binding == Some(Binding::Require)
            || self.require_auth.is_some()
            || self.certificate.is_some()
    }

    /// Whether `require_auth` allows this method of authentication.
    pub(crate) fn allows_login(&self, method: &str) -> bool {
        self.require_auth.as_ref().is_none_or(|list| {
            list.split(',').any(|own| own.trim_start_matches('!') == method)
                != list.starts_with('!')
        })
    }

    /// Whether the URL rules the primary out, and does not only prefer a standby.
    pub fn demands_standby(&self) -> bool {
        self.session_attrs.as_deref() == Some("standby")
    }

    /// The address of each of its hosts alone.
    pub fn each_host(&self) -> impl Iterator<Item = Address> {
        self.hosts.iter().map(|host| Address { hosts: vec![host.clone()], ..self.clone() })
    }
}

impl FromStr for Address {
    type Err = String;

    /// Reads a URL or a keyword string.
    fn from_str(text: &str) -> Result<Address, String> {
        Address::from_options(&conninfo::parse(text)?)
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
    fn its_url_says_all_that_was_given() {
        let text = "host=a,,/run/pg hostaddr=10.0.0.1,::1, port=1,,3 user='a@b' dbname='x/y?' \
                    options='-c a=b&c' channel_binding=require require_auth=!md5,!none \
                    target_session_attrs=standby sslrootcert=system";
        let address: Address = text.parse().unwrap();
        assert_eq!(address.to_string(), "a@b@a:1,::1:5432,/run/pg:3/x/y?");
        assert_eq!(address.url().parse(), Ok(address));
    }

    #[test]
    fn what_cannot_be_honoured_is_refused_by_name() {
        let all = "gssencmode=require sslcrl=x service=x passfile=x sslkey=x port=1,2 hostaddr=x \
                   require_auth=md5,!none channel_binding=yes sslpassword=x host=@x";
        for option in all.split(' ') {
            let error = format!("host=a user=b {option}").parse::<Address>().unwrap_err();
            assert!(error.contains(option.split('=').next().unwrap()), "{error}");
        }
    }

    #[test]
    fn no_error_shows_a_part_of_the_password() {
        for url in [
            "mysql://ann:hunter2@a",
            "mysql://ann:hunter2@a?b=c",
            "postgresql://ann@a?password=x&hunter2",
            "password=x hunter2",
            "password=x hunter2=y",
            "password='hunter2",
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
