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

/// Parses the connection pool settings for `endpoints`. Returns `None` if there are no endpoints, but still validates
/// the settings.
pub(crate) fn pool(
    section: &Section<'_>,
    endpoints: Vec<Endpoint>,
    spread: Spread,
    default_connections: usize,
) -> Option<Database> {
    let connections =
        section.value("connections", |value| value.count(CONNECTIONS_MAX)).unwrap_or(default_connections);
    let confirm =
        section.value("confirm", |value| value.choice(&RECEIPTS)).unwrap_or(GraphiteConfirm::HalfClose);
    let replay_window = section.value("replay_window", replay_window).unwrap_or(Some(REPLAY_WINDOW_DEFAULT));
    let web = section.value("graphite_web", graphite_web::read).map(Box::new);

    if endpoints.is_empty() {
        return None;
    }
    Some(Database::Graphite(GraphiteUpstream { endpoints, spread, connections, confirm, replay_window, web }))
}

fn replay_window(value: &Value<'_>) -> Checked<Option<Duration>> {
    match value.node() {
        Node::Flag(true) => Ok(Some(REPLAY_WINDOW_DEFAULT)),
        Node::Flag(false) => Ok(None),
        _ => value.parse(measures::replay_window).map(Some),
    }
}

pub(crate) fn ring(value: &Value<'_>) -> Checked<Arc<Ring>> {
    let section = Section::open(value, RING_KEYS)?;
    let hash =
        section.read("hash", |value| value.choice(&HASHES)).map(|hash| hash.unwrap_or(RingHash::Carbon));
    let replicas = section.read("replicas", |value| value.count(REPLICAS_MAX));
    let is_diverse = section.read("diverse_replicas", Value::flag);
    let relay = relay(&section, hash);
    let hash_as = section.value("hash_as", hash_as).unwrap_or_default();
    let shards = section.need("ring", RING_FIX, |value| shards(value, hash?, relay?))?;

    let replicas = replicas?.unwrap_or(1);
    let hash = hash?;
    let relay = relay?;
    let is_diverse = is_diverse?;

    if hash == RingHash::JumpFnv1a && is_diverse == Some(true) {
        return Err(value.fault_at(
            "diverse_replicas",
            "is not supported with jump_fnv1a_ch",
            "remove the key",
        ));
    }
    if replicas > shards.len() {
        return Err(value.fault_at("replicas", "exceeds the number of shards", "lower it, or add shards"));
    }

    let is_diverse = is_diverse.unwrap_or(relay == Relay::Carbon);
    let hosts: HashSet<_> = shards.iter().map(|shard| &shard.endpoint.host).collect();
    if is_diverse && replicas > hosts.len() {
        let fix = "lower it, or allow replicas on one host with `diverse_replicas: false`";
        return Err(value.fault_at("replicas", "exceeds the number of hosts in the ring", fix));
    }

    let ring = Ring::new(shards, replicas, hash, relay, is_diverse).hashing_as(hash_as);
    Ok(Arc::new(ring))
}

fn hash_as(value: &Value<'_>) -> Checked<Vec<Rule>> {
    let rules = rules::read(value)?;
    if rules.iter().any(|rule| rule.action == Action::Drop) {
        return Err(value.fault("cannot drop metrics", "move the `drop` into `rules`"));
    }
    Ok(rules)
}

/// Only carbon-c-relay supports the jump hash, so it is the default `relay` for that hash.
fn relay(section: &Section<'_>, hash: Checked<RingHash>) -> Checked<Relay> {
    let Some(value) = section.get("relay") else {
        return match hash? {
            RingHash::JumpFnv1a => Ok(Relay::C),
            RingHash::Carbon | RingHash::Fnv1a => Ok(Relay::Carbon),
        };
    };

    let relay = value.choice(&RELAYS)?;
    let supports_hash = match hash? {
        RingHash::Carbon => true,
        RingHash::Fnv1a => matches!(relay, Relay::Carbon | Relay::C),
        RingHash::JumpFnv1a => relay == Relay::C,
    };
    if !supports_hash {
        return Err(value.fault("does not support this `hash`", "use carbon-c-relay, or remove `hash`"));
    }

    Ok(relay)
}

fn shards(value: &Value<'_>, hash: RingHash, relay: Relay) -> Checked<Vec<Shard>> {
    let items = value.items(RING_FIX)?;
    if items.len() > Ring::SHARDS_MAX {
        let message = format!("has more than {} shards", Ring::SHARDS_MAX);
        return Err(value.fault(message, "split the cluster with `match`"));
    }

    let shards = every(items.iter().map(|item| item.parse(shard)))?;
    for (index, (shard, item)) in shards.iter().zip(&items).enumerate() {
        let earlier_shards = &shards[..index];
        if earlier_shards.iter().any(|other| other.endpoint == shard.endpoint) {
            let message = format!("{} is in the ring twice", shard.endpoint);
            return Err(item.fault(message, "give each cache its own line port"));
        }

        let ring_key = shard.key(hash, relay, 0);
        if let Some(other) = earlier_shards.iter().find(|other| other.key(hash, relay, 0) == ring_key) {
            let message = format!("hashes to the same ring position as {other}");
            let mut fix = "give it a unique instance, as in HOST:PORT:b".to_owned();
            if hash == RingHash::Fnv1a && relay == Relay::Carbon && shard.instance.is_none() {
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

    let (address, instance) = split_instance(text);
    if let Some(instance) = instance
        && !is_valid_instance(instance)
    {
        let fix =
            "use HOST:PORT:INSTANCE, with an IPv6 address in brackets, and letters or digits as the instance";
        return wrong(text, "is not a valid carbon-cache address", fix);
    }

    let endpoint = addresses::graphite(address)?;
    Ok(Shard { endpoint, instance: instance.map(str::to_owned) })
}

/// Splits `HOST:PORT:INSTANCE` into the address and the optional instance.
fn split_instance(text: &str) -> (&str, Option<&str>) {
    // Skip the colons of a scheme or an IPv6 address.
    let search_start = match text.find("://").or(text.find(']')) {
        Some(index) => index + 1,
        None => 0,
    };

    let Some((offset, _)) = text[search_start..].match_indices(':').nth(1) else { return (text, None) };
    let second_colon = search_start + offset;
    (&text[..second_colon], Some(&text[second_colon + 1..]))
}

fn is_valid_instance(instance: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);

    // With carbon-c-relay, a shard that has moved uses its former HOST:PORT as its instance.
    instance.splitn(2, ':').all(|part| !part.is_empty() && part.bytes().all(is_allowed))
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
        for (ring, error) in [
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
                &format!("line 3: agents.a.forward.graphite.{error}"),
            );
        }

        check(
            &text("{ graphite: 'a:2003' }"),
            "line 3: agents.a.forward.graphite: must be a map with a `ring`; use `to: graphite://HOST:PORT` for a \
             single server, or `graphite: { ring: [a:2003, b:2003] }` for a cluster",
        );
    }
}
