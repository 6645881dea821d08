//! The connection string in a request for SQL over HTTP.

use percent_encoding::percent_decode_str;
use url::Url;
use wire::frame::STARTUP_LEN_MAX;
use wire::proxy::Refusal;

use super::endpoint_name::{self, EndpointName};
use super::startup::{Startup, violation};

/// Parameters that are no settings of Postgres: they are for a client's library, or the request
/// decides them. So are all that begin with `ssl` or `keepalives`.
const IGNORED: [&str; 23] = [
    "channel_binding",
    "client_encoding",
    "connect_timeout",
    "connection_limit",
    "database",
    "dbname",
    "gssencmode",
    "fallback_application_name",
    "host",
    "hostaddr",
    "load_balance_hosts",
    "passfile",
    "port",
    "require_auth",
    "tcp_user_timeout",
    "password",
    "pgbouncer",
    "pool_timeout",
    "replication",
    "schema",
    "target_session_attrs",
    "user",
    "uselibpqcompat",
];

/// Where a request goes, and as whom.
pub struct Target {
    /// The endpoint.
    pub name: EndpointName,
    /// What Postgres gets.
    pub startup: Startup,
    /// The role's password.
    pub password: Vec<u8>,
}

/// A URL without the further hosts that libpq allows. The request has reached a host already. Hosts
/// that name endpoints stay, and make the URL invalid.
fn with_first_host(text: &str) -> String {
    let start = text.find("://").map_or(0, |at| at + 3);
    let end = text[start..].find(['/', '?']).map_or(text.len(), |at| start + at);
    let start = text[start..end].rfind('@').map_or(start, |at| start + at);
    match text[start..end].split_once(',') {
        Some((first, others))
            if others.split(',').all(|host| endpoint_name::in_host(host).is_none()) =>
        {
            [&text[..start], first, &text[end..]].concat()
        }
        _ => text.into(),
    }
}

/// Reads a URL. No error repeats it, since it has a password.
pub fn parse(text: &str) -> Result<Target, Refusal> {
    let form = "write postgresql://ROLE:PASSWORD@HOST/DATABASE";
    let invalid = |why: &str| violation(format!("the connection string {why}: {form}"));
    if text.len() > STARTUP_LEN_MAX / 2 {
        return Err(invalid("is too long"));
    }
    let url = Url::parse(&with_first_host(text))
        .ok()
        .filter(|url| ["postgres", "postgresql"].contains(&url.scheme()));
    let url = url.ok_or_else(|| invalid("is no URL"))?;
    let decode = |text: &str| Vec::from_iter(percent_decode_str(text));

    let mut startup = Startup::default();
    for (name, value) in url.query_pairs() {
        let is_setting = name.starts_with(char::is_alphabetic)
            && !name.starts_with("ssl")
            && !name.starts_with("keepalives");
        if is_setting && !IGNORED.contains(&&*name) {
            startup.set(name.as_bytes(), value.as_bytes().into());
        }
    }
    startup.set(b"user", decode(url.username()));
    // As in libpq, the parameter outranks the path.
    let database = match url.query_pairs().filter(|(name, _)| name == "dbname").last() {
        Some((_, name)) => name.as_bytes().into(),
        None => decode(url.path().trim_start_matches('/')),
    };
    startup.set(b"database", database);
    startup.set(b"client_encoding", b"UTF8".into());

    let password = if startup.user().is_empty() { None } else { url.password().map(decode) };
    let password = password.ok_or_else(|| invalid("lacks the role or its password"))?;
    if startup.parameters.iter().any(|(name, value)| name.contains(&0) || value.contains(&0)) {
        return Err(invalid("has a zero byte"));
    }
    let mut in_host = url.host_str().and_then(endpoint_name::in_host);
    let password = endpoint_name::take_from_password(&password, &mut in_host)?;
    Ok(Target { name: endpoint_name::take(&mut startup, in_host.as_deref())?, startup, password })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postgres_gets_the_settings_and_nothing_that_is_for_the_client() {
        let url = "postgres://a%20b:p%40@EP-1.x:1/d%2F?sslmode=require&replication=1&work_mem=1GB";
        let Target { name, startup, password } = parse(url).unwrap();
        assert_eq!((&*name.id, &*password), ("ep-1", &b"p@"[..]));
        let wanted = b"work_mem\x001GB\0user\0a b\0database\0d/\0client_encoding\0UTF8\0\0";
        assert_eq!(startup.encode()[8..], wanted[..]);
    }

    #[test]
    fn what_is_unclear_is_refused_without_the_password() {
        for url in [
            "postgres://u:secret@host/d",
            "postgres://u:secret@ep-1.x/d?options=endpoint%3Dep-2",
            "postgres://u:secret@ep-1.x/d%00replication%001",
            "postgres://:secret@ep-1.x/d",
            "postgres://u@ep-1.x/d",
            "https://u:secret@ep-1.x/d",
        ] {
            assert!(parse(url).is_err_and(|refusal| !refusal.message.contains("secret")), "{url}");
        }
    }
}
