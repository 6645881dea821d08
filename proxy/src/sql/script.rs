//! Runs what a user has typed into the console: any number of statements, in a session of their
//! own. Only the beginning of a large result is kept.

use std::net::Ipv4Addr;
use std::sync::Arc;

use wire::proxy::{Refusal, Script, ScriptOutcome, StatementResult};

use super::connection::{Answers, Connection, Urgency};
use super::failure::Failure;
use super::rows;
use crate::budget::Grant;
use crate::messages;
use crate::parsers::connection_string::Target;
use crate::parsers::endpoint_name;
use crate::parsers::startup::Startup;
use crate::reach::{self, Origin};
use crate::shared::Proxy;

/// The results that are kept, the rows of each, and the bytes of all.
const RESULTS_MAX: usize = 10_000;
const ROWS_MAX: usize = 1000;
const BYTES_MAX: usize = 4 << 20;
/// What a value takes beside its text.
const VALUE_BYTES: usize = 32;

/// Runs a script to its end or to its first error.
pub async fn run(proxy: &Arc<Proxy>, script: Script) -> ScriptOutcome {
    let mut kept = Kept::default();
    let error = try_run(proxy, script, &mut kept).await.err();
    ScriptOutcome { results: kept.finish(), error: error.map(|failure| failure.0) }
}

async fn try_run(proxy: &Arc<Proxy>, script: Script, kept: &mut Kept) -> Result<(), Failure> {
    let Script { endpoint, role, password, database, address, sql, label } = script;
    let application =
        label.map_or("varve console".into(), |label| format!("varve console {label}"));
    if [&role, &database, &sql, &application].iter().any(|text| text.contains('\0')) {
        return Err(Refusal::new("22021", "no name and no statement can have a zero byte").into());
    }
    let mut startup = Startup::default();
    for (name, value) in [
        ("user", &*role),
        ("database", &database),
        ("client_encoding", "UTF8"),
        ("application_name", &application),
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
        Connection::open(proxy, origin, &target, &location, Urgency::Needed).await?;

    let query = messages::encode(b'Q', &[sql.as_bytes(), &[0]].concat());
    let grant = proxy.budget.grant(&location.project);
    requests.exchange(&query, read(&mut answers, grant, kept)).await
}

async fn read(answers: &mut Answers, mut grant: Grant, kept: &mut Kept) -> Result<(), Failure> {
    loop {
        match (answers.next(&mut grant).await?, &answers.body) {
            (b'E', body) => return Err(Failure::parse(body)),
            (b'Z', body) if body == b"I" => return Ok(()),
            (b'Z', _) => {
                let message = "the transaction was still open at the end, and is rolled back";
                return Err(Refusal::new("25001", message).with_hint("End with COMMIT").into());
            }
            (tag, body) => kept.add(tag, body)?,
        }
        grant.cover(2 * kept.bytes).map_err(Failure::after_sending)?;
    }
}

/// What is kept of Postgres's answers.
#[derive(Default)]
struct Kept {
    results: Vec<StatementResult>,
    /// That of the statement that runs.
    current: StatementResult,
    /// Results and notices for which there was no room.
    omitted: u64,
    bytes: usize,
}

impl Kept {
    /// Whether there is room for `bytes`, which is then taken.
    fn take(&mut self, bytes: usize) -> bool {
        let has_room = self.bytes + bytes <= BYTES_MAX;
        self.bytes += if has_room { bytes } else { 0 };
        has_room
    }

    fn add(&mut self, tag: u8, body: &[u8]) -> Result<(), Failure> {
        match tag {
            b'T' if self.take(2 * body.len()) => {
                self.current.columns = rows::fields(body)?.into_iter().map(|one| one.name).collect()
            }
            b'D' => {
                let StatementResult { columns, rows, row_count, .. } = &mut self.current;
                let is_wanted = rows.len() as u64 == *row_count && rows.len() < ROWS_MAX;
                let width = columns.len();
                let is_wanted = is_wanted && !columns.is_empty();
                *row_count += 1;
                if is_wanted && self.take(body.len() + VALUE_BYTES * width) {
                    let values = rows::values(body)?.into_iter();
                    self.current.rows.push(values.map(|value| value.map(String::from)).collect());
                }
            }
            b'N' if self.current.notices.len() < ROWS_MAX && self.take(4 * body.len()) => {
                self.current.notices.push(Failure::parse(body).0)
            }
            b'N' => self.omitted += 1,
            b'C' => {
                let tag = rows::tag(body).into();
                let result = StatementResult { tag, ..std::mem::take(&mut self.current) };
                if self.results.len() < RESULTS_MAX {
                    self.results.push(result);
                } else {
                    self.omitted += 1;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The results. One without a tag follows them if there are notices that none of them has.
    fn finish(mut self) -> Vec<StatementResult> {
        let mut notices = self.current.notices;
        if self.omitted > 0 {
            let message = format!("{} further results and notices are left out", self.omitted);
            let fields = [("severity", "NOTICE"), ("code", "00000"), ("message", &message)];
            notices.insert(0, fields.map(|(name, value)| (name.into(), value.into())).into());
        }
        if !notices.is_empty() {
            self.results.push(StatementResult { notices, ..StatementResult::default() });
        }
        self.results
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_wide_results_stay_within_the_limit_and_the_last_notice_is_kept() {
        let column = [&[b'c'; 63][..], &[0; 19]].concat();
        let description = [1600_u16.to_be_bytes().to_vec(), column.repeat(1600)].concat();
        let mut kept = Kept::default();
        for _ in 0..RESULTS_MAX + 5 {
            kept.add(b'T', &description).unwrap();
            kept.add(b'C', b"SELECT 0\0").unwrap();
        }
        kept.add(b'N', b"Mlast\0\0").unwrap();

        let results = kept.finish();
        assert!(serde_json::to_vec(&results).unwrap().len() < BYTES_MAX);
        let [omitted, last] = &results[RESULTS_MAX].notices[..] else { panic!("two notices") };
        assert!(omitted["message"].starts_with("5 ") && last["message"] == "last");
    }
}
