//! Fairness: a session never starves its own subscriptions or those of other sessions.

use super::subscribers::{serving_settings, subscribe_frame};
use super::*;

/// The state that a session shares with others.
fn server_context(
    rig: &TestStompServer,
    subscribers: &QueueSubscribers,
    limits: StompSessionLimits,
) -> Arc<StompServerContext> {
    let backend = ReloadableStompState {
        settings: Arc::new(serving_settings()),
        users: UserDirectory::without_authentication(),
        intake: rig.intake.clone(),
        subscribers: Arc::new([subscribers.clone()]),
    };
    Arc::new(StompServerContext {
        limits,
        memory_budget: ResourceBudget::new(0),
        subscriber_slots: ResourceBudget::new(1),
        backend: watch::channel(Arc::new(backend)).1,
        clients: open_access().clients,
        clock: Clock::system(),
        stop: CancellationToken::new(),
    })
}

/// Reads until the start of a MESSAGE has arrived.
async fn wait_for_message(client: &mut tokio::io::DuplexStream) {
    let mut response = Vec::new();
    while !String::from_utf8_lossy(&response).contains("MESSAGE") {
        assert_ne!(client.read_buf(&mut response).await.unwrap(), 0);
    }
}

#[tokio::test]
async fn a_subscriber_that_sends_without_a_pause_gets_its_messages() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let observer = NodeMetrics::new().unwrap().link_observer("other", "agent");
        let subscribers = QueueSubscribers::new(
            rig.spool.clone(),
            LinkIndex::FIRST,
            SUBSCRIBER_BACKOFF,
            observer,
            Clock::system(),
        );
        rig.append_batch("a").await;

        let identity = ClientTransportIdentity {
            address: [127, 0, 0, 1].into(),
            certificate_names: Vec::new(),
            permit: None,
        };
        let frames = CONNECT.to_owned() + &subscribe_frame("s", "");
        let reader = frames.as_bytes().chain(tokio::io::repeat(b'\n'));
        let (mut client, writer) = tokio::io::duplex(1 << 16);
        let context = server_context(&rig, &subscribers, StompSessionLimits::default());
        let session = run_session(reader, writer, rig.address, identity, context, 1);

        let message = wait_for_message(&mut client);
        tokio::select! {
            end = session => panic!("{end:?}"),
            result = timeout(TEST_TIMEOUT, message) => result.expect("the subscriber gets no message"),
        }
        rig.stop();
    })
    .await;
}

/// A subscriber whose session is closing may take a minute to read the remaining data.
#[tokio::test]
async fn a_subscriber_that_is_no_longer_read_keeps_no_leases() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let observer = NodeMetrics::new().unwrap().link_observer("other", "agent");
        let subscribers = QueueSubscribers::new(
            rig.spool.clone(),
            LinkIndex::FIRST,
            SUBSCRIBER_BACKOFF,
            observer,
            Clock::system(),
        );
        let limits = StompSessionLimits {
            write_timeout: 10 * TEST_TIMEOUT,
            ..StompSessionLimits::default()
        };

        for last_frame in [Some("NONSENSE\n"), Some("DISCONNECT\n\n\0"), None] {
            let context = server_context(&rig, &subscribers, limits);
            let identity = ClientTransportIdentity {
                address: [127, 0, 0, 1].into(),
                certificate_names: Vec::new(),
                permit: None,
            };
            let (mut client, server) = tokio::io::duplex(64);
            let (reader, writer) = tokio::io::split(server);
            let session = run_session(reader, writer, rig.address, identity, context, 1);

            let test = async {
                let frames = CONNECT.to_owned() + &subscribe_frame("s", "ack:client\n");
                client.write_all(frames.as_bytes()).await.unwrap();
                rig.append_batch("a").await;
                wait_for_message(&mut client).await;

                match last_frame {
                    Some(frame) => client.write_all(frame.as_bytes()).await.unwrap(),
                    None => client.shutdown().await.unwrap(),
                }

                for name in ["what it had", "new"] {
                    if name == "new" {
                        rig.append_batch("a").await;
                    }
                    let (delivery, _) =
                        timeout(TEST_TIMEOUT, subscribers.lease()).await.expect(name).unwrap();
                    delivery.confirm().unwrap();
                }
            };
            tokio::select! {
                end = session => panic!("{end:?}"),
                () = test => {}
            }
        }
        rig.stop();
    })
    .await;
}
