//! Sessions during a reload of the topology.

use topology::model::PasscodeHash;

use super::users::{guarded, users};
use super::*;
use crate::users::quick_hash;

impl Rig {
    /// Exchanges the settings and the users of all sessions.
    async fn reload(&self, settings: Settings, users: Users) {
        timeout(TIME_LIMIT, self.exchange.withdraw()).await.expect("a session holds up the reload");
        self.offer(settings, users);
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
        rig.reload(guarded(), Users::new(&[new_web, new_ops], Clock::system()).unwrap()).await;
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
async fn a_subscriber_has_to_subscribe_again_and_gets_what_it_has_not_acknowledged() {
    let serving = || Settings { serves: true, ..settings() };
    with_server(serving(), async |rig: Rig| {
        let subscribe = "SUBSCRIBE\nid:0\ndestination:/queue/graphite\nack:client\n\n\0";
        let (mut producer, mut subscriber) = (rig.connect().await, rig.connect().await);
        subscriber.say(subscribe).await;
        producer.say(&send(1, "a 1 1700000002")).await;
        subscriber.hears("a 1 1700000002").await;
        rig.reload(serving(), Users::everybody()).await;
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
async fn a_producer_that_waits_at_a_full_spool_outlives_a_reload() {
    with_server(settings(), async |rig: Rig| {
        let mut producer = rig.connect().await;
        rig.fill().await;
        producer.say(&send(1, "a 1 1700000002")).await;
        rig.reload(settings(), Users::everybody()).await;
        rig.drain().await;
        producer.hears(&receipt(1)).await;
        rig.stop();
    })
    .await;
}

/// Its session ends, because the reload would otherwise wait for it.
#[tokio::test]
async fn a_client_that_does_not_read_holds_up_no_reload() {
    let limits = SessionLimits { outstanding_bytes: 10_000, ..SessionLimits::default() };
    with_server(with_limits(limits), async |rig: Rig| {
        let mut unread = rig.connect().await;
        let frames = send("x".repeat(1000), "a 1 1700000002").repeat(100);
        // The server reads no more once its own buffers and those of the kernel are full.
        while timeout(Duration::from_millis(500), unread.say(&frames)).await.is_ok() {}
        rig.reload(with_limits(limits), Users::everybody()).await;
        rig.stop();
    })
    .await;
}
