//! Distinguishes a database's success responses from a load balancer's maintenance page.
//!
//! A success is a receipt only if it matches a verified response.
//! [The client](super::client::RemoteWriteClient::write_samples) verifies an unfamiliar response with probes that a
//! database rejects and a maintenance page accepts.
//!
//! A maintenance page that is identical to the database's response is detected only at the next reconnect.

use bytes::Bytes;
use foldhash::HashMap;

use super::scheduler::fixed_seed_hash;
use crate::http::{Response, StatusCode, header};

/// A signature covers this many words of the body. Mimir names the replicas after them.
const SIGNATURE_WORDS: usize = 6;
/// The table is cleared at this size, which only costs new probes.
const MAX_SIGNATURES: usize = 64;
/// The number of probes that verify a response that is typical of a database.
const TYPICAL_RESPONSE_PROBES: usize = 2;
/// Any other response needs many probes, to find a page that only one backend of a pool serves.
const ATYPICAL_RESPONSE_PROBES: usize = 32;

/// The parts of a response that stay the same from one request to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct SuccessResponseFingerprint {
    hash: u64,
    has_body: bool,
    /// Whether it has the status 204 or a sample count, which maintenance pages hardly ever have.
    is_typical: bool,
}

/// The sender of a success response, as far as it is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SuccessResponderGuess {
    Database,
    MaintenancePage,
    /// The response is the link's first success and has no body, like the responses of all common databases.
    ProbablyDatabase,
    Unknown,
}

/// The success responses that a link has verified.
#[derive(Debug, Default)]
pub(super) struct KnownSuccessResponses(HashMap<SuccessResponseFingerprint, SuccessResponderGuess>);

impl SuccessResponseFingerprint {
    pub(super) fn from_response(response: &Response<Bytes>) -> Self {
        let headers = [header::CONTENT_TYPE, header::SERVER].map(|name| response.headers().get(name));

        // Words with digits are usually counts, timestamps or request ids.
        let words: Vec<&[u8]> = response
            .body()
            .split(|byte| byte.is_ascii() && !byte.is_ascii_alphanumeric() && *byte != b'-')
            .filter(|word| !word.is_empty() && !word.iter().any(u8::is_ascii_digit))
            .take(SIGNATURE_WORDS)
            .collect();
        let hash = fixed_seed_hash((response.status(), headers, words));

        let is_typical = response.status() == StatusCode::NO_CONTENT
            || response
                .headers()
                .contains_key("x-prometheus-remote-write-samples-written");
        Self { hash, has_body: !response.body().is_empty(), is_typical }
    }

    /// The number of probes that verify this signature.
    pub(super) fn required_probes(self) -> usize {
        if self.is_typical {
            TYPICAL_RESPONSE_PROBES
        } else {
            ATYPICAL_RESPONSE_PROBES
        }
    }
}

impl KnownSuccessResponses {
    pub(super) fn responder(&self, signature: SuccessResponseFingerprint) -> SuccessResponderGuess {
        match self.0.get(&signature) {
            Some(responder) => *responder,
            None if self.0.is_empty() && !signature.has_body => SuccessResponderGuess::ProbablyDatabase,
            None => SuccessResponderGuess::Unknown,
        }
    }

    /// Records that a response with this `signature` has passed the verification.
    pub(super) fn trust(&mut self, signature: SuccessResponseFingerprint) {
        self.insert(signature, SuccessResponderGuess::Database);
    }

    /// Records that a probe got a success with this `signature`. If the database's responses may look the same, the
    /// signature is not ruled out, but must be verified again.
    pub(super) fn distrust(&mut self, signature: SuccessResponseFingerprint) {
        let differs_from_database = match self.0.get(&signature) {
            Some(responder) => *responder == SuccessResponderGuess::MaintenancePage,
            None => {
                signature.has_body
                    || self
                        .0
                        .values()
                        .any(|responder| *responder == SuccessResponderGuess::Database)
            }
        };

        let responder = if differs_from_database {
            SuccessResponderGuess::MaintenancePage
        } else {
            SuccessResponderGuess::Unknown
        };
        self.insert(signature, responder);
    }

    fn insert(&mut self, signature: SuccessResponseFingerprint, responder: SuccessResponderGuess) {
        if self.0.len() >= MAX_SIGNATURES {
            self.0.clear();
        }
        self.0.insert(signature, responder);
    }
}
