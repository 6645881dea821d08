//! The texts in which libpq takes its options: URLs, keyword strings, service files and password
//! files. No IO.
//!
//! No error quotes a value, which may be a password (hazard H-I18).

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

/// Options by their keywords. An empty value asks for the default, whatever a variable says.
pub type Options = BTreeMap<String, String>;

pub(crate) const ESCAPE: &str =
    "in a URL's names and passwords, write '/', '?' and '@' as %2F, %3F and %40";
const QUOTE: &str = "a connection string is a URL that begins with postgresql://, or has the form \
                     host=HOST user=ROLE, with single quotes around a value that has spaces";

/// Each of libpq's keywords, and the variable that stands in for it.
pub(crate) const KEYWORDS: &[(&str, Option<&str>)] = &[
    ("application_name", Some("PGAPPNAME")),
    ("channel_binding", Some("PGCHANNELBINDING")),
    ("client_encoding", Some("PGCLIENTENCODING")),
    ("connect_timeout", Some("PGCONNECT_TIMEOUT")),
    ("dbname", Some("PGDATABASE")),
    ("fallback_application_name", None),
    ("gssdelegation", Some("PGGSSDELEGATION")),
    ("gssencmode", Some("PGGSSENCMODE")),
    ("gsslib", Some("PGGSSLIB")),
    ("host", Some("PGHOST")),
    ("hostaddr", Some("PGHOSTADDR")),
    ("keepalives", None),
    ("keepalives_count", None),
    ("keepalives_idle", None),
    ("keepalives_interval", None),
    ("krbsrvname", Some("PGKRBSRVNAME")),
    ("load_balance_hosts", Some("PGLOADBALANCEHOSTS")),
    ("max_protocol_version", Some("PGMAXPROTOCOLVERSION")),
    ("min_protocol_version", Some("PGMINPROTOCOLVERSION")),
    ("oauth_client_id", None),
    ("oauth_client_secret", None),
    ("oauth_issuer", None),
    ("oauth_scope", None),
    ("options", Some("PGOPTIONS")),
    ("passfile", Some("PGPASSFILE")),
    ("password", Some("PGPASSWORD")),
    ("port", Some("PGPORT")),
    ("replication", None),
    ("require_auth", Some("PGREQUIREAUTH")),
    ("requirepeer", Some("PGREQUIREPEER")),
    ("scram_client_key", None),
    ("scram_server_key", None),
    ("service", Some("PGSERVICE")),
    ("ssl_max_protocol_version", Some("PGSSLMAXPROTOCOLVERSION")),
    ("ssl_min_protocol_version", Some("PGSSLMINPROTOCOLVERSION")),
    ("sslcert", Some("PGSSLCERT")),
    ("sslcertmode", Some("PGSSLCERTMODE")),
    ("sslcompression", Some("PGSSLCOMPRESSION")),
    ("sslcrl", Some("PGSSLCRL")),
    ("sslcrldir", Some("PGSSLCRLDIR")),
    ("sslkey", Some("PGSSLKEY")),
    ("sslkeylogfile", None),
    ("sslmode", Some("PGSSLMODE")),
    ("sslnegotiation", Some("PGSSLNEGOTIATION")),
    ("sslpassword", None),
    ("sslrootcert", Some("PGSSLROOTCERT")),
    ("sslsni", Some("PGSSLSNI")),
    ("target_session_attrs", Some("PGTARGETSESSIONATTRS")),
    ("tcp_user_timeout", None),
    ("user", Some("PGUSER")),
];

/// Whether `text` is meant as a URL.
pub fn is_url(text: &str) -> bool {
    after_scheme(text).is_some()
}

/// The options in a URL or in a keyword string.
pub fn parse(text: &str) -> Result<Options, String> {
    let pairs = after_scheme(text).map_or_else(|| keyword_pairs(text), url_pairs)?;
    let mut options = Options::new();
    let mut follows_password = false;
    for (name, value) in pairs {
        let (name, value) = match (name.as_str(), value.as_str()) {
            ("ssl", "true") | ("requiressl", "1") => ("sslmode".into(), "require".into()),
            ("requiressl", "0") => ("sslmode".into(), "prefer".into()),
            _ => (name, value),
        };
        if !is_keyword(&name) {
            return Err(if follows_password {
                "what follows the password is no option of libpq: quote or escape the password"
                    .into()
            } else if name.chars().all(|sign| sign.is_ascii_alphanumeric() || sign == '_') {
                format!("'{name}' is no option of libpq: correct it, or leave it out")
            } else {
                QUOTE.into()
            });
        }
        if value.contains('\0') {
            return Err(format!("{name} has a zero byte"));
        }
        follows_password = name.ends_with("password");
        options.insert(name, value);
    }
    Ok(options)
}

fn is_keyword(name: &str) -> bool {
    KEYWORDS.iter().any(|(keyword, _)| *keyword == name)
}

fn after_scheme(text: &str) -> Option<&str> {
    ["postgresql://", "postgres://"].iter().find_map(|scheme| text.trim().strip_prefix(scheme))
}

fn decode(text: &str) -> Result<String, String> {
    let decoded = percent_decode_str(text).decode_utf8();
    Ok(decoded.map_err(|_| "the URL has a part that is no text")?.into_owned())
}

