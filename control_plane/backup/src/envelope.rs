//! The bytes of one object among the backups. No IO.
//!
//! ```text
//! plain       content | CRC-32C of the object's key and the content, u32 little-endian | "VBP1"
//! encrypted   AES-256-GCM of the content | tag, 16 | salt, 32 | fingerprint of the key, 8 | "VBE1"
//! ```
//! Each object has a key of its own, from HKDF-SHA-256 over the user's key and the salt, so its
//! nonce is zero. The object's key in the store is its associated data.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, Nonce, UnboundKey};
use ring::{hkdf, hmac};
use serde::{Deserialize, Serialize};

const PLAIN: &[u8; 4] = b"VBP1";
const ENCRYPTED: &[u8; 4] = b"VBE1";
const SALT_LEN: usize = 32;
const FINGERPRINT_LEN: usize = 8;

/// The key that the user holds.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Key([u8; 32]);

impl TryFrom<String> for Key {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Key, &'static str> {
        let bytes = hex::decode(text.trim()).ok().and_then(|bytes| bytes.try_into().ok());
        bytes
            .map(Key)
            .ok_or("a key has 64 hexadecimal digits, as 'openssl rand -hex 32' prints them")
    }
}

impl From<Key> for String {
    fn from(key: Key) -> String {
        hex::encode(key.0)
    }
}

impl Key {
    /// A new random key.
    pub fn generate() -> Key {
        Key(rand::random())
    }

    /// Tells keys apart, and nothing about them.
    pub fn fingerprint(self) -> String {
        hex::encode(&hash(Some(self), &[b"fingerprint"])[..FINGERPRINT_LEN])
    }

    fn cipher(self, salt: &[u8]) -> LessSafeKey {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0);
        let derived = secret.expand(&[ENCRYPTED], &AES_256_GCM).map(UnboundKey::from);
        LessSafeKey::new(derived.unwrap_or_else(|_| unreachable!("HKDF gives that many bytes")))
    }
}

/// A hash of `parts` that only the holder of the `key` can compute.
pub fn hash(key: Option<Key>, parts: &[&[u8]]) -> [u8; 16] {
    let key = hmac::Key::new(hmac::HMAC_SHA256, &key.map_or([0; 32], |key| key.0));
    let mut context = hmac::Context::with_key(&key);
    for part in parts {
        context.update(&(part.len() as u64).to_le_bytes());
        context.update(part);
    }
    let digest = context.sign();
    std::array::from_fn(|index| digest.as_ref()[index])
}

fn checksum(name: &str, content: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), content).to_le_bytes()
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// The bytes of the object `name`.
pub fn seal(key: Option<Key>, name: &str, mut content: Vec<u8>) -> Vec<u8> {
    content.reserve_exact(MAX_TAG_LEN + SALT_LEN + FINGERPRINT_LEN + PLAIN.len());
    let Some(key) = key else {
        content.extend(checksum(name, &content));
        content.extend(PLAIN);
        return content;
    };

    let salt: [u8; SALT_LEN] = rand::random();
    let sealed = key.cipher(&salt).seal_in_place_append_tag(nonce(), Aad::from(name), &mut content);
    sealed.unwrap_or_else(|_| unreachable!("no object has 64 GiB"));
    content.extend(salt);
    content.extend(hex::decode(key.fingerprint()).unwrap_or_default());
    content.extend(ENCRYPTED);
    content
}

/// Why an object cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unreadable {
    /// It was encrypted with the key that has this fingerprint, or with none.
    OtherKey(Option<String>),
    /// It is not what was written under this name.
    Damaged,
}

/// The inverse of [`seal`]. With a key, an object that is not encrypted counts for nothing: anybody
/// could have written it.
pub fn open(key: Option<Key>, name: &str, mut bytes: Vec<u8>) -> Result<Vec<u8>, Unreadable> {
    let mut take = |len: usize| {
        let start = bytes.len().checked_sub(len).ok_or(Unreadable::Damaged)?;
        Ok(bytes.split_off(start))
    };
    let magic = take(PLAIN.len())?;
    if magic == PLAIN {
        let sum = take(4)?;
        return match key {
            _ if sum != checksum(name, &bytes) => Err(Unreadable::Damaged),
            Some(_) => Err(Unreadable::OtherKey(None)),
            None => Ok(bytes),
        };
    } else if magic != ENCRYPTED {
        return Err(Unreadable::Damaged);
    }

    let fingerprint = hex::encode(take(FINGERPRINT_LEN)?);
    let salt = take(SALT_LEN)?;
    let key = key.filter(|key| key.fingerprint() == fingerprint);
    let cipher = key.ok_or(Unreadable::OtherKey(Some(fingerprint)))?.cipher(&salt);
    let content = cipher.open_in_place(nonce(), Aad::from(name), &mut bytes);
    let len = content.map_err(|_| Unreadable::Damaged)?.len();
    bytes.truncate(len);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_opens_only_whole_under_its_name_and_with_its_key() {
        let keys = [None, Some(Key([1; 32])), Some(Key([2; 32]))];
        for key in keys {
            let bytes = seal(key, "data/a", b"a secret".to_vec());
            assert_eq!(open(key, "data/a", bytes.clone()), Ok(b"a secret".to_vec()));
            assert_eq!(bytes.starts_with(b"a secret"), key.is_none());
            assert_eq!(open(key, "data/b", bytes.clone()), Err(Unreadable::Damaged));

            for other in keys.into_iter().filter(|other| *other != key) {
                let needed = Unreadable::OtherKey(key.map(Key::fingerprint));
                assert_eq!(open(other, "data/a", bytes.clone()), Err(needed));
            }
            for at in 0..bytes.len() {
                let mut damaged = bytes.clone();
                damaged[at] ^= 1;
                open(key, "data/a", damaged).unwrap_err();
                open(key, "data/a", bytes[..at].to_vec()).unwrap_err();
            }
        }
    }
}
