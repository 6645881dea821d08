//! Keeps generated passwords in the object store, encrypted with a key that only nodes have. So
//! `varve connection-string` can print them, and a reader of the store cannot.
//!
//! # Crash story
//! The key is on disk before anything is encrypted with it. A node that has lost it gets it from
//! another node. If none has it, Postgres still takes the password, and Varve no longer prints it.
//! `varve key new-password-key` then makes a key for the passwords that are generated afterwards.

use std::path::Path;

use anyhow::{Context as _, anyhow};
use catalog::branch::Password;
use catalog::roster::Roster;
use proxy::parsers::scram::Verifier;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use types::TenantId;

use crate::directory::private_files::{sync_dir, write_private};

/// The key, below a node's directory.
pub const KEY_FILE: &str = "password.key";
/// The key that was there before, if another has taken its place.
pub const REPLACED_KEY_FILE: &str = "password.key.old";
/// What to do without the key.
pub const NO_KEY: &str = "no node has the key. Put the password_key of 'varve init' into one \
    node's file, or a saved password.key into its folder. If the key is lost, run 'varve key \
    new-password-key'";

/// Letters and digits that cannot be confused with each other. None needs escaping in a connection
/// string.
const LETTERS: &[u8] = b"abcdefghijkmnpqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ23456789";
const LEN: usize = 24;

/// A password for the first superuser, or for the owner of a project.
pub fn generate() -> String {
    (0..LEN).map(|_| char::from(LETTERS[rand::random_range(0..LETTERS.len())])).collect()
}

/// `password` as the catalog keeps it. Without a key, Varve cannot print it again.
pub fn protect(
    password: &str,
    key: Option<PasswordKey>,
    tenant_id: TenantId,
) -> anyhow::Result<Password> {
    Ok(Password {
        verifier: Verifier::new(password.as_bytes(), &rand::random::<[u8; 16]>()).to_string(),
        encrypted: key.map(|key| key.encrypt(password, tenant_id)).transpose()?,
    })
}

/// A key with which passwords are encrypted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PasswordKey([u8; 32]);

impl PasswordKey {
    /// A new random key.
    pub fn generate() -> PasswordKey {
        PasswordKey(rand::random())
    }

    /// The key that [`PasswordKey::to_hex`] has turned into `text`.
    pub fn from_hex(text: &str) -> Option<PasswordKey> {
        Some(PasswordKey(hex::decode(text.trim()).ok()?.try_into().ok()?))
    }

    /// The key as files and messages have it.
    pub fn to_hex(self) -> String {
        hex::encode(self.0)
    }

    /// The key of the node in `dir`, if it has one.
    pub fn read(dir: &Path) -> Option<PasswordKey> {
        PasswordKey::from_hex(&wire::text_file::read(&dir.join(KEY_FILE)).ok()?)
    }

    /// The key of the node in `dir`, which gets a new one if it has none.
    pub fn read_or_make(dir: &Path) -> anyhow::Result<PasswordKey> {
        let key = PasswordKey::read(dir).unwrap_or_else(PasswordKey::generate);
        key.write(dir).map(|()| key)
    }

    /// Makes this the key of the node in `dir`. Another key is first copied aside, since it may
    /// be the last one that opens a backup or another cluster.
    pub fn write(self, dir: &Path) -> anyhow::Result<()> {
        if let Some(other) = PasswordKey::read(dir).filter(|other| *other != self) {
            write_private(&dir.join(REPLACED_KEY_FILE), &other.to_hex())?;
            sync_dir(dir)?;
        }
        write_private(&dir.join(KEY_FILE), &self.to_hex())?;
        sync_dir(dir)
    }

    fn cipher(self) -> Option<LessSafeKey> {
        UnboundKey::new(&CHACHA20_POLY1305, &self.0).ok().map(LessSafeKey::new)
    }

    /// A password that follows from this key and from `source`, and that nobody can guess without
    /// the key.
    pub fn derive(self, source: &[u8]) -> String {
        let digest = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), source);
        let letter = |byte: &u8| char::from(LETTERS[usize::from(*byte) % LETTERS.len()]);
        digest.as_ref()[..LEN].iter().map(letter).collect()
    }

    /// Puts `password` into a roster: as Postgres's verifier, and encrypted.
    pub fn store(self, password: &str, roster: &mut Roster) -> anyhow::Result<()> {
        let Password { verifier, encrypted } = protect(password, Some(self), roster.tenant_id)?;
        (roster.password_verifier, roster.encrypted_password) = (verifier, encrypted);
        Ok(())
    }

    /// The inverse of [`PasswordKey::reveal`].
    pub fn encrypt(self, password: &str, tenant_id: TenantId) -> anyhow::Result<String> {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut sealed = password.as_bytes().to_vec();
        self.cipher()
            .context("the key has the wrong length")?
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(tenant_id.0),
                &mut sealed,
            )
            .map_err(|_| anyhow!("the password cannot be encrypted"))?;

        Ok(hex::encode([&nonce[..], &sealed].concat()))
    }

    /// Makes this the cluster's key, in place of one that is lost. The password in the roster is
    /// lost with that one, and an empty password stands for it.
    pub fn replace_lost(self, roster: &mut Roster) -> anyhow::Result<()> {
        roster.encrypted_password = Some(self.encrypt("", roster.tenant_id)?);
        Ok(())
    }

    /// Whether this is the cluster's key.
    pub fn fits(self, roster: &Roster) -> bool {
        let encrypted = roster.encrypted_password.as_ref();
        encrypted.is_some_and(|encrypted| self.reveal(encrypted, roster.tenant_id).is_some())
    }

    /// The password in a roster, if it was encrypted with this key.
    pub fn decrypt(self, roster: &Roster) -> Option<String> {
        let password = self.reveal(roster.encrypted_password.as_ref()?, roster.tenant_id);
        password.filter(|password| !password.is_empty())
    }

    /// An `encrypted` password, if it was encrypted with this key.
    pub fn reveal(self, encrypted: &str, tenant_id: TenantId) -> Option<String> {
        let mut bytes = hex::decode(encrypted).ok()?;
        let (nonce, sealed) = bytes.split_first_chunk_mut()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let password = self.cipher()?.open_in_place(nonce, Aad::from(tenant_id.0), sealed).ok()?;
        String::from_utf8(password.to_vec()).ok()
    }
}

#[cfg(test)]
mod tests {
    use types::TenantId;

    use super::*;

    #[test]
    fn only_its_key_gives_the_password_back() {
        let key = PasswordKey::generate();
        let password = generate();
        let mut roster = Roster::new(TenantId([1; 16]), String::new(), 60);
        key.store(&password, &mut roster).unwrap();

        assert!(
            password.bytes().all(|letter| letter.is_ascii_alphanumeric()) && password != generate()
        );
        assert!(!serde_json::to_string(&roster).unwrap().contains(&password));
        assert_eq!(PasswordKey::from_hex(&key.to_hex()).unwrap().decrypt(&roster), Some(password));
        assert_eq!(PasswordKey::generate().decrypt(&roster), None);

        let next = PasswordKey::generate();
        assert!(key.fits(&roster) && !next.fits(&roster));
        next.replace_lost(&mut roster).unwrap();
        assert!(next.fits(&roster) && !key.fits(&roster) && next.decrypt(&roster).is_none());

        roster.encrypted_password = Some("00".into());
        assert_eq!(key.decrypt(&roster), None);
    }
}
