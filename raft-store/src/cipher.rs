//! Authenticated encryption of single messages: AES-256-GCM.
//!
//! Each message has a key of its own, which HKDF derives from a random salt. So no nonce must be counted or
//! kept across a crash, and one key serves for 2^48 messages.
//!
//! ```text
//! salt, 16 bytes | ciphertext | tag, 16 bytes
//! ```

use std::{fmt, io};

use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce},
    hkdf::{HKDF_SHA256, Prk},
    rand::{SecureRandom as _, SystemRandom},
};

const SALT_BYTES: usize = 16;

/// 256 secret bits.
#[derive(Clone, Copy)]
pub struct Key(pub [u8; 32]);

impl Key {
    /// A message grows by so many bytes.
    pub const OVERHEAD_BYTES: usize = SALT_BYTES + 16;

    /// `context` is not stored, and must be the same for [`open`](Self::open). It binds the message to its place.
    pub fn seal(&self, context: &[u8], message: &[u8]) -> io::Result<Vec<u8>> {
        let failed = |_| io::Error::other("a message cannot be encrypted");
        let mut sealed = Vec::with_capacity(message.len() + Self::OVERHEAD_BYTES);
        sealed.resize(SALT_BYTES, 0);
        SystemRandom::new().fill(&mut sealed).map_err(failed)?;
        let (key, nonce) = self.derive(&sealed).map_err(failed)?;
        sealed.extend_from_slice(message);
        let tag = key
            .seal_in_place_separate_tag(nonce, Aad::from(context), &mut sealed[SALT_BYTES..])
            .map_err(failed)?;
        sealed.extend_from_slice(tag.as_ref());
        Ok(sealed)
    }

    /// None if the key, the context or any bit is another one.
    pub fn open(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (salt, rest) = sealed.split_at_checked(SALT_BYTES)?;
        let ((key, nonce), mut message) = (self.derive(salt).ok()?, rest.to_vec());
        let bytes = key.open_in_place(nonce, Aad::from(context), &mut message).ok()?.len();
        message.truncate(bytes);
        Some(message)
    }

    fn derive(&self, salt: &[u8]) -> Result<(LessSafeKey, Nonce), ring::error::Unspecified> {
        let key = Prk::new_less_safe(HKDF_SHA256, &self.0).expand(&[salt], &AES_256_GCM)?.into();
        Ok((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; NONCE_LEN])))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(secret)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_opens_only_as_it_was_sealed() {
        let key = Key([1; 32]);
        let sealed = key.seal(b"here", b"secret").unwrap();
        assert_eq!(key.open(b"here", &sealed).unwrap(), b"secret");
        assert_ne!(sealed[SALT_BYTES..], key.seal(b"here", b"secret").unwrap()[SALT_BYTES..]);
        assert_eq!((key.open(b"there", &sealed), Key([2; 32]).open(b"here", &sealed)), (None, None));
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!((key.open(b"here", &changed), key.open(b"here", &sealed[..at])), (None, None));
        }
    }
}
