//! Passcode hashes: argon2id in PHC string format. The cost parameters are capped, so that neither a topology nor a
//! hash file can demand gigabytes of memory. Only this module uses the argon2 crate.

use std::fmt;

use argon2::password_hash::phc::Output;
use argon2::{
    ARGON2ID_IDENT, Algorithm, Argon2, Params, PasswordHash, PasswordHasher, PasswordVerifier, Version,
};
use topology::model::MAX_PASSCODE_COSTS;

/// Minimum hash output length. A shorter output could match by chance, or is a mistake.
const MIN_HASH_OUTPUT_BYTES: usize = 16;
/// The cost of a new hash: 19 MiB, 2 passes and 1 lane, as OWASP recommends.
const DEFAULT_HASH_COST: Argon2Cost = Argon2Cost { memory_kib: 19 * 1024, passes: 2, lanes: 1 };
const SALT_BYTES: usize = 16;

/// The cost parameters of argon2.
#[derive(Clone, Copy)]
struct Argon2Cost {
    memory_kib: u32,
    passes: u32,
    lanes: u32,
}

/// A passcode hash with a bounded verification cost. It never appears in `Debug` output or errors.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct StoredPasscodeHash(PasswordHash);

/// The reason a string is not a usable hash.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParsePasscodeHashError {
    /// The text is not an argon2id hash, or a part of it is missing.
    #[error(
        "is not a complete argon2id hash, $argon2id$v=19$m=19456,t=2,p=1$SALT$HASH: \
         paste the line that `packetboat passcode` prints"
    )]
    Malformed,
    /// A cost parameter exceeds its limit.
    #[error(
        "specifies {parameter}={value}, but the maximum is {max}: generate a hash with `packetboat passcode`"
    )]
    CostTooHigh {
        /// The name of the parameter in the hash.
        parameter: &'static str,
        /// Its value.
        value: u32,
        /// The maximum allowed value.
        max: u32,
    },
}

/// An error while hashing a passcode.
#[derive(Debug, thiserror::Error)]
pub enum HashPasscodeError {
    /// The system's random number generator failed.
    #[error("cannot generate a salt")]
    Random(#[from] getrandom::Error),
    /// argon2 could not run.
    #[error("cannot hash the passcode: {0}")]
    Hash(argon2::password_hash::Error),
}

impl StoredPasscodeHash {
    /// Parses a PHC string.
    pub(super) fn parse(text: &str) -> Result<Self, ParsePasscodeHashError> {
        let hash = PasswordHash::new(text).map_err(|_| ParsePasscodeHashError::Malformed)?;
        let params = Params::try_from(&hash).map_err(|_| ParsePasscodeHashError::Malformed)?;

        let has_valid_version = hash.version.is_none_or(|version| Version::try_from(version).is_ok());
        let has_valid_output = hash.hash.is_some_and(|output| output.len() >= MIN_HASH_OUTPUT_BYTES);
        let is_complete =
            hash.algorithm == ARGON2ID_IDENT && has_valid_version && hash.salt.is_some() && has_valid_output;
        if !is_complete {
            return Err(ParsePasscodeHashError::Malformed);
        }

        let costs = [("m", params.m_cost()), ("t", params.t_cost()), ("p", params.p_cost())];
        for ((parameter, value), max) in costs.into_iter().zip(MAX_PASSCODE_COSTS) {
            if value > max {
                return Err(ParsePasscodeHashError::CostTooHigh { parameter, value, max });
            }
        }

        Ok(Self(hash))
    }

    /// Whether `passcode` matches. This takes tens of milliseconds and as much memory as the hash specifies. The
    /// comparison is constant-time.
    pub(super) fn verify_passcode(&self, passcode: &[u8]) -> bool {
        Argon2::default().verify_password(passcode, &self.0).is_ok()
    }

    /// Returns a dummy hash with the same cost that matches no known passcode, by inverting every output bit.
    pub(super) fn to_unmatchable_hash(&self) -> Self {
        let mut dummy = self.0.clone();
        if let Some(output) = self.0.hash {
            let inverted_bytes: Vec<u8> = output.as_bytes().iter().map(|byte| !byte).collect();
            dummy.hash = Output::new(&inverted_bytes).ok();
        }
        Self(dummy)
    }

    /// Returns the PHC string, which the salt makes unique to each generated hash.
    pub(super) fn to_phc_string(&self) -> String {
        self.0.to_string()
    }
}

/// Whether `hash` is a usable PHC string that `passcode` matches.
pub fn is_hash_of_passcode(hash: &str, passcode: &str) -> bool {
    StoredPasscodeHash::parse(hash).is_ok_and(|hash| hash.verify_passcode(passcode.as_bytes()))
}

/// Hashes a new passcode. Returns one PHC line, which takes 19 MiB and about 20 ms to check.
pub fn hash_passcode(passcode: &[u8]) -> Result<String, HashPasscodeError> {
    hash_with_cost(passcode, DEFAULT_HASH_COST)
}

/// Hashes a passcode with a random salt.
fn hash_with_cost(passcode: &[u8], cost: Argon2Cost) -> Result<String, HashPasscodeError> {
    let mut salt = [0; SALT_BYTES];
    getrandom::fill(&mut salt)?;

    let params = Params::new(cost.memory_kib, cost.passes, cost.lanes, None)
        .map_err(|error| HashPasscodeError::Hash(error.into()))?;
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    let hash = argon2
        .hash_password_with_salt(passcode, &salt)
        .map_err(HashPasscodeError::Hash)?;
    Ok(hash.to_string())
}

impl fmt::Debug for StoredPasscodeHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StoredPasscodeHash(..)")
    }
}

