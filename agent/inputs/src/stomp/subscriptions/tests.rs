use super::super::StompSessionLimits;
use super::super::decode::{ClientFrameDecodeOutcome, ClientFrameDecoder};
use super::*;

const QUEUE: &[u8] = b"/queue/graphite";

/// Decodes `text`, which must be one frame, and passes the frame to `test`.
fn with_frame<T>(version: StompVersion, text: &str, test: impl FnOnce(&ClientFrame<'_>) -> T) -> T {
    let text = format!("{text}\n\0");
    match ClientFrameDecoder::new(&StompSessionLimits::default()).decode(version, text.as_bytes()) {
        Ok(ClientFrameDecodeOutcome::Frame(frame, _)) => test(&frame),
        other => panic!("{text:?} is no frame but {other:?}"),
    }
}

struct SubscriptionsFixture {
    version: StompVersion,
    subscriptions: SessionSubscriptions<&'static str>,
    is_node: bool,
}

impl SubscriptionsFixture {
    fn new(version: StompVersion) -> Self {
        Self {
            version,
            subscriptions: SessionSubscriptions::new(),
            is_node: false,
        }
    }

    fn subscribe(&mut self, headers: &str) -> Result<ClientSubscription, StompSessionRejection> {
        let Self { version, subscriptions, is_node } = self;
        with_frame(*version, &format!("SUBSCRIBE\ndestination:/queue/graphite\n{headers}"), |frame| {
            subscriptions.subscribe(frame, *version, 0, QUEUE, *is_node)
        })
    }

    /// The deliveries that the frame acknowledges.
    fn acknowledge(&mut self, frame: &str) -> Result<Vec<&'static str>, StompSessionRejection> {
        let messages = with_frame(self.version, frame, |frame| {
            self.subscriptions.messages_covered_by(frame, self.version)
        })?;
        Ok(self.subscriptions.take_deliveries(&messages))
    }

    fn unsubscribe(&mut self, headers: &str) -> Result<(u32, Vec<&'static str>), StompSessionRejection> {
        let subscriptions = &mut self.subscriptions;
        with_frame(self.version, &format!("UNSUBSCRIBE\n{headers}"), |frame| subscriptions.unsubscribe(frame))
    }
}

/// STOMP 1.2, "SUBSCRIBE ack Header": "When the ack mode is client-individual, the ack operates like the
/// client mode, except that the ACK or NACK frames operate on individual messages".
#[test]
fn an_individual_ack_covers_only_its_message() {
    let mut client = SubscriptionsFixture::new(StompVersion::V1_2);
    let number = client.subscribe("id:s\nack:client-individual\n").unwrap().number;
    for (message, delivery) in ["a", "b", "c"].into_iter().enumerate() {
        assert_eq!(client.subscriptions.number_and_track_delivery(number, delivery), message as u64);
    }

    assert_eq!(client.acknowledge("ACK\nid:0-1\n"), Ok(vec!["b"]));
    assert_eq!(client.acknowledge("ACK\nid:0-1\n"), Ok(vec![]), "a repeated ACK is ignored");
    assert_eq!(client.acknowledge("NACK\nid:0-2\n"), Ok(vec!["c"]));
    assert_eq!(client.unsubscribe("id:s\n"), Ok((0, vec!["a"])));
}

/// STOMP 1.2, "SUBSCRIBE ack Header": "the acknowledgment operates on all messages [...] up to and including".
#[test]
fn a_cumulative_ack_covers_all_earlier_messages_of_its_subscription() {
    let mut client = SubscriptionsFixture::new(StompVersion::V1_2);
    let one = client.subscribe("id:1\nack:client\n").unwrap().number;
    let other = client.subscribe("id:2\nack:client\n").unwrap().number;
    for (subscription, delivery) in [(one, "a"), (other, "x"), (one, "b"), (one, "c")] {
        client.subscriptions.number_and_track_delivery(subscription, delivery);
    }

    assert_eq!(client.acknowledge("ACK\nid:0-2\n"), Ok(vec!["a", "b"]));
    assert_eq!(client.acknowledge("ACK\nid:1-1\n"), Ok(vec!["x"]));
    assert_eq!(client.acknowledge("ACK\nid:0-3\n"), Ok(vec!["c"]));
}

