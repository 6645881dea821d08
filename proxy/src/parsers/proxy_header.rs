//! The header by which a load balancer tells its client's address: HAProxy's PROXY protocol, in
//! versions 1 and 2.

use std::net::IpAddr;

use wire::proxy::Refusal;

use super::startup::violation;

const TEXT: &[u8] = b"PROXY ";
const TEXT_LEN_MAX: usize = 107;
const BINARY: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// The signature, a command, a family and the length of the rest.
const BINARY_HEAD_LEN: usize = 16;

fn malformed() -> Refusal {
    violation("a connection from a load balancer must begin with a header of the PROXY protocol")
}

/// How many more bytes surely belong to the header that begins with `bytes`.
pub fn missing_bytes(bytes: &[u8]) -> Result<usize, Refusal> {
    if bytes.len() < TEXT.len() {
        Ok(TEXT.len() - bytes.len())
    } else if bytes.starts_with(TEXT) && bytes.len() <= TEXT_LEN_MAX {
        Ok(usize::from(!bytes.ends_with(b"\r\n")))
    } else if bytes.iter().zip(BINARY).all(|(found, wanted)| found == wanted) {
        let rest = bytes.get(14..BINARY_HEAD_LEN).map(|len| u16::from_be_bytes([len[0], len[1]]));
        Ok((BINARY_HEAD_LEN + usize::from(rest.unwrap_or(0))).saturating_sub(bytes.len()))
    } else {
        Err(malformed())
    }
}

/// The client's address in a whole header; `None` if the load balancer itself is the client.
pub fn parse(header: &[u8]) -> Result<Option<IpAddr>, Refusal> {
    if let Some(text) = header.strip_prefix(TEXT) {
        let text = std::str::from_utf8(text).map_err(|_| malformed())?;
        return match Vec::from_iter(text.trim_end().split(' '))[..] {
            ["UNKNOWN", ..] => Ok(None),
            ["TCP4" | "TCP6", source, _, _, _] => source.parse().map(Some).map_err(|_| malformed()),
            _ => Err(malformed()),
        };
    }

    match header.strip_prefix(BINARY).ok_or_else(malformed)? {
        [0x20, ..] | [0x21, 0x00, ..] => Ok(None),
        [0x21, 0x11, _, _, rest @ ..] => {
            rest.first_chunk::<4>().map(|source| Some((*source).into())).ok_or_else(malformed)
        }
        [0x21, 0x21, _, _, rest @ ..] => {
            rest.first_chunk::<16>().map(|source| Some((*source).into())).ok_or_else(malformed)
        }
        _ => Err(malformed()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads as the proxy does. Returns the address, and what is left for Postgres's protocol.
    fn read(stream: &[u8]) -> Option<(Option<String>, &[u8])> {
        let mut len = 0;
        while let missing @ 1.. = missing_bytes(stream.get(..len)?).ok()? {
            len += missing;
        }
        Some((parse(&stream[..len]).ok()?.map(|address| address.to_string()), &stream[len..]))
    }

    #[test]
    fn a_header_is_read_to_its_end_and_no_further() {
        let rest = &b"rest"[..];
        assert_eq!(read(b"PROXY TCP6 ::1 ::2 1 2\r\nrest"), Some((Some("::1".into()), rest)));
        assert_eq!(read(b"PROXY UNKNOWN\r\nrest"), Some((None, rest)));

        let binary = [BINARY, b"\x21\x11\0\x0e\x0a\0\0\x01\x0a\0\0\x02\0\x01\0\x02..rest"].concat();
        assert_eq!(read(&binary), Some((Some("10.0.0.1".into()), rest)));
        assert_eq!(read(&[BINARY, b"\x20\0\0\0rest"].concat()), Some((None, rest)));

        assert_eq!(read(b"\0\0\0\x08\x04\xd2\x16\x2f"), None);
        assert_eq!(read(&[TEXT, &[b'x'; 200], b"\r\n"].concat()), None);
    }
}