fn url_pairs(rest: &str) -> Result<Vec<(String, String)>, String> {
    let after_hosts = rest.find(['/', '?']).map_or("", |at| &rest[at..]);
    if after_hosts.split("password=").next().is_some_and(|text| text.contains('@')) {
        return Err(ESCAPE.into());
    }
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (rest, database) = rest.split_once('/').unwrap_or((rest, ""));
    let (login, hosts) = rest.rsplit_once('@').unwrap_or(("", rest));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (names, ports): (Vec<_>, Vec<_>) = hosts.split(',').map(name_and_port).unzip();
    let names = names.join(",");
    let ports = ports.join(",");

    let parts = [
        ("password", password),
        ("user", user),
        ("host", &names),
        ("port", if ports.chars().all(|sign| sign == ',') { "" } else { &ports }),
        ("dbname", database),
    ];
    let parameters = query.split('&').filter(|parameter| !parameter.is_empty());
    (parts.into_iter().filter(|(_, value)| !value.is_empty()))
        .chain(parameters.map(|parameter| parameter.split_once('=').unwrap_or((parameter, ""))))
        .map(|(name, value)| Ok((decode(name)?, decode(value)?)))
        .collect()
}

fn name_and_port(text: &str) -> (&str, &str) {
    match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, rest)) => (address, rest.trim_start_matches(':')),
        None => text.split_once(':').unwrap_or((text, "")),
    }
}

fn keyword_pairs(text: &str) -> Result<Vec<(String, String)>, String> {
    let mut pairs = Vec::new();
    let mut rest = text.trim_ascii_start();
    while !rest.is_empty() {
        let (name, after) = rest.split_once('=').ok_or(QUOTE)?;
        let after = after.trim_ascii_start();
        let quoted = after.strip_prefix('\'');
        let mut signs = quoted.unwrap_or(after).chars();
        let mut value = String::new();
        loop {
            match (signs.next(), quoted) {
                (Some('\\'), _) => value.extend(signs.next()),
                (None, Some(_)) => return Err("a quote in the connection string is open".into()),
                (Some('\''), Some(_)) | (None, None) => break,
                (Some(sign), None) if sign.is_ascii_whitespace() => break,
                (Some(sign), _) => value.push(sign),
            }
        }
        pairs.push((name.trim_ascii_end().into(), value));
        rest = signs.as_str().trim_ascii_start();
    }
    Ok(pairs)
}

/// The options of the service `name` in the `content` of a service file, if it is there.
pub(crate) fn service(content: &str, name: &str) -> Result<Option<Options>, String> {
    let mut lines = (1..).zip(content.lines().map(str::trim_ascii));
    let heading = format!("[{name}]");
    if !lines.any(|(_, line)| line.starts_with(&heading)) {
        return Ok(None);
    }
    let mut options = Options::new();
    for (number, line) in lines.take_while(|(_, line)| !line.starts_with('[')) {
        match line.split_once('=') {
            _ if line.is_empty() || line.starts_with('#') => {}
            _ if line.starts_with("ldap") => {
                return Err(format!("line {number} asks LDAP, which Varve cannot: name the host"));
            }
            Some(("service", _)) => return Err(format!("line {number} names another service")),
            Some((name, value)) if is_keyword(name) => {
                options.entry(name.into()).or_insert_with(|| value.into());
            }
            _ => {
                return Err(format!(
                    "line {number} must be an option of libpq, '=' and a value, without spaces"
                ));
            }
        }
    }
    Ok(Some(options))
}

/// The password in the first line of a password file that fits a host, port, database and role.
pub(crate) fn password(content: &str, wanted: [&str; 4]) -> Option<String> {
    let of_line = |mut line: &str| {
        for wanted in wanted {
            line = match (line.strip_prefix("*:"), field(line)) {
                (Some(rest), _) => rest,
                (None, (value, Some(rest))) if value == wanted => rest,
                _ => return None,
            };
        }
        Some(field(line).0)
    };
    let mut lines = content.lines().filter(|line| !line.starts_with('#'));
    lines.find_map(of_line).filter(|password| !password.is_empty())
}

/// The first field of `line`, and what follows its colon.
fn field(line: &str) -> (String, Option<&str>) {
    let mut value = String::new();
    let mut signs = line.chars();
    while let Some(sign) = signs.next() {
        match sign {
            ':' => return (value, Some(signs.as_str())),
            '\\' => value.push(signs.next().unwrap_or(sign)),
            _ => value.push(sign),
        }
    }
    (value, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_are_quoted_as_for_libpq() {
        let options = parse(r" host = a password='it\'s \\ x'user=b\ c dbname='' host=d").unwrap();
        let values = ["host", "password", "user", "dbname"].map(|name| options[name].as_str());
        assert_eq!(values, ["d", r"it's \ x", "b c", ""]);
        assert!(parse("sslmod=require").unwrap_err().contains("'sslmod'"));
    }

    #[test]
    fn a_service_ends_at_the_next_and_its_first_value_counts() {
        let content = "[ab]\nnonsense\n[a]\n# note\n host=x \nhost=y\n\n[b]\nport=1";
        assert_eq!(service(content, "a"), parse("host=x").map(Some));
        assert_eq!(service(content, "c"), Ok(None));
        assert!(service(content, "ab").unwrap_err().contains("line 2"));
    }

    #[test]
    fn the_first_line_that_fits_has_the_password() {
        let content =
            "#a:*:*:*:no\n\\*:*:*:*:star\n\\:\\:1:1:*:ann:a\\:b\\\\:c\r\n*:*:*:ann\n*:*:db:*:z";
        assert_eq!(password(content, ["::1", "1", "db", "ann"]).unwrap(), r"a:b\");
        assert_eq!(password(content, ["#a", "1", "db", "ann"]).unwrap(), "z");
        assert_eq!(password(content, ["a", "1", "other", "ann"]), None);
    }
}