/// STOMP 1.1, "ACK": `message-id` and `subscription` are required, and must match.
#[test]
fn version_1_1_names_message_and_subscription() {
    let mut client = SubscriptionsFixture::new(StompVersion::V1_1);
    let number = client.subscribe("id:s\nack:client-individual\n").unwrap().number;
    client.subscriptions.number_and_track_delivery(number, "a");

    let missing = |header| Err(StompSessionRejection::MissingHeader { command: "ACK", header });
    assert_eq!(client.acknowledge("ACK\nsubscription:s\n"), missing("message-id"));
    assert_eq!(client.acknowledge("ACK\nmessage-id:0-0\n"), missing("subscription"));
    let unknown = StompSessionRejection::UnknownMessage { command: "ACK", id: "0-0".to_owned() };
    assert_eq!(client.acknowledge("ACK\nmessage-id:0-0\nsubscription:t\n"), Err(unknown));
    assert_eq!(client.acknowledge("ACK\nmessage-id:0-0\nsubscription:s\n"), Ok(vec!["a"]));
}

/// STOMP 1.0, "SUBSCRIBE" and "ACK": the id is optional, and there is no NACK.
#[test]
fn version_1_0_needs_no_id() {
    let mut client = SubscriptionsFixture::new(StompVersion::V1_0);
    let number = client.subscribe("ack:client\n").unwrap().number;
    client.subscriptions.number_and_track_delivery(number, "a");
    client.subscriptions.number_and_track_delivery(number, "b");

    assert_eq!(client.acknowledge("NACK\nmessage-id:0-0\n"), Err(StompSessionRejection::UnsupportedNack));
    assert_eq!(client.acknowledge("ACK\nmessage-id:0-0\nsubscription:undefined\n"), Ok(vec!["a"]));
    assert_eq!(client.unsubscribe("destination:/queue/graphite\n"), Ok((0, vec!["b"])));
}

#[test]
fn a_message_that_was_never_sent_cannot_be_acknowledged() {
    let mut client = SubscriptionsFixture::new(StompVersion::V1_2);
    let number = client.subscribe("id:s\nack:client-individual\n").unwrap().number;
    client.subscriptions.number_and_track_delivery(number, "a");

    for id in ["0-1", "1-0", "x", "", "0-", "-0", "99999999999-0", "0-0-0"] {
        let unknown = StompSessionRejection::UnknownMessage { command: "ACK", id: id.to_owned() };
        assert_eq!(client.acknowledge(&format!("ACK\nid:{id}\n")), Err(unknown));
    }
    assert_eq!(
        client.acknowledge("ACK\n"),
        Err(StompSessionRejection::MissingHeader { command: "ACK", header: "id" })
    );
}

/// The client may have sent the ACK before it knew that the subscription was closed.
#[test]
fn an_ack_after_unsubscribe_or_in_auto_mode_is_ignored() {
    let mut client = SubscriptionsFixture::new(StompVersion::V1_2);
    let number = client.subscribe("id:s\nack:client\n").unwrap().number;
    client.subscriptions.number_and_track_delivery(number, "a");
    assert_eq!(client.unsubscribe("id:s\n"), Ok((0, vec!["a"])));
    assert_eq!(client.acknowledge("ACK\nid:0-0\n"), Ok(vec![]));

    client.subscribe("id:t\n").unwrap();
    assert_eq!(client.subscriptions.allocate_message_number(), 1);
    assert_eq!(client.acknowledge("ACK\nid:1-1\n"), Ok(vec![]));
}

