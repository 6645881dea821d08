//! Writes Postgres's answers to a request as JSON, row by row.

use std::io;
use std::time::Duration;

use tokio::sync::mpsc;
use wire::proxy::Refusal;

use super::connection::Answers;
use super::failure::Failure;
use super::request::Request;
use super::rows::{self, Field, put_json};
use crate::budget::Grant;

/// An answer up to this size is sent whole, so an error can still take its place. A larger one is
/// sent in parts of this size.
const PART_BYTES: usize = 1 << 20;
/// Longest that a client may take for one part.
const PART_TIMEOUT: Duration = Duration::from_secs(60);

/// Takes the parts of a large answer.
pub type Parts = mpsc::Sender<io::Result<Vec<u8>>>;

/// How a request has ended, with its session still in order.
pub struct Ended {
    /// The last part of the answer, or Postgres's error.
    pub outcome: Result<Vec<u8>, Failure>,
    /// Whether a transaction is left open.
    pub is_in_transaction: bool,
}

/// The answer so far.
struct Writer<'a> {
    request: &'a Request,
    out: Vec<u8>,
    /// The statements that have ended, with the `BEGIN` of a batch.
    ended: usize,
    fields: Vec<Field>,
    has_rows: bool,
}

/// Reads up to `ReadyForQuery`. All but the last part of the answer go to `parts`. The last makes
/// it valid JSON, and comes only after the commit.
pub async fn read(
    answers: &mut Answers,
    request: &Request,
    parts: &Parts,
    grant: &mut Grant,
) -> Result<Ended, Failure> {
    let out = if request.is_batch { br#"{"results":["#.to_vec() } else { Vec::with_capacity(512) };
    let mut writer = Writer { request, out, ended: 0, fields: Vec::new(), has_rows: false };
    let mut error = None;
    loop {
        let tag = match answers.next(grant).await {
            // Postgres has said why it ends the session.
            Err(failure) => return Err(error.unwrap_or(failure)),
            Ok(tag) => tag,
        };
        match tag {
            b'E' => error = Some(Failure::parse(&answers.body)),
            b'N' => error = error.or(Failure::of_unconfirmed_commit(&answers.body)),
            b'Z' => break,
            _ => writer.add(tag, answers)?,
        }

        // One part is being sent, and one waits, while the next is written.
        grant.cover(3 * writer.out.len()).map_err(Failure::after_sending)?;
        if writer.out.len() >= PART_BYTES {
            let sending = parts.send_timeout(Ok(std::mem::take(&mut writer.out)), PART_TIMEOUT);
            sending.await.map_err(|_| Refusal::new("08006", "the client takes no more"))?;
        }
    }

    if request.is_batch {
        writer.out.extend(b"]}");
    }
    Ok(Ended {
        outcome: error.map_or(Ok(writer.out), Err),
        is_in_transaction: answers.body != b"I",
    })
}

impl Writer<'_> {
    fn add(&mut self, tag: u8, answers: &Answers) -> Result<(), Failure> {
        let body = &answers.body;
        let number = self.ended.checked_sub(self.request.is_batch.into());
        self.ended += usize::from(matches!(tag, b'C' | b'I'));
        let array_mode = number.and_then(|number| self.request.array_modes.get(number));
        let Some(is_array) = array_mode.copied() else { return Ok(()) };

        match tag {
            // `RowDescription` and `NoData`.
            b'T' | b'n' => {
                self.fields = if tag == b'T' { rows::fields(body)? } else { Vec::new() };
                self.has_rows = false;
                self.out.extend((number > Some(0)).then_some(b','));
                self.out.extend(br#"{"fields":"#);
                put_json(&mut self.out, &self.fields);
                self.out.extend(br#","rows":["#);
            }
            b'D' => self.add_row(answers, is_array)?,
            // `CommandComplete` and `EmptyQueryResponse`.
            b'C' | b'I' => {
                let tag = rows::tag(body);
                let count = tag.rsplit(' ').next().and_then(|word| word.parse::<u64>().ok());
                self.out.extend(br#"],"command":"#);
                put_json(&mut self.out, &tag.split(' ').next());
                self.out.extend(br#","rowCount":"#);
                put_json(&mut self.out, &count);
                self.out.extend(br#","rowAsArray":"#);
                put_json(&mut self.out, &is_array);
                self.out.push(b'}');
            }
            _ => {}
        }
        Ok(())
    }

    fn add_row(
        &mut self,
        Answers { body, array_types, .. }: &Answers,
        is_array: bool,
    ) -> Result<(), Failure> {
        let out = &mut self.out;
        let [opening, closing] = if is_array { *b"[]" } else { *b"{}" };
        out.extend(std::mem::replace(&mut self.has_rows, true).then_some(b','));
        out.push(opening);
        for (at, (value, field)) in rows::values(body)?.iter().zip(&self.fields).enumerate() {
            out.extend((at > 0).then_some(b','));
            if !is_array {
                put_json(out, &field.name);
                out.push(b':');
            }
            match value {
                Some(text) if !self.request.is_raw => {
                    match array_types.as_ref().and_then(|all| all.get(&field.type_id)) {
                        Some(element) => rows::put_array(out, text, *element),
                        None => rows::put_typed(out, text, field.type_id),
                    }
                }
                _ => put_json(out, value),
            }
        }
        out.push(closing);
        Ok(())
    }
}
