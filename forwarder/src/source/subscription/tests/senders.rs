//! A message may claim only what its login allows (I35).

use topology::model::{BrokerLogins, LinkEncoding, LoginScope};

use super::super::duplicates::InFlightDuplicateTracker;
use super::super::processor::{IncomingMessageAction, IncomingMessageProcessor};
use super::*;
use crate::batch::{BatchEncoding, BatchPart, Epoch};
use crate::stomp::{AckToken, MessageFrame};
use crate::wire;

/// `us` may use any name. `dmz` has these prefixes.
struct TwoSitePolicy {
    dmz_prefixes: Vec<String>,
    violations: Mutex<Vec<(SenderViolationKind, String)>>,
}

impl SenderPolicy for TwoSitePolicy {
    fn logins(&self) -> Option<Arc<BrokerLogins>> {
        let mut logins = BrokerLogins::default();
        for (site, prefixes) in [("us", Vec::new()), ("dmz", self.dmz_prefixes.clone())] {
            let agents = [site.to_owned()];
            let scope = LoginScope {
                agents: agents.clone().into(),
                origins: agents.into(),
                prefixes: prefixes.into(),
            };
            logins.scopes.insert(site.to_owned(), scope);
        }
        Some(Arc::new(logins))
    }

    fn report_violation(&self, violation: SenderViolation<'_>) -> Option<DeadLetterWrite> {
        self.violations
            .lock()
            .push((violation.kind, String::from_utf8(violation.lines).unwrap()));
        None
    }
}

/// The result of processing one message.
#[derive(Debug, Default, PartialEq)]
struct Outcome {
    lines: String,
    site: Option<String>,
    has_watermark: bool,
    violations: Vec<(SenderViolationKind, String)>,
}

struct TestMessage {
    headers: Vec<(&'static str, String)>,
    body: Bytes,
}

impl TestMessage {
    fn plain(lines: &'static str) -> Self {
        Self { headers: Vec::new(), body: lines.into() }
    }

    fn watermark(sender: &str) -> Self {
        let headers = vec![(wire::WATERMARK_HEADER, wire::encode_watermark_header(sender.as_bytes()))];
        Self { headers, body: Bytes::new() }
    }

