//! The header of a frame of WebSocket (RFC 6455, section 5.2).

/// Opcodes.
pub const BINARY: u8 = 2;
/// The sender ends the connection.
pub const CLOSE: u8 = 8;
/// The sender wants a [`PONG`] with the same payload.
pub const PING: u8 = 9;
/// The answer to that.
pub const PONG: u8 = 10;
const CONTINUATION: u8 = 0;
/// The bit of a message's last frame.
const FINAL: u8 = 0x80;

/// The header of a client's frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// [`BINARY`] for all frames of such a message, or the opcode of a control frame.
    pub opcode: u8,
    /// The bytes of its payload.
    pub len: u64,
    /// What those are combined with, in turn.
    pub mask: [u8; 4],
}

impl Header {
    /// Reads the beginning of `bytes`; `None` if more of them are needed.
    pub fn parse(bytes: &[u8]) -> Result<Option<Header>, &'static str> {
        let [first, second, rest @ ..] = bytes else { return Ok(None) };
        if first & 0x70 != 0 || second & 0x80 == 0 {
            return Err("a frame of WebSocket has no mask, or uses an extension");
        }
        let short_len = second & 0x7f;
        let is_final = first & FINAL != 0;
        let opcode = match first & 0x0f {
            CONTINUATION | BINARY => BINARY,
            opcode @ (CLOSE | PING | PONG) if is_final && short_len < 126 => opcode,
            _ => return Err("only binary messages of WebSocket are taken"),
        };

        let digits = match short_len {
            126 => 2,
            127 => 8,
            _ => 0,
        };
        let Some((long_len, rest)) = rest.split_at_checked(digits) else { return Ok(None) };
        let long_len = long_len.iter().fold(0, |len, digit| len << 8 | u64::from(*digit));
        let len = if digits == 0 { short_len.into() } else { long_len };
        Ok(rest.first_chunk().map(|mask| Header { opcode, len, mask: *mask }))
    }
}

/// Appends a server's frame, whose `payload` has less than 64 KiB.
pub fn put_frame(out: &mut Vec<u8>, opcode: u8, payload: &[u8]) {
    match payload.len() {
        len @ ..126 => out.extend([FINAL | opcode, len as u8]),
        len => out.extend([FINAL | opcode, 126, (len >> 8) as u8, len as u8]),
    }
    out.extend(payload);
}
