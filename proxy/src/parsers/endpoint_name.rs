//! Finds the endpoint that a client means.
//!
//! Branches share passwords, so a client that reached the wrong one would not notice. Therefore
//! there is no default, and all ways to name an endpoint must agree (hazards H-V5 and H-N7).

use wire::proxy::{ID_PREFIX, LOCAL_DOMAIN, POOLER_SUFFIX, Refusal};

use super::startup::Startup;

/// What the name follows among the `options`, and in a password. The second is Neon's older word.
const PREFIXES: [&[u8]; 2] = [b"endpoint=", b"project="];
/// What the options for Neon's own proxy begin with. Postgres would refuse them.
const NEON_OPTION: &[u8] = b"neon_proxy_params_compat";
/// An id is a label of a host name.
const LEN_MAX: usize = 63;

/// An endpoint, and how to reach it.
#[derive(Debug, PartialEq, Eq)]
pub struct EndpointName {
    /// Lower-case letters, digits and hyphens.
    pub id: String,
    /// Through its pooler.
    pub is_pooled: bool,
}

/// The first label of `host`, if that looks like the id of an endpoint.
pub fn in_host(host: &str) -> Option<String> {
    let label = host.split(['.', ':']).next()?.to_ascii_lowercase();
    label.starts_with(ID_PREFIX).then_some(label)
}

/// The same for the name that a client has sent for TLS. A node may have such a name too, so it
/// counts only below the cluster's `domain` and below [`LOCAL_DOMAIN`].
pub fn in_server_name(host: &str, domain: Option<&str>) -> Option<String> {
    let (_, rest) = host.trim_end_matches('.').split_once('.')?;
    let mut domains = domain.into_iter().chain([LOCAL_DOMAIN]);
    if domains.any(|domain| domain.eq_ignore_ascii_case(rest)) { in_host(host) } else { None }
}

/// Takes the endpoint's name out of `startup`, since Postgres would not understand it. The client's
/// host name may have had one too.
pub fn take(startup: &mut Startup, in_host: Option<&str>) -> Result<EndpointName, Refusal> {
    let mut names = take_from_options(startup);
    names.extend(take_from_database(startup));
    names.extend(in_host.map(Vec::from));

    let mut names = names.iter().map(|name| parse(name));
    let first = names.next().ok_or_else(|| {
        Refusal::new(Refusal::REJECTED, "the connection names no endpoint").with_hint(
            "'varve connection-string --proxy' prints a string that does. Add \
             options=endpoint%3DID to yours, or write the database as DATABASE@ID",
        )
    })??;
    for other in names {
        let other = other?;
        if other != first {
            let message = format!("the connection names two endpoints: {first} and {other}");
            return Err(Refusal::new(Refusal::REJECTED, message));
        }
    }
    Ok(first)
}

/// Whether `startup` names an endpoint.
pub fn is_in(startup: &Startup) -> bool {
    let mut copy = startup.clone();
    !take_from_options(&mut copy).is_empty() || take_from_database(&mut copy).is_some()
}

/// Returns a password without `endpoint=ID;` or `endpoint=ID$` before it, and puts that id into
/// `named`.
pub fn take_from_password(password: &[u8], named: &mut Option<String>) -> Result<Vec<u8>, Refusal> {
    let parts = after_prefix(password).and_then(|rest| {
        let end = rest.iter().position(|byte| b";$".contains(byte))?;
        Some((parse(&rest[..end]).ok()?.to_string(), &rest[end + 1..]))
    });
    let Some((id, rest)) = parts else { return Ok(password.into()) };
    if *named.get_or_insert_with(|| id.clone()) != id {
        return Err(Refusal::new(
            Refusal::REJECTED,
            "the host and the password name two endpoints",
        ));
    }
    Ok(rest.into())
}

fn after_prefix(text: &[u8]) -> Option<&[u8]> {
    PREFIXES.iter().find_map(|prefix| text.strip_prefix(*prefix))
}

