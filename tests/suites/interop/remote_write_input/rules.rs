//! Rules work on the labels that were sent. vmagent is the reference for `tag`.

use std::collections::BTreeMap;

use tests::packetboat::binary;
use tests::points::now_seconds;
use tests::servers::remote_write::{Database, Kind, Sender};

use super::chain::{Chain, MIDDLES, Middle, has};
use super::message::{Series, body, post, series};

fn start(middle: Middle, rules: &str) -> (Database, Chain) {
    let database = Database::start(Kind::Prometheus3);
    let chain = Chain::of_versions(
        [&binary(), &binary()],
        middle,
        &database.address().to_string(),
        &format!(", rules: [{rules}]"),
    );
    (database, chain)
}

/// 300 series with names and values that need escaping.
fn awkward(time_ms: i64) -> impl Iterator<Item = Series> {
    const WORDS: [&str; 14] =
        ["dc", "dc", "name", "exported_", "a", "Z", ".", "/", ";", "=", " ", "%3B", "~|", "é"];
    let mut rng = fastrand::Rng::with_seed(63);
    let mut text = move || (0..rng.usize(1..3)).map(|_| rng.choice(WORDS).unwrap()).collect::<String>();

    (0..300).map(move |number| {
        let labels: BTreeMap<_, _> = (0..number % 4).map(|_| (text(), text())).collect();
        let labels: Vec<_> = labels.iter().map(|(name, value)| (&**name, &**value)).collect();
        series(&format!("m{number}{}", text()), &labels, time_ms, &[1.0])
    })
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn tag_gives_the_same_series_as_vmagent() {
    let expected = Database::start(Kind::Prometheus3);
    let times_ms = [2, 1].map(|ago| (now_seconds() - ago) * 1000);
    let all_series = || times_ms.into_iter().flat_map(awkward);

    let vmagent = Sender::vmagent_relay("-remoteWrite.label=dc=eu", expected.address());
    assert_eq!(post(vmagent.address(), "/api/v1/write", &[], &body(all_series())).status(), 204);
    has(&expected, "m", 600);

    for (middle, pattern) in MIDDLES.into_iter().zip(["'**'", "m**"]) {
        let (database, chain) = start(middle, &format!("{{ tag: {pattern}, with: {{ dc: eu }} }}"));
        chain.write(0, &[], all_series());
        has(&database, "m", 600);
        assert_eq!(database.samples(), expected.samples());
    }
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn rename_and_drop_see_the_original_labels() {
    let rules = "{ drop: 'regex+tags ;name=sshd' }, { rename: 'regex+tags ;command=[^;]*', to: '' }, { rename: '**', to: '$0;dc=eu' }";
    for middle in MIDDLES {
        let (database, chain) = start(middle, rules);
        let inputs = [
            ("unit", ("name", "sshd")),
            ("http.server.duration", ("http.method", "GET")),
            ("up", ("command", "a b;c")),
        ];
        chain.write(0, &[], inputs.map(|(name, label)| series(name, &[label], now_seconds() * 1000, &[1.0])));

        has(&database, "up", 1);
        assert_eq!(
            database.samples().into_keys().collect::<Vec<_>>(),
            ["http.server.duration;dc=eu;http.method=GET", "up;dc=eu"]
        );
    }
}
