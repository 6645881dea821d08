//! Turns a request's headers and body into messages for Postgres. No IO.

use axum::http::HeaderMap;
use serde::Deserialize;
use serde_json::value::RawValue;
use wire::proxy::Refusal;

use crate::messages::encode;
use crate::parsers::startup::violation;

/// The headers that describe a batch's transaction. Its answer repeats them.
pub const BATCH_HEADERS: [&str; 3] =
    ["neon-batch-isolation-level", "neon-batch-read-only", "neon-batch-deferrable"];
/// As in Postgres.
const DIMENSIONS_MAX: usize = 6;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Body<'a> {
    query: Option<String>,
    #[serde(borrow)]
    params: Option<Vec<&'a RawValue>>,
    array_mode: Option<bool>,
    #[serde(borrow)]
    queries: Option<Vec<Statement<'a>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Statement<'a> {
    query: String,
    #[serde(borrow)]
    params: Option<Vec<&'a RawValue>>,
    array_mode: Option<bool>,
}

/// What a client wants done.
pub struct Request {
    /// For Postgres. They end with `Sync`.
    pub messages: Vec<u8>,
    /// For each of the client's statements, whether its rows are to be arrays and not objects.
    pub array_modes: Vec<bool>,
    /// Whether `BEGIN` comes before those statements, and `COMMIT` after them.
    pub is_batch: bool,
    /// Whether all values are to stay text.
    pub is_raw: bool,
}

impl Request {
    /// Reads one statement, or a batch.
    pub fn parse(headers: &HeaderMap, body: &[u8]) -> Result<Request, Refusal> {
        let body: Body<'_> = serde_json::from_slice(body)
            .map_err(|error| violation(format!("the request's body is malformed: {error}")))?;
        let (statements, is_batch) = match body {
            Body { query: Some(query), queries: None, params, array_mode } => {
                (vec![Statement { query, params, array_mode }], false)
            }
            Body { query: None, queries: Some(queries), .. } => (queries, true),
            _ => return Err(violation("the request's body needs either \"query\" or \"queries\"")),
        };

        let mut messages = Vec::new();
        if is_batch {
            put_statement(&mut messages, &begin(headers)?, &[])?;
        }
        for Statement { query, params, .. } in &statements {
            put_statement(&mut messages, query, params.as_deref().unwrap_or_default())?;
        }
        if is_batch {
            put_statement(&mut messages, "COMMIT", &[])?;
        }
        messages.extend(encode(b'S', &[]));

        let usual = flag(headers, "neon-array-mode")?;
        let array_modes = statements.iter().map(|one| one.array_mode.unwrap_or(usual)).collect();
        Ok(Request {
            messages,
            array_modes,
            is_batch,
            is_raw: flag(headers, "neon-raw-text-output")?,
        })
    }
}

fn flag(headers: &HeaderMap, name: &str) -> Result<bool, Refusal> {
    match headers.get(name).map(|value| value.as_bytes().to_ascii_lowercase()).as_deref() {
        Some(b"true") => Ok(true),
        Some(b"false") | None => Ok(false),
        Some(_) => Err(violation(format!("the header {name} is neither true nor false"))),
    }
}

fn begin(headers: &HeaderMap) -> Result<String, Refusal> {
    let [isolation, read_only, deferrable] = BATCH_HEADERS;
    let level = match headers.get(isolation).map(|value| value.as_bytes()) {
        None => "",
        Some(b"ReadUncommitted") => " ISOLATION LEVEL READ UNCOMMITTED",
        Some(b"ReadCommitted") => " ISOLATION LEVEL READ COMMITTED",
        Some(b"RepeatableRead") => " ISOLATION LEVEL REPEATABLE READ",
        Some(b"Serializable") => " ISOLATION LEVEL SERIALIZABLE",
        Some(_) => return Err(violation(format!("the header {isolation} names no level"))),
    };
    let access = if flag(headers, read_only)? { " READ ONLY" } else { "" };
    let deferral = if flag(headers, deferrable)? { " DEFERRABLE" } else { "" };
    Ok(format!("BEGIN{level}{access}{deferral}"))
}

/// `Parse`, `Bind`, `Describe` and `Execute`, without names and with all values as text.
fn put_statement(out: &mut Vec<u8>, sql: &str, values: &[&RawValue]) -> Result<(), Refusal> {
    if sql.contains('\0') {
        return Err(Refusal::new("22021", "a statement cannot have a zero byte"));
    }
    let count = u16::try_from(values.len())
        .map_err(|_| Refusal::new("54023", "a statement may have 65,535 parameters"))?;

    let mut bind = [&[0; 4][..], &count.to_be_bytes()].concat();
    for (number, value) in (1..).zip(values) {
        let text = text_of(value, 0).map_err(|refusal| Refusal {
            message: format!("parameter ${number}: {}", refusal.message),
            ..refusal
        })?;
        bind.extend(text.as_ref().map_or(-1, |text| text.len() as i32).to_be_bytes());
        bind.extend(text.unwrap_or_default().as_bytes());
    }
    bind.extend([0; 2]);

    out.extend(encode(b'P', &[&[0], sql.as_bytes(), &[0; 3]].concat()));
    out.extend(encode(b'B', &bind));
    out.extend(encode(b'D', b"P\0"));
    out.extend(encode(b'E', &[0; 5]));
    Ok(())
}

/// A parameter as Postgres reads it; `None` for NULL. Numbers keep all their digits.
fn text_of(value: &RawValue, depth: usize) -> Result<Option<String>, Refusal> {
    let malformed = |error| violation(format!("its JSON is malformed: {error}"));
    let json = value.get();
    Ok(Some(match json.as_bytes().first() {
        Some(b'n') => return Ok(None),
        Some(b'"') => serde_json::from_str(json).map_err(malformed)?,
        Some(b'[') if depth == DIMENSIONS_MAX => {
            return Err(Refusal::new("54000", "an array may have 6 dimensions"));
        }
        Some(b'[') => {
            let mut array = String::from("{");
            for element in serde_json::from_str::<Vec<&RawValue>>(json).map_err(malformed)? {
                array += if array.len() > 1 { "," } else { "" };
                array += &match text_of(element, depth + 1)? {
                    None => "NULL".into(),
                    Some(inner) if element.get().starts_with('[') => inner,
                    Some(text) => format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\"")),
                };
            }
            array + "}"
        }
        _ => json.into(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_become_what_postgres_reads() {
        for (json, wanted) in [
            ("null", None),
            (r#""null\n""#, Some("null\n")),
            ("12345678901234567890.10", Some("12345678901234567890.10")),
            (r#"{"a": true}"#, Some(r#"{"a": true}"#)),
            (r#"[[1, null], ["a\"\\", "NULL"], []]"#, Some(r#"{{"1",NULL},{"a\"\\","NULL"},{}}"#)),
        ] {
            let text = text_of(serde_json::from_str(json).unwrap(), 0).unwrap();
            assert_eq!(text.as_deref(), wanted);
        }
    }

    #[test]
    fn what_postgres_would_misread_is_refused() {
        for body in [
            r#"{"query": "SELECT 1\u0000; DROP TABLE t"}"#,
            r#"{"query": "", "params": [[[[[[[[1]]]]]]]]}"#,
            r#"{"query": "", "queries": []}"#,
            "{}",
            "",
        ] {
            assert!(Request::parse(&HeaderMap::new(), body.as_bytes()).is_err(), "{body}");
        }
    }
}
