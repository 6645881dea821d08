//! Runs what a user has typed into the console: any number of statements, in a session of their
//! own. Only the beginning of a large result is kept.

use std::net::Ipv4Addr;
use std::sync::Arc;

use wire::proxy::{Refusal, Script, ScriptOutcome, StatementResult};

use super::connection::{Answers, Connection};
use super::failure::Failure;
use super::rows;
use crate::budget::Grant;
use crate::messages;
use crate::parsers::connection_string::Target;
use crate::parsers::endpoint_name;
use crate::parsers::startup::Startup;
use crate::reach::{self, Origin};
use crate::shared::Proxy;

/// The rows that are kept of each statement, and the bytes of all.
const ROWS_MAX: usize = 1000;
const BYTES_MAX: usize = 4 << 20;
/// What a value takes beside its text.
const VALUE_BYTES: usize = 32;

/// Runs a script to its end or to its first error.
pub async fn run(proxy: &Arc<Proxy>, script: Script) -> ScriptOutcome {
    let mut results = Vec::new();
    let error = try_run(proxy, script, &mut results).await.err();
    ScriptOutcome { results, error: error.map(|failure| failure.0) }
}

async fn try_run(
    proxy: &Arc<Proxy>,
    script: Script,
    results: &mut Vec<StatementResult>,
) -> Result<(), Failure> {
    let Script { endpoint, role, password, database, address, sql } = script;
    if [&role, &database, &sql].iter().any(|text| text.contains('\0')) {
        return Err(Refusal::new("22021", "no name and no statement can have a zero byte").into());
    }
    let mut startup = Startup::default();
    for (name, value) in [
        ("user", &*role),
        ("database", &database),
        ("client_encoding", "UTF8"),
        ("application_name", "varve console"),
        ("statement_timeout", "60s"),
    ] {
        startup.set(name.as_bytes(), value.into());
    }
    let name = endpoint_name::take(&mut startup, Some(&endpoint))?;

    let location = reach::find(proxy, &name.id).await?;
    let origin = Origin { address: address.unwrap_or(Ipv4Addr::LOCALHOST.into()), has_tls: true };
    if address.is_some() {
        reach::check_access(origin, &location)?;
    }
    let target = Target { name, startup, password: password.into() };
    let Connection { mut requests, mut answers, .. } =
        Connection::open(proxy, origin, &target, &location).await?;

    let query = messages::encode(b'Q', &[sql.as_bytes(), &[0]].concat());
    let grant = proxy.budget.grant(&location.project);
    requests.exchange(&query, read(&mut answers, grant, results)).await
}

async fn read(
    answers: &mut Answers,
    mut grant: Grant,
    results: &mut Vec<StatementResult>,
) -> Result<(), Failure> {
    let (mut result, mut bytes) = (StatementResult::default(), 0);
    loop {
        let (tag, body) = (answers.next(&mut grant).await?, &answers.body);
        match tag {
            b'T' => result.columns = rows::fields(body)?.into_iter().map(|one| one.name).collect(),
            b'D' => {
                result.row_count += 1;
                let size = body.len() + VALUE_BYTES * result.columns.len();
                let is_whole = result.rows.len() as u64 + 1 == result.row_count;
                if is_whole && result.rows.len() < ROWS_MAX && bytes + size <= BYTES_MAX {
                    bytes += size;
                    grant.cover(2 * bytes).map_err(Failure::after_sending)?;
                    let values = rows::values(body)?.into_iter();
                    result.rows.push(values.map(|value| value.map(String::from)).collect());
                }
            }
            b'C' => {
                result.tag = rows::tag(body).into();
                bytes += VALUE_BYTES * result.columns.len();
                grant.cover(2 * bytes).map_err(Failure::after_sending)?;
                results.push(std::mem::take(&mut result));
            }
            b'N' if result.notices.len() < ROWS_MAX && bytes + body.len() <= BYTES_MAX => {
                bytes += body.len();
                result.notices.push(Failure::parse(body).0);
            }
            b'E' => return Err(Failure::parse(body)),
            b'Z' if body == b"I" => return Ok(()),
            b'Z' => {
                let message = "the transaction was still open at the end, and is rolled back";
                return Err(Refusal::new("25001", message).with_hint("End with COMMIT").into());
            }
            _ => {}
        }
    }
}
