//! An error of Postgres, or of the proxy in the same form, as clients of HTTP get it.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use wire::http::Json;
use wire::proxy::Refusal;

/// The fields of an `ErrorResponse`, with their names in JSON.
const FIELDS: [(u8, &str); 17] = [
    (b'M', "message"),
    (b'C', "code"),
    (b'V', "severity"),
    (b'D', "detail"),
    (b'H', "hint"),
    (b'P', "position"),
    (b'p', "internalPosition"),
    (b'q', "internalQuery"),
    (b'W', "where"),
    (b's', "schema"),
    (b't', "table"),
    (b'c', "column"),
    (b'd', "dataType"),
    (b'n', "constraint"),
    (b'F', "file"),
    (b'L', "line"),
    (b'R', "routine"),
];

/// The fields that are present, by their names.
#[derive(Debug)]
pub struct Failure(pub BTreeMap<String, String>);

impl Failure {
    /// Reads the body of an `ErrorResponse`.
    pub fn parse(body: &[u8]) -> Failure {
        let fields = body.split(|byte| *byte == 0).filter_map(|field| {
            let (kind, value) = field.split_first()?;
            let (_, name) = FIELDS.iter().find(|(own, _)| own == kind)?;
            Some((name.to_string(), String::from_utf8_lossy(value).into_owned()))
        });
        Failure(fields.collect())
    }

    /// Reads the body of a `NoticeResponse`, if it says that somebody has cancelled a commit's wait
    /// for the quorum. Postgres only warns then, but answers over HTTP have no place for warnings.
    pub fn of_unconfirmed_commit(body: &[u8]) -> Option<Failure> {
        // The routine's name is the same in every language.
        let Failure(warning) = Failure::parse(body);
        (warning.get("routine")? == "SyncRepWaitForLSN").then(|| {
            let message = "the wait for the safekeepers was cancelled: the transaction is \
                           committed, but a crash may still undo it";
            Failure::after_sending(Refusal::new("08007", message))
        })
    }

    /// The proxy gives up on a statement that Postgres already has.
    pub fn after_sending(refusal: Refusal) -> Failure {
        refusal.with_hint("The statement may have been committed").into()
    }
}

impl From<Refusal> for Failure {
    fn from(Refusal { code, message, hint, .. }: Refusal) -> Failure {
        let fields = [("message", message), ("code", code), ("severity", "FATAL".into())];
        let fields = fields.into_iter().chain(hint.map(|hint| ("hint", hint)));
        Failure(fields.map(|(name, value)| (name.into(), value)).collect())
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Failure {
        let message = format!("the connection to Postgres has ended: {error}");
        Failure::after_sending(Refusal::new("08006", message))
    }
}

/// Drivers show the fields only if the status is 400.
impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let all = BTreeMap::from(FIELDS.map(|(_, name)| (name, self.0.get(name))));
        (StatusCode::BAD_REQUEST, Json(all)).into_response()
    }
}
