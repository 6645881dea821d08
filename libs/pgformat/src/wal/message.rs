//! Logical messages (`pg_logical_emit_message` and our epilogue).

use bytes::Bytes;
use types::Oid;

use super::WalError;
use crate::Cursor;

/// The main data of a `LogicalMessage/MESSAGE` record (`xl_logical_message`).
///
/// ```text
/// 0 database u32 | 4 transactional u8, 3 pad | 8 length of the prefix with its zero byte u64
/// 16 length of the content u64 | 24 the prefix, then the content
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogicalMessage {
    /// Database that wrote it. SQL always writes its own, so zero means: written by Varve (hazard
    /// H-D5).
    pub database: Oid,
    /// Decoded only if its transaction commits.
    pub transactional: bool,
    /// Says whom the message is for.
    pub prefix: String,
    /// The message.
    pub content: Bytes,
}

impl LogicalMessage {
    /// Reads the main data of a record.
    pub fn decode(main: &Bytes) -> Result<LogicalMessage, WalError> {
        let mut fields = Cursor::new(main);
        let database = fields.u32()?;
        let transactional = fields.u8()? != 0;
        fields.take(3)?;

        let prefix_length = fields.u64()?;
        let content_length = fields.u64()?;
        let prefix = fields.take(usize::try_from(prefix_length).map_err(|_| crate::Short)?)?;
        let content = fields.take(usize::try_from(content_length).map_err(|_| crate::Short)?)?;

        let prefix = prefix.strip_suffix(&[0]).and_then(|prefix| std::str::from_utf8(prefix).ok());
        let prefix = prefix
            .ok_or(WalError::Malformed("the prefix of a logical message is not text"))?
            .to_owned();
        Ok(LogicalMessage { database, transactional, prefix, content: main.slice_ref(content) })
    }

    /// The main data of a record.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(25 + self.prefix.len() + self.content.len());
        out.extend_from_slice(&self.database.to_le_bytes());
        out.extend_from_slice(&[u8::from(self.transactional), 0, 0, 0]);
        out.extend_from_slice(&(self.prefix.len() as u64 + 1).to_le_bytes());
        out.extend_from_slice(&(self.content.len() as u64).to_le_bytes());
        out.extend_from_slice(self.prefix.as_bytes());
        out.push(0);
        out.extend_from_slice(&self.content);
        out
    }
}