#[test]
fn a_subscription_gets_the_options_that_it_requests() {
    let mut client = SubscriptionsFixture::new(StompVersion::V1_2);
    let plain = client.subscribe("id:1\n").unwrap();
    assert_eq!(
        (plain.ack_mode, plain.prefetch, plain.uses_wire_format),
        (AckMode::Auto, PrefetchLimit::Count(DEFAULT_PREFETCH_COUNT), false)
    );

    let subscription = client
        .subscribe("id:2\nack:client\nactivemq.prefetchSize:7\npacketboat-wire:1\n")
        .unwrap();
    assert_eq!(
        (subscription.ack_mode, subscription.prefetch, subscription.uses_wire_format),
        (AckMode::Client, PrefetchLimit::Count(7), false),
        "only a node gets wire frames"
    );

    let both = client
        .subscribe("id:3\nprefetch-count:3\nactivemq.prefetchSize:7\n")
        .unwrap();
    assert_eq!(both.prefetch, PrefetchLimit::Count(3));
    for no_limit in ["100000", "0", "-1"] {
        let subscription = client
            .subscribe(&format!("id:{no_limit}\nprefetch-count:{no_limit}\n"))
            .unwrap();
        assert_eq!(subscription.prefetch, PrefetchLimit::Count(MAX_PREFETCH_COUNT));
    }

    client.is_node = true;
    assert!(
        client
            .subscribe("id:5\npacketboat-wire:1\n")
            .unwrap()
            .uses_wire_format
    );
    assert!(
        !client
            .subscribe("id:6\npacketboat-wire:2\n")
            .unwrap()
            .uses_wire_format
    );
}

#[test]
fn errors_for_invalid_input_name_the_remedy() {
    let assert_rejected = |headers: &str, expected: &str| {
        let mut client = SubscriptionsFixture::new(StompVersion::V1_2);
        client.subscribe("id:open\n").unwrap();
        assert_eq!(client.subscribe(headers).unwrap_err().to_string(), expected);
    };

    assert_rejected("", "SUBSCRIBE is missing the id header: add it");
    assert_rejected(
        "id:open\n",
        "the subscription \"open\" is already open: UNSUBSCRIBE it, or use another id",
    );
    assert_rejected(
        "id:1\nack:often\n",
        "ack \"often\" is not supported: use auto, client or client-individual",
    );
    assert_rejected(
        "id:1\nselector:a = 1\n",
        "selectors are not supported: subscribe without one, and filter by name in the client",
    );
    for number in ["1.5", "many", ""] {
        assert_rejected(
            &format!("id:1\nprefetch-count:{number}\n"),
            &format!("prefetch-count {number:?} is invalid: send a batch count, such as prefetch-count:16"),
        );
    }

    let mut client = SubscriptionsFixture::new(StompVersion::V1_2);
    assert_eq!(
        client.unsubscribe("id:x\n").unwrap_err().to_string(),
        "there is no open subscription \"x\": SUBSCRIBE first"
    );

    for id in 0..MAX_SUBSCRIPTIONS {
        client.subscribe(&format!("id:{id}\n")).unwrap();
    }
    assert_eq!(
        client.subscribe("id:more\n"),
        Err(StompSessionRejection::TooManySubscriptions(MAX_SUBSCRIPTIONS))
    );
}

#[test]
fn only_a_node_may_request_a_prefetch_in_bytes() {
    let prefetch = |is_node, bytes: &str| {
        let mut client = SubscriptionsFixture { is_node, ..SubscriptionsFixture::new(StompVersion::V1_2) };
        let result =
            client.subscribe(&format!("id:1\nprefetch-count:3\npacketboat-prefetch-bytes:{bytes}\n"));
        result.map(|subscription| subscription.prefetch).ok()
    };

    assert_eq!(prefetch(false, "4096"), Some(PrefetchLimit::Count(3)));
    for (header, expected_bytes) in [("4096", 4096), ("0", 1), ("99999999999", MAX_PREFETCH_BYTES)] {
        assert_eq!(prefetch(true, header), Some(PrefetchLimit::Bytes(expected_bytes)));
    }
    assert_eq!(prefetch(true, "4MiB"), None);
}
