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
    let all = Users::new(&[web.clone(), ops.clone(), dmz], Clock::system()).unwrap();
    with_guests(guarded(), AccessControl { users: all, ..everybody() }, async |rig: Rig| {
        let (mut new_web, mut new_ops) = (web.clone(), ops.clone());
        let [mut web, mut ops, mut dmz] =
            [rig.user("web", "").await, rig.user("ops", "").await, rig.user("dmz", "").await];
        new_web.prefixes = vec!["mail.".to_owned()];
        new_ops.passcode = Some(PasscodeHash::Text(quick_hash("another")));
        rig.reload(guarded(), Users::new(&[new_web, new_ops], Clock::system()).unwrap());
        for changed in [&mut ops, &mut dmz] {
            let heard = changed.hears_the_end().await;
            assert!(error_text(&heard).contains("log in again"), "{heard}");
        }
        web.say(&send(1, "mail.a 1 1700000002\nweb.a 1 1700000002")).await;
        web.hears(&receipt_refusing(1, 1)).await;
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_subscriber_of_a_changed_queue_subscribes_again_and_gets_what_it_has_not_acknowledged() {
    let serving = || Settings { serves: true, ..settings() };
    with_server(serving(), async |rig: Rig| {
        let subscribe = "SUBSCRIBE\nid:0\ndestination:/queue/graphite\nack:client\n\n\0";
        let (mut producer, mut subscriber) = (rig.connect().await, rig.connect().await);
        subscriber.say(subscribe).await;
        producer.say(&send(1, "a 1 1700000002")).await;
        subscriber.hears("a 1 1700000002").await;
        let observer = Metrics::new().unwrap().link_observer("eu", "agent");
        let others = Subscribers::new(
            rig.spool.clone(),
            LinkIndex::FIRST,
            SUBSCRIBER_BACKOFF,
            observer,
            Clock::system(),
        );
        rig.reload_with(serving(), Users::everybody(), Arc::new([others]));
        let heard = subscriber.hears_the_end().await;
        assert!(error_text(&heard).contains("subscribe again"), "{heard}");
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
        let mut unread = rig.connect().await;
        let frames = send("x".repeat(1000), "a 1 1700000002").repeat(100);
        // The server stops reading once its own buffers and the kernel's are full.
        while timeout(Duration::from_millis(500), unread.say(&frames)).await.is_ok() {}
        let paused = timeout(TIME_LIMIT, rig.intake.pause()).await.expect("a session holds up the reload");
        drop(paused);
        rig.reload(with_limits(limits), Users::everybody());
        drop(unread);
        rig.stop();
    })
    .await;
}

/// A drain waits until every session has released the previous backend.
#[tokio::test]
async fn a_client_that_does_not_read_holds_up_a_drain_no_longer_than_a_stop() {
    let (write_time, stop_time) = (10 * TIME_LIMIT, Duration::from_millis(100));
    let limits =
        SessionLimits { outstanding_bytes: 10_000, write_time, stop_time, ..SessionLimits::default() };
    with_server(with_limits(limits), async |rig: Rig| {
        let mut unread = rig.connect().await;
        let frames = send("x".repeat(1000), "a 1 1700000002").repeat(100);
        while timeout(Duration::from_millis(500), unread.say(&frames)).await.is_ok() {}
        let earlier = Arc::downgrade(&rig.backend.borrow());
        rig.reload(Settings { is_draining: true, ..with_limits(limits) }, Users::everybody());
        let given_up = async {
            while earlier.strong_count() > 0 {
                tokio::task::yield_now().await;
            }
        };
        timeout(TIME_LIMIT, given_up).await.expect("the session keeps its backend");
        drop(unread);
        rig.stop();
    })
    .await;
}
