//! Passcode hashes: argon2id in PHC string format. The cost parameters are capped, so that neither a topology nor a
//! hash file can demand gigabytes of memory. Only this module uses the argon2 crate.

use std::fmt;

use argon2::password_hash::phc::Output;
use argon2::{
    ARGON2ID_IDENT, Algorithm, Argon2, Params, PasswordHash, PasswordHasher, PasswordVerifier, Version,
};
use topology::model::PASSCODE_COSTS_MAX;

/// Minimum hash output length. A shorter output could match by chance, or is a mistake.
const OUTPUT_BYTES_MIN: usize = 16;
/// The cost of a new hash: 19 MiB, 2 passes and 1 lane, as OWASP recommends.
const NEW: (u32, u32, u32) = (19 * 1024, 2, 1);
const SALT_BYTES: usize = 16;

/// A passcode hash with a bounded verification cost. It never appears in `Debug` output or errors.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct StoredHash(PasswordHash);

/// The reason a string is not a usable hash.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HashFault {
    /// The text is not an argon2id hash, or a part of it is missing.
    #[error(
        "is not a complete argon2id hash, $argon2id$v=19$m=19456,t=2,p=1$SALT$HASH: \
         paste the line that `packetboat passcode` prints"
    )]
    Form,
    /// A cost parameter exceeds its limit.
    #[error("specifies {what}={asked}, but the maximum is {max}: generate a hash with `packetboat passcode`")]
    Cost {
        /// The name of the parameter in the hash.
        what: &'static str,
        /// Its value.
        asked: u32,
        /// The maximum allowed value.
        max: u32,
    },
}

/// An error while hashing a passcode.
#[derive(Debug, thiserror::Error)]
pub enum MakeError {
    /// The system's random number generator failed.
    #[error("cannot generate a salt")]
    Random(#[from] getrandom::Error),
    /// argon2 could not run.
    #[error("cannot hash the passcode: {0}")]
    Hash(argon2::password_hash::Error),
}

impl StoredHash {
    /// Parses a PHC string.
    pub(super) fn parse(text: &str) -> Result<Self, HashFault> {
        let hash = PasswordHash::new(text).map_err(|_| HashFault::Form)?;
        let params = Params::try_from(&hash).map_err(|_| HashFault::Form)?;
        let version = hash.version.map_or(Ok(Version::default()), Version::try_from);
        let is_whole = hash.algorithm == ARGON2ID_IDENT
            && version.is_ok()
            && hash.salt.is_some()
            && hash.hash.is_some_and(|output| output.len() >= OUTPUT_BYTES_MIN);
        if !is_whole {
            return Err(HashFault::Form);
        }
        let costs = [("m", params.m_cost()), ("t", params.t_cost()), ("p", params.p_cost())];
        for ((what, asked), max) in costs.into_iter().zip(PASSCODE_COSTS_MAX) {
            if asked > max {
                return Err(HashFault::Cost { what, asked, max });
            }
        }
        Ok(Self(hash))
    }

    /// Whether `passcode` matches. This takes tens of milliseconds and as much memory as the hash specifies. The
    /// comparison is constant-time.
    pub(super) fn fits(&self, passcode: &[u8]) -> bool {
        Argon2::default().verify_password(passcode, &self.0).is_ok()
    }

    /// Returns a dummy hash with the same cost that matches no known passcode, by inverting every output bit.
    pub(super) fn stand_in(&self) -> Self {
        let mut stand_in = self.0.clone();
        stand_in.hash = self.0.hash.and_then(|output| {
            let flipped: Vec<u8> = output.as_bytes().iter().map(|octet| !octet).collect();
            Output::new(&flipped).ok()
        });
        Self(stand_in)
    }

    /// Returns the PHC string, which the salt makes unique to each generated hash.
    pub(super) fn text(&self) -> String {
        self.0.to_string()
    }
}

/// Hashes a new passcode. Returns one PHC line, which takes 19 MiB and about 20 ms to check.
pub(crate) fn make(passcode: &[u8]) -> Result<String, MakeError> {
    make_at_cost(passcode, NEW)
}

/// Hashes a passcode at the given cost: KiB of memory, passes, lanes.
fn make_at_cost(passcode: &[u8], (memory, passes, lanes): (u32, u32, u32)) -> Result<String, MakeError> {
    let mut salt = [0; SALT_BYTES];
    getrandom::fill(&mut salt)?;
    let params = Params::new(memory, passes, lanes, None).map_err(|error| MakeError::Hash(error.into()))?;
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    let hash = argon2.hash_password_with_salt(passcode, &salt).map_err(MakeError::Hash)?;
    Ok(hash.to_string())
}

impl fmt::Debug for StoredHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StoredHash(..)")
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A hash that is quick to check.
    pub(crate) fn quick(passcode: &str) -> String {
        make_at_cost(passcode.as_bytes(), (8, 1, 1)).unwrap()
    }

