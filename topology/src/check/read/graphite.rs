//! Parses the Graphite settings of a link or a consumer: the connection pool, and the `ring` of a cluster.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use super::section::{Key, Section, Shape};
use super::value::{Checked, Parsed, Value, every, refused, wrong};
use super::{addresses, graphite_web, measures, rules};
use crate::model::{
    Action, Database, Endpoint, GraphiteConfirm, GraphiteUpstream, Relay, Ring, RingHash, Rule, Shard, Spread,
};
use crate::names::plain;
use crate::yaml::Node;

/// A larger pool does not make carbon faster.
const CONNECTIONS_MAX: usize = 64;

pub(crate) const CONNECTIONS: Key = Key::new(
    "connections",
    Shape::Count(CONNECTIONS_MAX),
    "Maximum number of connections per Graphite server that can be waiting for an acknowledgement.",
);
pub(crate) const CONFIRM: Key = Key::new(
    "confirm",
    Shape::Choice(&RECEIPTS),
    "When delivery counts as confirmed: Graphite responds to a half-close, or its kernel acknowledges every byte.",
);
pub(crate) const REPLAY_WINDOW: Key = Key::new(
    "replay_window",
    Shape::AnyOf(&[Shape::Text, Shape::Switch]),
    "How far back to replay deliveries after a Graphite server has restarted, or `off`. Default: 10m.",
);
/// At its default rate of 500 updates per second, carbon needs this long to write 300,000 series.
const REPLAY_WINDOW_DEFAULT: Duration = Duration::from_secs(600);
const RECEIPTS: [(&str, GraphiteConfirm); 2] =
    [("half-close", GraphiteConfirm::HalfClose), ("kernel", GraphiteConfirm::Kernel)];

const REPLICAS_MAX: usize = 8;
pub(crate) const RING_KEYS: &[Key] = &[
    Key::required(
        "ring",
        Shape::List(&Shape::Text),
        "The carbon-caches as HOST:PORT or HOST:PORT:INSTANCE, in the order of the relay's DESTINATIONS, each with its line port.",
    ),
    Key::new(
        "replicas",
        Shape::Count(REPLICAS_MAX),
        "The number of shards that store each metric. Default: 1.",
    ),
    Key::new(
        "hash",
        Shape::Choice(&HASHES),
        "The hash function that selects the shards. Default: carbon_ch.",
    ),
    Key::new(
        "relay",
        Shape::Choice(&RELAYS),
        "The relay that previously fed the cluster. Each relay hashes slightly differently. Default: carbon-relay.",
    ),
    Key::new(
        "diverse_replicas",
        Shape::Flag,
        "Whether to place replicas on different hosts. Default: true for carbon-relay, false for other relays.",
    ),
    Key::new(
        "hash_as",
        rules::RULES.shape,
        "Rules that rewrite a name for hashing only, like `route using` in carbon-c-relay.",
    ),
];
const HASHES: [(&str, RingHash); 3] =
    [("carbon_ch", RingHash::Carbon), ("fnv1a_ch", RingHash::Fnv1a), ("jump_fnv1a_ch", RingHash::JumpFnv1a)];
const RELAYS: [(&str, Relay); 5] = [
    ("carbon-relay", Relay::Carbon),
    ("carbon-c-relay", Relay::C),
    ("carbon-relay-ng", Relay::Ng),
    ("carbon-relay-ng-v2", Relay::NgV2),
    ("carbon-relay-0.9", Relay::OldCarbon),
];
const RING_FIX: &str = "list the carbon-caches, such as [a:2003:1, b:2003:1]";

/// Parses the connection pool settings for `endpoints`. `connections` is the default pool size. Returns `None` if there
/// are no endpoints.
pub(crate) fn pool(
    section: &Section<'_>,
    endpoints: Vec<Endpoint>,
    spread: Spread,
    connections: usize,
) -> Option<Database> {
    let connections = section.value("connections", |at| at.count(CONNECTIONS_MAX)).unwrap_or(connections);
    let confirm = section.value("confirm", |at| at.choice(&RECEIPTS)).unwrap_or(GraphiteConfirm::HalfClose);
    let replay_window = section.value("replay_window", replay_window).unwrap_or(Some(REPLAY_WINDOW_DEFAULT));
    let web = section.value("graphite_web", graphite_web::read).map(Box::new);
    (!endpoints.is_empty()).then_some(Database::Graphite(GraphiteUpstream {
        endpoints,
        spread,
        connections,
        confirm,
        replay_window,
        web,
    }))
}

