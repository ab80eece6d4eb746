//! Checks a message against the login that published it (I35).
//!
//! RabbitMQ rejects a `user-id` header that differs from the publisher's login, so that header can be trusted. All
//! `packetboat-*` headers are only claims. A message without the header could be from any login, so it may only do what
//! every login may do.

use std::sync::Arc;

use topology::model::{BrokerLogins, NamePrefixes, USER_ID_HEADER};

use super::DeadLetterWrite;
use crate::batch::BatchOrigin;
use crate::remote_write;
use crate::stomp::MessageFrame;
use crate::wire::{self, DecodedWireBatch};

/// Replaces an origin that a login may not use. No node can have this name, because it contains a space.
const UNROUTED_ORIGIN: &str = "unrouted origin";

/// Provides the allowed logins of a queue's publishers, and handles their violations.
pub trait SenderPolicy: Send + Sync {
    /// The logins of the mesh's agents, or `None` if the broker does not verify senders. A reload may change them.
    fn logins(&self) -> Option<Arc<BrokerLogins>>;

    /// Reports a violation, and stores its lines as a dead letter.
    fn report_violation(&self, violation: SenderViolation<'_>) -> Option<DeadLetterWrite>;
}

/// Something that a publisher was not allowed to send.
pub struct SenderViolation<'a> {
    /// The rule that was violated.
    pub kind: SenderViolationKind,
    /// The publisher, if the message names it.
    pub login: Option<&'a str>,
    /// The rejected lines, each terminated by LF.
    pub lines: Vec<u8>,
    /// Whether the sender keeps the lines until a reader acknowledges them.
    pub will_be_resent: bool,
}

/// The rule that a publisher has violated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SenderViolationKind {
    /// The message claims to be from this agent, which has another login.
    WrongLogin(String),
    /// The message names no login, although some logins are limited to prefixes.
    MissingLogin,
    /// The message has a wire version that this release cannot check. If it stayed queued, it would stall all watermarks.
    UnknownFormat,
    /// Some metrics lack the prefixes of the login.
    ForbiddenNames,
    /// The batch claims this origin, which the topology routes through other logins.
    UnroutedOrigin(String),
}

/// The checks of one message.
pub(super) struct SenderCheck<'a> {
    policy: &'a dyn SenderPolicy,
    logins: Arc<BrokerLogins>,
    message: &'a MessageFrame,
    login: Option<&'a str>,
}

impl<'a> SenderCheck<'a> {
    /// Returns `None` if there is nothing to check.
    pub(super) fn new(policy: Option<&'a dyn SenderPolicy>, message: &'a MessageFrame) -> Option<Self> {
        let policy = policy?;
        let login = message.headers.get(USER_ID_HEADER);
        Some(Self { policy, logins: policy.logins()?, message, login })
    }

    /// Returns the reason if the whole message must be rejected.
    pub(super) fn find_false_identity(
        &self,
        mesh: &str,
        watermark_sender: Option<&str>,
    ) -> Option<SenderViolationKind> {
        let header = |name| self.message.headers.get(name);
        let scope = self.login.and_then(|login| self.logins.scopes.get(login));
        for agent in [wire::claimed_sender(header, mesh), watermark_sender]
            .into_iter()
            .flatten()
        {
            if !scope.is_some_and(|scope| scope.agents.contains(agent)) {
                return Some(SenderViolationKind::WrongLogin(agent.to_owned()));
            }
        }

        if self.login.is_none() && !self.message.body.is_empty() && self.logins.has_prefixes() {
            return Some(SenderViolationKind::MissingLogin);
        }
        None
    }

    /// Rejects the whole message. It gets no end-to-end acknowledgement, so an agent resends it later.
    pub(super) fn reject_message(&self, kind: SenderViolationKind, mesh: &str) -> Option<DeadLetterWrite> {
        let MessageFrame { headers, body, .. } = self.message;

        let mut lines = Vec::new();
        match wire::decode_message(|name| headers.get(name), body, mesh) {
            Ok(Some(batches)) => {
                for decoded in batches {
                    // Decoding has already validated the batch.
                    drop(decoded.batch.append_lines(&mut lines));
                }
            }
            Ok(None) | Err(_) => lines.extend_from_slice(body),
        }

        let is_from_agent =
            matches!(kind, SenderViolationKind::WrongLogin(_) | SenderViolationKind::UnknownFormat);
        let will_be_resent = is_from_agent && headers.get(wire::ACK_REQUEST_HEADER).is_some();
        self.policy
            .report_violation(SenderViolation { kind, login: self.login, lines, will_be_resent })
    }

