//! Reads the few parts of an X.509 certificate that a connection needs, also from one of version 1,
//! which the TLS library refuses. Nothing here decides whether a certificate is trusted.

use ring::digest::{self, SHA256, SHA384, SHA512};

const VERSION_TAG: u8 = 0xa0;
/// The beginnings of the object identifiers of RSA's signatures, of ECDSA's, and of SHA-2.
const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1];
const ECDSA: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 4];
const SHA2: &[u8] = &[0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2];

/// The content of the first DER element in `bytes`, and what follows that element.
fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&[_, first], rest) = bytes.split_first_chunk()?;
    match first {
        0..=0x7f => rest.split_at_checked(first.into()),
        0x81..=0x83 => {
            let (length, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
            rest.split_at_checked(length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
        }
        _ => None,
    }
}

fn content(bytes: &[u8]) -> Option<&[u8]> {
    Some(split(bytes)?.0)
}

fn skip(bytes: &[u8], elements: usize) -> Option<&[u8]> {
    (0..elements).try_fold(bytes, |rest, _| Some(split(rest)?.1))
}

/// Whether it lacks the field for its version.
pub fn is_version_1(certificate: &[u8]) -> bool {
    content(certificate).and_then(content).is_some_and(|all| all.first() != Some(&VERSION_TAG))
}

/// Its `SubjectPublicKeyInfo`.
pub fn key_info(certificate: &[u8]) -> Option<&[u8]> {
    let before = if is_version_1(certificate) { 5 } else { 6 };
    let rest = skip(content(content(certificate)?)?, before)?;
    rest.get(..rest.len() - skip(rest, 1)?.len())
}

/// The algorithm and the key in a `SubjectPublicKeyInfo`.
pub fn algorithm_and_key(key_info: &[u8]) -> Option<(&[u8], &[u8])> {
    let (algorithm, rest) = split(content(key_info)?)?;
    Some((algorithm, content(rest)?.strip_prefix(&[0])?))
}

/// What binds a login to a channel with this certificate (`tls-server-end-point`, RFC 5929): its
/// hash by the function of its signature, with SHA-256 in place of MD5 and SHA-1.
pub fn end_point(certificate: &[u8]) -> Option<Vec<u8>> {
    let (name, parameters) = split(content(skip(content(certificate)?, 1)?)?)?;
    let function = match (name.strip_prefix(RSA), name.strip_prefix(ECDSA)) {
        (Some([4 | 5 | 11]), _) | (_, Some([1] | [3, 2])) => &SHA256,
        (Some([12]), _) | (_, Some([3, 3])) => &SHA384,
        (Some([13]), _) | (_, Some([3, 4])) => &SHA512,
        // RSA-PSS names the function in its first parameter.
        (Some([10]), _) => {
            match (0..4).try_fold(parameters, |outer, _| content(outer))?.strip_prefix(SHA2)? {
                [1] => &SHA256,
                [2] => &SHA384,
                [3] => &SHA512,
                _ => return None,
            }
        }
        _ => return None,
    };
    Some(digest::digest(function, certificate).as_ref().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_are_found_but_not_in_a_certificate_that_is_cut_short() {
        let element = |content: &[u8]| [&[0x30, 0x81, content.len() as u8], content].concat();
        let key = element(&[element(b"kind"), element(b"\0key")].concat());
        let signed = element(&[element(b"").repeat(5), key.clone()].concat());
        let whole = element(&[signed, element(&element(&[ECDSA, &[3, 3]].concat()))].concat());
        assert_eq!(key_info(&whole), Some(&key[..]));
        assert_eq!(algorithm_and_key(&key), Some((&b"kind"[..], &b"key"[..])));
        assert_eq!(end_point(&whole).unwrap().len(), 48);
        for end in 0..whole.len() {
            assert_eq!((key_info(&whole[..end]), end_point(&whole[..end])), (None, None));
        }
    }
}