fn replay_window(at: &Value<'_>) -> Checked<Option<Duration>> {
    match at.node() {
        Node::Flag(is_on) => Ok(is_on.then_some(REPLAY_WINDOW_DEFAULT)),
        _ => at.parse(measures::replay_window).map(Some),
    }
}

pub(crate) fn ring(at: &Value<'_>) -> Checked<Arc<Ring>> {
    let section = Section::open(at, RING_KEYS)?;
    let hash = section.read("hash", |at| at.choice(&HASHES)).map(|hash| hash.unwrap_or(RingHash::Carbon));
    let replicas = section.read("replicas", |at| at.count(REPLICAS_MAX));
    let is_diverse = section.read("diverse_replicas", Value::flag);
    let relay = relay(&section, hash);
    let hash_as = section.value("hash_as", hash_as).unwrap_or_default();
    let shards = section.need("ring", RING_FIX, |at| shards(at, hash?, relay?))?;
    let replicas = replicas?.unwrap_or(1);
    if hash? == RingHash::JumpFnv1a && is_diverse? == Some(true) {
        return Err(at.fault_at("diverse_replicas", "is not supported with jump_fnv1a_ch", "remove the key"));
    }
    let is_diverse = is_diverse?.unwrap_or(relay? == Relay::Carbon);
    let hosts: HashSet<_> = shards.iter().map(|shard| &shard.endpoint.host).collect();
    if replicas > shards.len() {
        return Err(at.fault_at("replicas", "exceeds the number of shards", "lower it, or add shards"));
    }
    if is_diverse && replicas > hosts.len() {
        let fix = "lower it, or allow replicas on one host with `diverse_replicas: false`";
        return Err(at.fault_at("replicas", "exceeds the number of hosts in the ring", fix));
    }
    Ok(Arc::new(Ring::new(shards, replicas, hash?, relay?, is_diverse).hashing_as(hash_as)))
}

fn hash_as(at: &Value<'_>) -> Checked<Vec<Rule>> {
    let rules = rules::read(at)?;
    if rules.iter().any(|rule| rule.action == Action::Drop) {
        return Err(at.fault("cannot drop metrics", "move the `drop` into `rules`"));
    }
    Ok(rules)
}

/// Only carbon-c-relay supports the jump hash, so it is the default `relay` for that hash.
fn relay(section: &Section<'_>, hash: Checked<RingHash>) -> Checked<Relay> {
    let relay = section.read("relay", |at| match (at.choice(&RELAYS)?, hash?) {
        (relay, RingHash::Carbon) | (relay @ Relay::Carbon, RingHash::Fnv1a) | (relay @ Relay::C, _) => {
            Ok(relay)
        }
        _ => Err(at.fault("does not support this `hash`", "use carbon-c-relay, or remove `hash`")),
    });
    Ok(relay?.unwrap_or(if hash? == RingHash::JumpFnv1a { Relay::C } else { Relay::Carbon }))
}

fn shards(at: &Value<'_>, hash: RingHash, relay: Relay) -> Checked<Vec<Shard>> {
    let items = at.items(RING_FIX)?;
    if items.len() > Ring::SHARDS_MAX {
        return Err(
            at.fault(format!("has more than {} shards", Ring::SHARDS_MAX), "split the cluster with `match`")
        );
    }
    let shards = every(items.iter().map(|item| item.parse(shard)))?;
    for (number, (shard, item)) in shards.iter().zip(&items).enumerate() {
        let earlier = || shards[..number].iter();
        if earlier().any(|other| other.endpoint == shard.endpoint) {
            return Err(item.fault(
                format!("{} is in the ring twice", shard.endpoint),
                "give each cache its own line port",
            ));
        }
        if let Some(other) = earlier().find(|other| other.key(hash, relay, 0) == shard.key(hash, relay, 0)) {
            let message = format!("hashes to the same ring position as {other}");
            let mut fix = "give it a unique instance, as in HOST:PORT:b".to_owned();
            if (hash, relay, &shard.instance) == (RingHash::Fnv1a, Relay::Carbon, &None) {
                fix += ", or add `relay: carbon-c-relay`";
            }
            return Err(item.fault(message, fix));
        }
    }
    Ok(shards)
}