/// A hash that is quick to check.
#[cfg(any(test, feature = "test-util"))]
#[allow(clippy::expect_used, reason = "only tests call this")]
pub fn quick_hash(passcode: &str) -> String {
    let cost = Argon2Cost { memory_kib: 8, passes: 1, lanes: 1 };
    hash_with_cost(passcode.as_bytes(), cost).expect("the cost is valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_passcode_matches_its_hash() {
        let hash = StoredPasscodeHash::parse(&quick_hash("correct horse")).unwrap();
        assert!(hash.verify_passcode(b"correct horse"));
        for wrong in [&b""[..], b"correct hors", b"correct horse ", b"Correct horse", &[0xff; 5000]] {
            assert!(!hash.verify_passcode(wrong));
        }
    }

    #[test]
    fn a_hash_of_the_reference_implementation_is_understood() {
        // echo -n password | argon2 somesalt -id -m 16 -t 2 -p 1 -e (from argon2's own test vectors).
        let reference =
            "$argon2id$v=19$m=65536,t=2,p=1$c29tZXNhbHQ$CTFhFdXPJO1aFaMaO6Mm5c8y7cJHAph8ArZWb2GRPPc";
        assert!(
            StoredPasscodeHash::parse(reference)
                .unwrap()
                .verify_passcode(b"password")
        );
    }

    #[test]
    fn a_new_hash_has_the_cost_that_owasp_recommends() {
        let text = hash_passcode(b"correct horse").unwrap();
        assert!(text.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"), "{text}");
        assert!(
            StoredPasscodeHash::parse(&text)
                .unwrap()
                .verify_passcode(b"correct horse")
        );
        assert_ne!(hash_passcode(b"correct horse").unwrap(), text, "each hash has its own salt");
    }

    #[test]
    fn a_dummy_hash_costs_as_much_and_matches_no_passcode() {
        let hash = StoredPasscodeHash::parse(&quick_hash("correct horse")).unwrap();
        let dummy = hash.to_unmatchable_hash();
        assert!(!dummy.verify_passcode(b"correct horse"));

        let shape = |hash: &StoredPasscodeHash| {
            let PasswordHash { algorithm, version, params, salt, hash } = hash.0.clone();
            let lengths = (salt.map(|salt| salt.len()), hash.map(|output| output.len()));
            (algorithm, version, params.to_string(), lengths)
        };
        assert_eq!(shape(&dummy), shape(&hash));
        assert_ne!(dummy, hash);
        assert!(StoredPasscodeHash::parse(&dummy.to_phc_string()).is_ok());
    }

    #[test]
    fn a_malformed_or_too_costly_hash_is_rejected_and_never_shown() {
        const SALT: &str = "c29tZXNhbHQ";
        const HASH: &str = "CTFhFdXPJO1aFaMaO6Mm5c8y7cJHAph8ArZWb2GRPPc";
        let phc_string = |params: &str| format!("$argon2id$v=19${params}${SALT}${HASH}");
        let check = |text: &str, expected: ParsePasscodeHashError| {
            let error = StoredPasscodeHash::parse(text).unwrap_err();
            assert!(!error.to_string().contains(HASH), "{error}");
            assert_eq!(error, expected, "{text}");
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
            &phc_string("m=4,t=1,p=1"),
            &phc_string("m=8,t=0,p=1"),
            &phc_string("m=x,t=1,p=1"),
            &format!("{} ", phc_string("m=8,t=1,p=1")),
        ] {
            check(text, ParsePasscodeHashError::Malformed);
        }

        check(
            &phc_string("m=4194304,t=1,p=1"),
            ParsePasscodeHashError::CostTooHigh { parameter: "m", value: 4_194_304, max: 65_536 },
        );
        check(
            &phc_string("m=65536,t=11,p=1"),
            ParsePasscodeHashError::CostTooHigh { parameter: "t", value: 11, max: 10 },
        );
        check(
            &phc_string("m=1024,t=1,p=17"),
            ParsePasscodeHashError::CostTooHigh { parameter: "p", value: 17, max: 16 },
        );
    }

    #[test]
    fn a_hash_is_not_shown() {
        let text = quick_hash("correct horse");
        assert_eq!(format!("{:?}", StoredPasscodeHash::parse(&text).unwrap()), "StoredPasscodeHash(..)");
    }
}
