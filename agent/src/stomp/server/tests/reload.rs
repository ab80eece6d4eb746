//! Session behaviour during a topology reload.

use topology::model::PasscodeHash;

use super::users::{guarded, users};
use super::*;
use crate::users::quick_hash;

impl Rig {
    /// Gives all sessions these settings and users.
    fn reload(&self, settings: Settings, users: Users) {
        self.reload_with(settings, users, Arc::clone(&self.subscribers));
    }

    fn reload_with(&self, settings: Settings, users: Users, subscribers: Arc<[Subscribers]>) {
        let intake = self.intake.clone();
        self.backend.send_replace(Arc::new(Backend {
            settings: Arc::new(settings),
            users,
            intake,
            subscribers,
        }));
    }
}

#[tokio::test]
async fn a_reload_ends_only_the_sessions_of_users_who_may_no_longer_log_in() {
    let [web, ops, dmz] = users();
    let all_users = Users::new(&[web.clone(), ops.clone(), dmz], Clock::system()).unwrap();
    with_guests(guarded(), AccessControl { users: all_users, ..everybody() }, async |rig: Rig| {
        let mut new_web = web.clone();
        let mut new_ops = ops.clone();
        let mut web_client = rig.user("web", "").await;
        let mut ops_client = rig.user("ops", "").await;
        let mut dmz_client = rig.user("dmz", "").await;

        new_web.prefixes = vec!["mail.".to_owned()];
        new_ops.passcode = Some(PasscodeHash::Text(quick_hash("another")));
        rig.reload(guarded(), Users::new(&[new_web, new_ops], Clock::system()).unwrap());

        for client in [&mut ops_client, &mut dmz_client] {
            let response = client.hears_the_end().await;
            assert!(error_text(&response).contains("log in again"), "{response}");
        }
        web_client.say(&send(1, "mail.a 1 1700000002\nweb.a 1 1700000002")).await;
        web_client.hears(&receipt_refusing(1, 1)).await;
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_subscriber_of_a_changed_queue_subscribes_again_and_gets_what_it_has_not_acknowledged() {
    let serving = || Settings { serves: true, ..settings() };
    with_server(serving(), async |rig: Rig| {
        let subscribe = "SUBSCRIBE\nid:0\ndestination:/queue/graphite\nack:client\n\n\0";
        let mut producer = rig.connect().await;
        let mut subscriber = rig.connect().await;
        subscriber.say(subscribe).await;
        producer.say(&send(1, "a 1 1700000002")).await;
        subscriber.hears("a 1 1700000002").await;

        let observer = Metrics::new().unwrap().link_observer("eu", "agent");
        let new_subscribers = Subscribers::new(
            rig.spool.clone(),
            LinkIndex::FIRST,
            SUBSCRIBER_BACKOFF,
            observer,
            Clock::system(),
        );
        rig.reload_with(serving(), Users::everybody(), Arc::new([new_subscribers]));
        let response = subscriber.hears_the_end().await;
        assert!(error_text(&response).contains("subscribe again"), "{response}");

        let mut subscriber = rig.connect().await;
        subscriber.say(subscribe).await;
        subscriber.hears("a 1 1700000002").await;
        producer.say(&send(2, "b 1 1700000002")).await;
        producer.hears(&receipt(2)).await;
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_subscriber_outlives_a_reload_that_keeps_its_queue() {
    let serving = || Settings { serves: true, ..settings() };
    with_server(serving(), async |rig: Rig| {
        let mut subscriber = rig.connect().await;
        subscriber.say("SUBSCRIBE\nid:0\ndestination:/queue/graphite\nack:client\n\n\0").await;
        let mut producer = rig.connect().await;

        for number in 1..4 {
            let line = format!("a {number} 1700000002");
            producer.say(&send(number, &line)).await;
            subscriber.hears(&line).await;
            rig.reload(serving(), Users::everybody());
        }
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_producer_that_waits_at_a_full_spool_outlives_a_reload() {
    with_server(settings(), async |rig: Rig| {
        let mut producer = rig.connect().await;
        rig.fill().await;
        producer.say(&send(1, "a 1 1700000002")).await;

        rig.reload(settings(), Users::everybody());
        rig.drain().await;

        producer.hears(&receipt(1)).await;
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_client_that_does_not_read_holds_up_no_reload() {
    let limits = SessionLimits { outstanding_bytes: 10_000, ..SessionLimits::default() };
    with_server(with_limits(limits), async |rig: Rig| {
        let mut stalled_client = rig.connect().await;
        let frames = send("x".repeat(1000), "a 1 1700000002").repeat(100);
        // The server stops reading once its own buffers and the kernel's are full.
        while timeout(Duration::from_millis(500), stalled_client.say(&frames)).await.is_ok() {}

        let pause_guard =
            timeout(TIME_LIMIT, rig.intake.pause()).await.expect("a session holds up the reload");
        drop(pause_guard);
        rig.reload(with_limits(limits), Users::everybody());
        drop(stalled_client);
        rig.stop();
    })
    .await;
}

/// A drain waits until every session has released the previous backend.
#[tokio::test]
async fn a_client_that_does_not_read_holds_up_a_drain_no_longer_than_a_stop() {
    let limits = SessionLimits {
        outstanding_bytes: 10_000,
        write_time: 10 * TIME_LIMIT,
        stop_time: Duration::from_millis(100),
        ..SessionLimits::default()
    };
    with_server(with_limits(limits), async |rig: Rig| {
        let mut stalled_client = rig.connect().await;
        let frames = send("x".repeat(1000), "a 1 1700000002").repeat(100);
        while timeout(Duration::from_millis(500), stalled_client.say(&frames)).await.is_ok() {}

        let old_backend = Arc::downgrade(&rig.backend.borrow());
        rig.reload(Settings { is_draining: true, ..with_limits(limits) }, Users::everybody());

        let backend_release = async {
            while old_backend.strong_count() > 0 {
                tokio::task::yield_now().await;
            }
        };
        timeout(TIME_LIMIT, backend_release).await.expect("the session keeps its backend");
        drop(stalled_client);
        rig.stop();
    })
    .await;
}