/// Parses `HOST`, `HOST:PORT` or `HOST:PORT:INSTANCE`.
fn shard(text: &str) -> Parsed<Shard> {
    if let Some((address, instance)) = text.split_once('=') {
        let fix = format!("write {}:{}", plain(address), plain(instance));
        return refused("uses carbon-c-relay's instance syntax", fix);
    }
    let host_end = text.find("://").or(text.find(']')).map_or(0, |at| at + 1);
    let second_colon = text[host_end..].match_indices(':').nth(1).map(|(at, _)| host_end + at);
    let instance = second_colon.map(|at| &text[at + 1..]);
    let is_fit = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    // With carbon-c-relay, a shard that has moved uses its former HOST:PORT as its instance.
    let mut parts = instance.iter().flat_map(|instance| instance.splitn(2, ':'));
    if parts.any(|part| part.is_empty() || !part.bytes().all(is_fit)) {
        let fix =
            "use HOST:PORT:INSTANCE, with an IPv6 address in brackets, and letters or digits as the instance";
        return wrong(text, "is not a valid carbon-cache address", fix);
    }
    let endpoint = addresses::graphite(&text[..second_colon.unwrap_or(text.len())])?;
    Ok(Shard { endpoint, instance: instance.map(str::to_owned) })
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::check;

    fn text(forward: &str) -> String {
        format!("mesh: m\nagents:\n  a: {{ forward: {forward} }}\n")
    }

    #[test]
    fn each_shard_has_a_link() {
        let mesh =
            Topology::parse(&text("{ graphite: { ring: [a, b:2103:x, '[::1]:2203:y'] }, max_rate: 5/s }"))
                .unwrap();
        let links = &mesh.agents[0].forward;
        let names: Vec<&str> = links.iter().map(|link| &*link.name).collect();
        assert_eq!(names, ["graphite:a:2003", "graphite:b:2103:x", "graphite:[::1]:2203:y"]);
        assert!(links.iter().all(|link| link.pacing.max_rate == Some(5)));
    }

    #[test]
    fn a_consumer_with_a_ring_is_an_agent_that_collects() {
        let text = "mesh: m\nbrokers: { mq: { urls: [stomp://mq] } }
consumers: { c: { from: mq, graphite: { ring: [a, b], replicas: 2 }, spool: { max_size: 1GiB } } }";
        let mesh = Topology::parse(text).unwrap();
        let agent = mesh.agent("c").unwrap();
        assert_eq!((&*agent.collect[0].from, agent.forward.len()), ("mq", 2));
        assert_eq!((&*agent.unit(), agent.spool.max_size_bytes), ("packetboat-consumer@c", Some(1 << 30)));
    }

    #[test]
    fn an_invalid_ring_has_a_remedy() {
        for (ring, fault) in [
            (
                "ring: [a:1, a:2]",
                "ring[1]: hashes to the same ring position as a:1; give it a unique instance, as in HOST:PORT:b",
            ),
            ("ring: [a:1:x, a:1:y]", "ring[1]: a:1 is in the ring twice; give each cache its own line port"),
            (
                "ring: [a:1, b:1], hash: fnv1a_ch",
                "ring[1]: hashes to the same ring position as a:1; give it a unique instance, as in HOST:PORT:b, or \
                 add `relay: carbon-c-relay`",
            ),
            (
                "ring: [a], hash: jump_fnv1a_ch, relay: carbon-relay",
                "relay: does not support this `hash`; use carbon-c-relay, or remove `hash`",
            ),
            ("ring: [a:1=x]", "ring[0]: uses carbon-c-relay's instance syntax; write a:1:x"),
            ("ring: [a], replicas: 2", "replicas: exceeds the number of shards; lower it, or add shards"),
            (
                "ring: [a:1:x, a:2:y], replicas: 2",
                "replicas: exceeds the number of hosts in the ring; lower it, or allow replicas on one host with \
                 `diverse_replicas: false`",
            ),
        ] {
            check(
                &text(&format!("{{ graphite: {{ {ring} }} }}")),
                &format!("line 3: agents.a.forward.graphite.{fault}"),
            );
        }
        check(
            &text("{ graphite: 'a:2003' }"),
            "line 3: agents.a.forward.graphite: must be a map with a `ring`; use `to: graphite://HOST:PORT` for a \
             single server, or `graphite: { ring: [a:2003, b:2003] }` for a cluster",
        );
    }
}