    #[test]
    fn only_the_exact_passcode_matches_its_hash() {
        let hash = StoredHash::parse(&quick("correct horse")).unwrap();
        assert!(hash.fits(b"correct horse"));
        for wrong in [&b""[..], b"correct hors", b"correct horse ", b"Correct horse", &[0xff; 5000]] {
            assert!(!hash.fits(wrong));
        }
    }

    #[test]
    fn a_hash_of_the_reference_implementation_is_understood() {
        // echo -n password | argon2 somesalt -id -m 16 -t 2 -p 1 -e (from argon2's own test vectors).
        let reference =
            "$argon2id$v=19$m=65536,t=2,p=1$c29tZXNhbHQ$CTFhFdXPJO1aFaMaO6Mm5c8y7cJHAph8ArZWb2GRPPc";
        assert!(StoredHash::parse(reference).unwrap().fits(b"password"));
    }

    #[test]
    fn a_new_hash_has_the_cost_that_owasp_recommends() {
        let text = make(b"correct horse").unwrap();
        assert!(text.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"), "{text}");
        assert!(StoredHash::parse(&text).unwrap().fits(b"correct horse"));
        assert_ne!(make(b"correct horse").unwrap(), text, "each hash has its own salt");
    }

    #[test]
    fn a_stand_in_hash_costs_as_much_and_matches_no_passcode() {
        let hash = StoredHash::parse(&quick("correct horse")).unwrap();
        let stand_in = hash.stand_in();
        assert!(!stand_in.fits(b"correct horse"));
        let shape = |hash: &StoredHash| {
            let PasswordHash { algorithm, version, params, salt, hash } = hash.0.clone();
            let lengths = (salt.map(|salt| salt.len()), hash.map(|output| output.len()));
            (algorithm, version, params.to_string(), lengths)
        };
        assert_eq!(shape(&stand_in), shape(&hash));
        assert_ne!(stand_in, hash);
        assert!(StoredHash::parse(&stand_in.text()).is_ok());
    }

    #[test]
    fn a_malformed_or_too_costly_hash_is_rejected_and_never_shown() {
        const SALT: &str = "c29tZXNhbHQ";
        const HASH: &str = "CTFhFdXPJO1aFaMaO6Mm5c8y7cJHAph8ArZWb2GRPPc";
        let cost = |params: &str| format!("$argon2id$v=19${params}${SALT}${HASH}");
        let check = |text: &str, expected: HashFault| {
            let fault = StoredHash::parse(text).unwrap_err();
            assert!(!fault.to_string().contains(HASH), "{fault}");
            assert_eq!(fault, expected, "{text}");
        };
        for text in [
            "",
            "correct horse",
            "$argon2id$v=19$m=8,t=1,p=1",
            &format!("$argon2id$v=19$m=8,t=1,p=1${SALT}"),
            &format!("$argon2i$v=19$m=8,t=1,p=1${SALT}${HASH}"),
            &format!("$argon2id$v=18$m=8,t=1,p=1${SALT}${HASH}"),
            &format!("$argon2id$v=19$m=8,t=1,p=1${SALT}$CTFhFdXPJO1aFaMaO6M"),
            &format!("$2b$12${SALT}${HASH}"),
            &cost("m=4,t=1,p=1"),
            &cost("m=8,t=0,p=1"),
            &cost("m=x,t=1,p=1"),
            &format!("{} ", cost("m=8,t=1,p=1")),
        ] {
            check(text, HashFault::Form);
        }
        check(&cost("m=4194304,t=1,p=1"), HashFault::Cost { what: "m", asked: 4_194_304, max: 65_536 });
        check(&cost("m=65536,t=11,p=1"), HashFault::Cost { what: "t", asked: 11, max: 10 });
        check(&cost("m=1024,t=1,p=17"), HashFault::Cost { what: "p", asked: 17, max: 16 });
    }

    #[test]
    fn a_hash_is_not_shown() {
        let text = quick("correct horse");
        assert_eq!(format!("{:?}", StoredHash::parse(&text).unwrap()), "StoredHash(..)");
    }
}