    /// A columnar message with one part for each of `lines`.
    fn batch(origin: &str, sender: &str, lines: &[&'static str]) -> Self {
        let mut batch = Batch {
            origin: Some(BatchOrigin {
                hops: vec![origin.into()],
                ..BatchOrigin::new(origin, Epoch([1; 16]))
            }),
            encoding: BatchEncoding::Plain,
            parts: Vec::new(),
            accepted_ms: 0..=0,
        };
        for (seq, &line) in (1..).zip(lines) {
            let raw_bytes = line.len().try_into().unwrap();
            batch
                .parts
                .push(BatchPart { seq, lines: 1, raw_bytes, body: line.into(), plain: None });
        }

        let encoded = wire::encode(&batch, "acme", sender, LinkEncoding::Columnar).unwrap();
        Self { headers: encoded.headers, body: encoded.body }
    }

    fn publish(mut self, login: Option<&str>, dmz_prefixes: &[&str]) -> Outcome {
        self.headers.extend(login.map(|login| ("user-id", login.to_owned())));
        let message = MessageFrame {
            id: String::new(),
            destination: String::new(),
            subscription: String::new(),
            headers: crate::stomp::StompHeaders::from_pairs(self.headers),
            ack: AckToken::Ack(String::new()),
            body: self.body,
            truncated_bytes: 0,
            frame_bytes: 0,
        };

        let node = Arc::new(MockReaderNode::default());
        let policy = Arc::new(TwoSitePolicy {
            dmz_prefixes: dmz_prefixes.iter().map(ToString::to_string).collect(),
            violations: Mutex::default(),
        });
        let mut processor = IncomingMessageProcessor {
            hooks: SubscriptionHooks {
                validator: node.clone(),
                observer: node,
                senders: Some(policy.clone()),
            },
            is_upstream_node: false,
            mesh: "acme".into(),
            foreign_mesh_logger: wire::ForeignMeshLogger::default(),
            source_description: String::new(),
            clock: Clock::system(),
            deduplicator: InFlightDuplicateTracker::default(),
            has_warned_of_newer_version: false,
        };
        let validated = processor.process(ReceivedMessageId(0), &message);

        let mut lines = Vec::new();
        if let IncomingMessageAction::Accept(content) = &validated.action {
            for batch in &content.batches {
                batch.append_lines(&mut lines).unwrap();
            }
        }
        Outcome {
            lines: String::from_utf8(lines).unwrap(),
            site: validated.record.map(|record| record.origin.site().to_owned()),
            has_watermark: matches!(validated.action, IncomingMessageAction::ApplyWatermark(Some(_))),
            violations: policy.violations.lock().clone(),
        }
    }
}

fn rejected(kind: SenderViolationKind, lines: &str) -> Outcome {
    Outcome {
        violations: vec![(kind, lines.to_owned())],
        ..Outcome::default()
    }
}

#[test]
fn only_its_own_login_speaks_for_an_agent() {
    let batch = || TestMessage::batch("us", "us", &["a 1 1\n"]);
    assert_eq!(batch().publish(Some("us"), &[]).site.as_deref(), Some("us"));
    assert!(TestMessage::watermark("us").publish(Some("us"), &[]).has_watermark);

    for login in [Some("dmz"), Some("shop"), Some(""), None] {
        let kind = SenderViolationKind::WrongLogin("us".to_owned());
        assert_eq!(batch().publish(login, &[]), rejected(kind.clone(), "a 1 1\n"));
        assert_eq!(TestMessage::watermark("us").publish(login, &[]), rejected(kind, ""));
    }
}

#[test]
fn a_batch_with_an_unrouted_origin_counts_as_the_senders_own() {
    let outcome = TestMessage::batch("us", "dmz", &["a 1 1\n"]).publish(Some("dmz"), &[]);
    assert_eq!((&*outcome.lines, outcome.site.as_deref()), ("a 1 1\n", Some("dmz")));
    assert_eq!(outcome.violations, [(SenderViolationKind::UnroutedOrigin("us".to_owned()), String::new())]);
}

#[test]
fn prefixes_apply_to_batches_and_to_plain_lines() {
    for message in [
        TestMessage::batch("dmz", "dmz", &["dmz.a 1 1\n", "us.a 1 1\n", "dmz.b 1 1\n"]),
        TestMessage::plain("dmz.a 1 1\nus.a 1 1\ndmz.b 1 1\n"),
    ] {
        let outcome = message.publish(Some("dmz"), &["dmz."]);
        assert_eq!(outcome.lines, "dmz.a 1 1\ndmz.b 1 1\n");
        assert_eq!(outcome.violations, [(SenderViolationKind::ForbiddenNames, "us.a 1 1\n".to_owned())]);
    }
}

#[test]
fn another_program_needs_a_login_only_if_a_site_has_prefixes() {
    let publish = |login, prefixes| TestMessage::plain("us.a 1 1\n").publish(login, prefixes);
    assert_eq!(publish(None, &[]).lines, "us.a 1 1\n");
    assert_eq!(publish(Some("shop"), &["dmz."]).lines, "us.a 1 1\n");
    assert_eq!(publish(None, &["dmz."]), rejected(SenderViolationKind::MissingLogin, "us.a 1 1\n"));
}

#[test]
fn a_message_in_an_unknown_format_does_not_stay_queued() {
    for login in [Some("dmz"), None] {
        let message = TestMessage {
            headers: vec![("packetboat-wire", "9".to_owned())],
            body: Bytes::new(),
        };
        assert_eq!(message.publish(login, &[]), rejected(SenderViolationKind::UnknownFormat, ""));
    }
}
