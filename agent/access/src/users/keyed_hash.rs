//! Keyed hashes (HMAC-SHA256) of values that must not be kept in plaintext. The key is generated at startup and never
//! leaves the process. Without it, the values cannot be brute-forced from their hashes.

use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use subtle::ConstantTimeEq;

/// The per-process key. Does not implement `Debug`, so it cannot be logged.
#[derive(Clone)]
pub(super) struct HmacKey(Hmac<Sha256>);

/// The keyed hash of a value.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct HmacTag([u8; 32]);

impl HmacKey {
    /// Generates a random key.
    pub(super) fn generate() -> Result<Self, getrandom::Error> {
        let mut key = [0; 64];
        getrandom::fill(&mut key)?;
        Ok(Self(Hmac::new(&key.into())))
    }

    /// Returns the tag of `parts`. Each part is length-prefixed, so moving a byte between parts changes the tag.
    pub(super) fn compute_tag(&self, parts: &[&[u8]]) -> HmacTag {
        let mut hmac = self.0.clone();
        for part in parts {
            hmac.update(&(part.len() as u64).to_le_bytes());
            hmac.update(part);
        }
        HmacTag(hmac.finalize().into_bytes().into())
    }
}

impl HmacTag {
    /// Compares two tags in constant time.
    pub(super) fn constant_time_eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl fmt::Debug for HmacTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HmacTag(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_depends_on_the_key_and_on_each_part() {
        let key = HmacKey::generate().unwrap();
        let tag = key.compute_tag(&[b"web", b"secret"]);

        assert!(tag.constant_time_eq(&key.compute_tag(&[b"web", b"secret"])));
        for other in [&[&b"webs"[..], b"ecret"][..], &[b"websecret"], &[b"web", b"secret", b""], &[]] {
            assert!(!tag.constant_time_eq(&key.compute_tag(other)), "{other:?}");
        }
        assert!(!tag.constant_time_eq(&HmacKey::generate().unwrap().compute_tag(&[b"web", b"secret"])));
    }
}
