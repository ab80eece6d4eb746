//! Gives a subscription the logins that its topology allows, and reports and stores what other publishers send.

use std::sync::Arc;

use access::clients::client_errors::SenderRejectionReason;
use delivery::peers::PeerTracker;
use forwarder::LogThrottle;
use forwarder::source::subscription::{DeadLetterWrite, SenderPolicy, SenderViolation, SenderViolationKind};
use parking_lot::Mutex;
use tokio::time::Instant;
use topology::model::{BrokerLogins, USER_ID_HEADER};
use topology::text::truncate;

use crate::links::validator::IntakeLineValidator;

/// A name from a message is cut off after this many characters.
const MAX_NAME_CHARS: usize = 100;

/// The policy for one upstream.
pub(crate) struct BrokerSenderPolicy {
    broker: String,
    peers: PeerTracker,
    validator: Arc<IntakeLineValidator>,
    log_throttle: Mutex<LogThrottle>,
}

impl BrokerSenderPolicy {
    pub(crate) fn new(broker: &str, peers: PeerTracker, validator: Arc<IntakeLineValidator>) -> Self {
        Self {
            broker: broker.to_owned(),
            peers,
            validator,
            log_throttle: Mutex::default(),
        }
    }
}

impl SenderPolicy for BrokerSenderPolicy {
    fn logins(&self) -> Option<Arc<BrokerLogins>> {
        self.peers.verified_logins(&self.broker)
    }

    fn report_violation(&self, violation: SenderViolation<'_>) -> Option<DeadLetterWrite> {
        let SenderViolation { kind, login, lines, will_be_resent } = violation;
        let login = truncate(login.unwrap_or_default(), MAX_NAME_CHARS);
        let (reason, description) = match kind {
            SenderViolationKind::WrongLogin(agent) => (
                SenderRejectionReason::WrongLogin,
                format!("claims to be {}, which has another login", truncate(&agent, MAX_NAME_CHARS)),
            ),
            SenderViolationKind::UnknownFormat => (
                SenderRejectionReason::WrongLogin,
                "uses a wire format that this release cannot verify".to_owned(),
            ),
            SenderViolationKind::MissingLogin => {
                (SenderRejectionReason::MissingLogin, format!("sends no {USER_ID_HEADER} header"))
            }
            SenderViolationKind::ForbiddenNames => {
                (SenderRejectionReason::ForbiddenNames, "sends names outside its prefixes".to_owned())
            }
            SenderViolationKind::UnroutedOrigin(origin) => {
                (SenderRejectionReason::UnroutedOrigin, format!("claims to relay {origin}"))
            }
        };

        if self
            .log_throttle
            .lock()
            .record_failure(Instant::now(), reason.into())
            .is_some()
        {
            tracing::warn!(broker = self.broker, ?login, violation = ?description, "a publisher exceeds its permissions; see `packetboat status`");
        }
        self.validator
            .store_forbidden_lines(&login, reason, &description, lines, will_be_resent)
    }
}