    /// Removes the agents that the login does not relay from `origin`, so that the batch counts as the sender's own.
    ///
    /// The batch is not rejected, because an agent still has the backlog of a site that was renamed or rerouted.
    pub(super) fn restrict_origin(&self, origin: &mut BatchOrigin) {
        let Some(scope) = self.login.and_then(|login| self.logins.scopes.get(login)) else {
            return;
        };

        origin.hops.retain(|hop| scope.origins.contains(&**hop));
        if scope.origins.contains(&*origin.node) {
            return;
        }

        let claimed = std::mem::replace(&mut origin.node, UNROUTED_ORIGIN.into());
        if self
            .logins
            .scopes
            .values()
            .any(|other| other.origins.contains(&*claimed))
        {
            self.report(SenderViolationKind::UnroutedOrigin(claimed.to_string()), Vec::new());
        }
    }

    /// Removes the metrics that lack the login's prefixes from a batch, and stores them.
    pub(super) fn restrict_batch(&self, decoded: &mut DecodedWireBatch) -> Option<DeadLetterWrite> {
        let prefixes = self.prefixes()?;

        let mut forbidden_lines = Vec::new();
        if remote_write::is_remote_write_chunk(&decoded.content) {
            let (allowed, forbidden) =
                remote_write::partition_by_name(&decoded.content, |name| prefixes.allows(name))?;
            forbidden_lines = forbidden;
            decoded.replace_chunk(allowed);
        } else if lines_of(&decoded.content).any(|line| !is_allowed(line, prefixes)) {
            decoded.rewrite_parts(|lines| partition_lines(lines, prefixes, &mut forbidden_lines));
        } else {
            return None;
        }
        self.report(SenderViolationKind::ForbiddenNames, forbidden_lines)
    }

    /// Like [`Self::restrict_batch`], for a message of plain lines. Returns `None` if all of them are allowed.
    pub(super) fn restrict_body(&self) -> Option<(Vec<u8>, Option<DeadLetterWrite>)> {
        let mut forbidden_lines = Vec::new();
        let allowed_lines = partition_lines(&self.message.body, self.prefixes()?, &mut forbidden_lines);
        if forbidden_lines.is_empty() {
            return None;
        }
        Some((allowed_lines, self.report(SenderViolationKind::ForbiddenNames, forbidden_lines)))
    }

    /// The prefixes of the login, if it has any. The login of another program has none.
    fn prefixes(&self) -> Option<&NamePrefixes> {
        let prefixes = &self.logins.scopes.get(self.login?)?.prefixes;
        if prefixes.is_unrestricted() {
            None
        } else {
            Some(prefixes)
        }
    }

    fn report(&self, kind: SenderViolationKind, lines: Vec<u8>) -> Option<DeadLetterWrite> {
        self.policy.report_violation(SenderViolation {
            kind,
            login: self.login,
            lines,
            will_be_resent: false,
        })
    }
}

fn lines_of(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split_inclusive(|&byte| byte == b'\n')
}

/// A prefix contains no whitespace, so a line starts with it exactly if its name does.
fn is_allowed(line: &[u8], prefixes: &NamePrefixes) -> bool {
    let line = line.trim_ascii_start();
    line.is_empty() || prefixes.allows(line)
}

/// Returns the allowed lines of `text`, and appends the others to `forbidden_lines`.
fn partition_lines(text: &[u8], prefixes: &NamePrefixes, forbidden_lines: &mut Vec<u8>) -> Vec<u8> {
    let mut allowed_lines = Vec::new();
    for line in lines_of(text) {
        if is_allowed(line, prefixes) {
            allowed_lines.extend_from_slice(line);
        } else {
            forbidden_lines.extend_from_slice(line);
        }
    }
    allowed_lines
}
