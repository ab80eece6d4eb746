//! Rules work on the labels that were sent. vmagent is the reference for `tag`.

use std::collections::BTreeMap;

use tests::points::now_seconds;
use tests::servers::remote_write::{DatabaseProduct, DatabaseServer, RemoteWriteSender};

use super::chain::{MIDDLE_HOPS, MiddleHop, RemoteWriteChain, wait_for_samples};
use super::message::{ProtoSeriesV1, encode_request, float_series, post};

fn start_chain_with_rules(middle: MiddleHop, rules: &str) -> (DatabaseServer, RemoteWriteChain) {
    let database = DatabaseServer::start(DatabaseProduct::Prometheus3);
    let chain = RemoteWriteChain::start_with_link_keys(
        middle,
        &database.address().to_string(),
        &format!(", rules: [{rules}]"),
    );
    (database, chain)
}

/// 300 series with names and values that need escaping.
fn series_needing_escapes(time_ms: i64) -> impl Iterator<Item = ProtoSeriesV1> {
    const WORDS: [&str; 14] =
        ["dc", "dc", "name", "exported_", "a", "Z", ".", "/", ";", "=", " ", "%3B", "~|", "é"];
    let mut rng = fastrand::Rng::with_seed(63);
    let mut text = move || {
        (0..rng.usize(1..3))
            .map(|_| rng.choice(WORDS).unwrap())
            .collect::<String>()
    };

    (0..300).map(move |number| {
        let labels: BTreeMap<_, _> = (0..number % 4).map(|_| (text(), text())).collect();
        let labels: Vec<_> = labels.iter().map(|(name, value)| (&**name, &**value)).collect();
        float_series(&format!("m{number}{}", text()), &labels, time_ms, &[1.0])
    })
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn tag_gives_the_same_series_as_vmagent() {
    let expected = DatabaseServer::start(DatabaseProduct::Prometheus3);
    let times_ms = [2, 1].map(|ago| (now_seconds() - ago) * 1000);
    let all_series = || times_ms.into_iter().flat_map(series_needing_escapes);

    let vmagent = RemoteWriteSender::start_vmagent_relay("-remoteWrite.label=dc=eu", expected.address());
    assert_eq!(post(vmagent.address(), "/api/v1/write", &[], &encode_request(all_series())).status(), 204);
    wait_for_samples(&expected, "m", 600);

    for (middle, pattern) in MIDDLE_HOPS.into_iter().zip(["'**'", "m**"]) {
        let (database, chain) =
            start_chain_with_rules(middle, &format!("{{ tag: {pattern}, with: {{ dc: eu }} }}"));
        chain.write_series(0, &[], all_series());
        wait_for_samples(&database, "m", 600);
        assert_eq!(database.samples(), expected.samples());
    }
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn rename_and_drop_see_the_original_labels() {
    let rules = "{ drop: 'regex+tags ;name=sshd' }, { rename: 'regex+tags ;command=[^;]*', to: '' }, { rename: '**', to: '$0;dc=eu' }";
    for middle in MIDDLE_HOPS {
        let (database, chain) = start_chain_with_rules(middle, rules);
        let inputs = [
            ("unit", ("name", "sshd")),
            ("http.server.duration", ("http.method", "GET")),
            ("up", ("command", "a b;c")),
        ];
        chain.write_series(
            0,
            &[],
            inputs.map(|(name, label)| float_series(name, &[label], now_seconds() * 1000, &[1.0])),
        );

        wait_for_samples(&database, "up", 1);
        assert_eq!(
            database.samples().into_keys().collect::<Vec<_>>(),
            ["http.server.duration;dc=eu;http.method=GET", "up;dc=eu"]
        );
    }
}
