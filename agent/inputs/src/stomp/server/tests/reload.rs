//! Session behaviour during a topology reload.

use access::users::quick_hash;
use topology::model::PasscodeHashSetting;

use super::users::{serving_settings_with_peers, test_users};
use super::*;

impl TestStompServer {
    /// Gives all sessions these settings and users.
    fn reload(&self, settings: StompServerSettings, users: UserDirectory) {
        self.reload_with_subscribers(settings, users, Arc::clone(&self.subscribers));
    }

    fn reload_with_subscribers(
        &self,
        settings: StompServerSettings,
        users: UserDirectory,
        subscribers: Arc<[QueueSubscribers]>,
    ) {
        let intake = self.intake.clone();
        self.backend.send_replace(Arc::new(ReloadableStompState {
            settings: Arc::new(settings),
            users,
            intake,
            subscribers,
        }));
    }
}

#[tokio::test]
async fn a_reload_ends_only_the_sessions_of_users_who_may_no_longer_log_in() {
    let [web, ops, dmz] = test_users();
    let all_users = UserDirectory::new(&[web.clone(), ops.clone(), dmz], Clock::system()).unwrap();
    with_access_control(
        serving_settings_with_peers(),
        AccessControl { users: all_users, ..open_access() },
        async |rig: TestStompServer| {
            let mut new_web = web.clone();
            let mut new_ops = ops.clone();
            let mut web_client = rig.connect_as_user("web", "").await;
            let mut ops_client = rig.connect_as_user("ops", "").await;
            let mut dmz_client = rig.connect_as_user("dmz", "").await;

            new_web.prefixes = vec!["mail.".to_owned()];
            new_ops.passcode = Some(PasscodeHashSetting::Text(quick_hash("another")));
            rig.reload(
                serving_settings_with_peers(),
                UserDirectory::new(&[new_web, new_ops], Clock::system()).unwrap(),
            );

            for client in [&mut ops_client, &mut dmz_client] {
                let response = client.read_to_end().await;
                assert!(error_text(&response).contains("log in again"), "{response}");
            }
            web_client
                .write(&send_frame(1, "mail.a 1 1700000002\nweb.a 1 1700000002"))
                .await;
            web_client.read_until(&receipt_with_rejected_lines(1, 1)).await;
            rig.stop();
        },
    )
    .await;
}

#[tokio::test]
async fn a_subscriber_of_a_changed_queue_subscribes_again_and_gets_what_it_has_not_acknowledged() {
    let serving = || StompServerSettings { accepts_subscribers: true, ..default_settings() };
    with_server(serving(), async |rig: TestStompServer| {
        let subscribe = "SUBSCRIBE\nid:0\ndestination:/queue/graphite\nack:client\n\n\0";
        let mut producer = rig.connect().await;
        let mut subscriber = rig.connect().await;
        subscriber.write(subscribe).await;
        producer.write(&send_frame(1, "a 1 1700000002")).await;
        subscriber.read_until("a 1 1700000002").await;

        let observer = NodeMetrics::new().unwrap().link_observer("eu", "agent");
        let new_subscribers = QueueSubscribers::new(
            rig.spool.clone(),
            LinkIndex::FIRST,
            SUBSCRIBER_BACKOFF,
            observer,
            Clock::system(),
        );
        rig.reload_with_subscribers(
            serving(),
            UserDirectory::without_authentication(),
            Arc::new([new_subscribers]),
        );
        let response = subscriber.read_to_end().await;
        assert!(error_text(&response).contains("subscribe again"), "{response}");

        let mut subscriber = rig.connect().await;
        subscriber.write(subscribe).await;
        subscriber.read_until("a 1 1700000002").await;
        producer.write(&send_frame(2, "b 1 1700000002")).await;
        producer.read_until(&receipt_frame(2)).await;
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_subscriber_outlives_a_reload_that_keeps_its_queue() {
    let serving = || StompServerSettings { accepts_subscribers: true, ..default_settings() };
    with_server(serving(), async |rig: TestStompServer| {
        let mut subscriber = rig.connect().await;
        subscriber
            .write("SUBSCRIBE\nid:0\ndestination:/queue/graphite\nack:client\n\n\0")
            .await;
        let mut producer = rig.connect().await;

        for number in 1..4 {
            let line = format!("a {number} 1700000002");
            producer.write(&send_frame(number, &line)).await;
            subscriber.read_until(&line).await;
            rig.reload(serving(), UserDirectory::without_authentication());
        }
        rig.stop();
    })
    .await;
}

#[tokio::test]
#[ignore = "slow; tests/run includes it"]
async fn a_producer_that_waits_at_a_full_spool_outlives_a_reload() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut producer = rig.connect().await;
        rig.fill_spool().await;
        producer.write(&send_frame(1, "a 1 1700000002")).await;

        rig.reload(default_settings(), UserDirectory::without_authentication());
        rig.empty_spool().await;

        producer.read_until(&receipt_frame(1)).await;
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_client_that_does_not_read_holds_up_no_reload() {
    let limits = StompSessionLimits {
        max_outstanding_bytes: 10_000,
        ..StompSessionLimits::default()
    };
    with_server(settings_with_limits(limits), async |rig: TestStompServer| {
        let mut stalled_client = rig.connect().await;
        let frames = send_frame("x".repeat(1000), "a 1 1700000002").repeat(100);
        // The server stops reading once its own buffers and the kernel's are full.
        while timeout(Duration::from_millis(500), stalled_client.write(&frames))
            .await
            .is_ok()
        {}

        let pause_guard = timeout(TEST_TIMEOUT, rig.intake.pause_and_flush())
            .await
            .expect("a session holds up the reload");
        drop(pause_guard);
        rig.reload(settings_with_limits(limits), UserDirectory::without_authentication());
        drop(stalled_client);
        rig.stop();
    })
    .await;
}

/// A drain waits until every session has released the previous backend.
#[tokio::test]
async fn a_client_that_does_not_read_holds_up_a_drain_no_longer_than_a_stop() {
    let limits = StompSessionLimits {
        max_outstanding_bytes: 10_000,
        write_timeout: 10 * TEST_TIMEOUT,
        shutdown_grace_period: Duration::from_millis(100),
        ..StompSessionLimits::default()
    };
    with_server(settings_with_limits(limits), async |rig: TestStompServer| {
        let mut stalled_client = rig.connect().await;
        let frames = send_frame("x".repeat(1000), "a 1 1700000002").repeat(100);
        while timeout(Duration::from_millis(500), stalled_client.write(&frames))
            .await
            .is_ok()
        {}

        let old_backend = Arc::downgrade(&rig.backend.borrow());
        rig.reload(
            StompServerSettings { is_draining: true, ..settings_with_limits(limits) },
            UserDirectory::without_authentication(),
        );

        let backend_release = async {
            while old_backend.strong_count() > 0 {
                tokio::task::yield_now().await;
            }
        };
        timeout(TEST_TIMEOUT, backend_release)
            .await
            .expect("the session keeps its backend");
        drop(stalled_client);
        rig.stop();
    })
    .await;
}