fn parse(name: &[u8]) -> Result<EndpointName, Refusal> {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'-';
    let text = String::from_utf8_lossy(&name[..name.len().min(LEN_MAX)]).to_ascii_lowercase();
    if name.len() > LEN_MAX || !name.iter().all(is_plain) || !text.starts_with(ID_PREFIX) {
        let message = format!("\"{}\" is not the id of an endpoint", text.escape_debug());
        let hint = "Ids begin with ep-: 'varve endpoint list' shows them";
        return Err(Refusal::new(Refusal::REJECTED, message).with_hint(hint));
    }

    let id = text.strip_suffix(POOLER_SUFFIX);
    Ok(EndpointName { is_pooled: id.is_some(), id: id.unwrap_or(&text).to_owned() })
}

impl std::fmt::Display for EndpointName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.id, if self.is_pooled { POOLER_SUFFIX } else { "" })
    }
}

/// Options are separated by spaces, and a backslash keeps the byte after it in its option.
fn take_from_options(startup: &mut Startup) -> Vec<Vec<u8>> {
    let options = startup.get(b"options").to_vec();
    let mut is_escaped = false;
    let words = options.split(|byte| {
        let is_separator = byte.is_ascii_whitespace() && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_separator
    });
    let (names, others): (Vec<&[u8]>, Vec<&[u8]>) = words
        .filter(|word| !word.is_empty() && !word.starts_with(NEON_OPTION))
        .partition(|word| after_prefix(word).is_some());

    if others.is_empty() {
        startup.remove(b"options");
    } else {
        startup.set(b"options", others.join(&b' '));
    }
    names.iter().filter_map(|word| after_prefix(word)).map(Vec::from).collect()
}

/// The name of a database may have an `@` of its own.
fn take_from_database(startup: &mut Startup) -> Option<Vec<u8>> {
    let database = startup.get(b"database").to_vec();
    let at = database.iter().rposition(|byte| *byte == b'@')?;
    let name = Some(&database[at + 1..]).filter(|name| name.starts_with(ID_PREFIX.as_bytes()))?;
    startup.set(b"database", database[..at].to_vec());
    Some(name.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The name or the refusal, and the database and the options that Postgres would get.
    fn read(database: &str, options: &str, host: &str) -> String {
        let mut startup = Startup::default();
        startup.set(b"database", database.into());
        startup.set(b"options", options.into());
        let name = take(&mut startup, in_server_name(host, Some("db.example")).as_deref());
        let text = |name| String::from_utf8_lossy(startup.get(name)).into_owned();
        name.map_or_else(
            |refusal| refusal.message,
            |name| format!("{name}|{}|{}", text(b"database"), text(b"options")),
        )
    }

    #[test]
    fn each_way_names_the_endpoint_and_leaves_the_rest_to_postgres() {
        assert_eq!(read("a@b", "", "EP-1-pooler.DB.example."), "ep-1-pooler|a@b|");
        assert_eq!(read("a", "", "ep-1.varve.localhost"), "ep-1|a|");
        assert_eq!(read("a@b@ep-1-ro", "", "other"), "ep-1-ro|a@b|");
        assert_eq!(
            read("a", r"-c x=y\ endpoint=z  endpoint=ep-1 -c v=\\", "db.example"),
            r"ep-1|a|-c x=y\ endpoint=z -c v=\\"
        );
        assert_eq!(read("a@ep-1", "endpoint=ep-1", "ep-1.db.example"), "ep-1|a|");
    }

    #[test]
    fn no_name_two_names_and_a_foreign_host_lead_nowhere() {
        for host in ["db.example", "node1.db.example", "ep-1.other.example", "ep-1.xdb.example"] {
            assert!(read("a", "", host).contains("no endpoint"), "{host}");
        }
        assert!(read("a@ep-1", "", "ep-2.db.example").contains("two endpoints"));
        assert!(read("a", "endpoint=ep-1 endpoint=ep-1-pooler", "").contains("two endpoints"));
        for name in ["main", "ep-1/../x", ""] {
            assert!(read("a", &format!("endpoint={name}"), "").contains("not the id"), "{name}");
        }
    }
}
