//! Parses the Graphite settings of a link or a consumer: the connection pool, and the `ring` of a cluster.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType};
use super::value::{
    ConfigCheckResult, ConfigParseResult, ConfigValue, collect_all_results, invalid_text_error, parse_error,
};
use super::{addresses, graphite_web, quantities, rules};
use crate::model::{
    CarbonRingShard, DEFAULT_REPLAY_WINDOW, DatabaseUpstream, Endpoint, GraphiteConfirmMode,
    GraphiteUpstream, HashRing, LoadBalancing, RelayFlavor, RingHashFunction, Rule, RuleAction,
};
use crate::names::escape_for_message;
use crate::yaml::YamlNode;

/// A larger pool does not make carbon faster.
const MAX_CONNECTIONS: usize = 64;

pub(crate) const SPREAD: ConfigKeySpec = ConfigKeySpec::new(
    "spread",
    ConfigValueType::Choice(&SPREAD_MODES),
    "How to choose among Graphite servers: the first healthy one (default), or by hashing the metric name.",
);

pub(crate) const CONNECTIONS: ConfigKeySpec = ConfigKeySpec::new(
    "connections",
    ConfigValueType::Count(MAX_CONNECTIONS),
    "Maximum number of connections per Graphite server that can be waiting for an acknowledgement.",
);

pub(crate) const CONFIRM: ConfigKeySpec = ConfigKeySpec::new(
    "confirm",
    ConfigValueType::Choice(&CONFIRM_MODES),
    "When delivery counts as confirmed: Graphite responds to a half-close, or its kernel acknowledges every byte.",
);

pub(crate) const REPLAY_WINDOW: ConfigKeySpec = ConfigKeySpec::new(
    "replay_window",
    ConfigValueType::AnyOf(&[ConfigValueType::Text, ConfigValueType::Switch]),
    "How far back to replay deliveries when contact with a Graphite server breaks, or `off`. Default: 10m, and `off` for the ports of carbon-aggregator.",
);

/// The ports of carbon-aggregator in the default carbon.conf.
const AGGREGATOR_PORTS: [u16; 2] = [2023, 2024];

const SPREAD_MODES: [(&str, LoadBalancing); 2] =
    [("failover", LoadBalancing::Failover), ("by_name", LoadBalancing::ByName)];
const CONFIRM_MODES: [(&str, GraphiteConfirmMode); 2] =
    [("half-close", GraphiteConfirmMode::HalfClose), ("kernel", GraphiteConfirmMode::Kernel)];

const MAX_REPLICAS: usize = 8;
pub(crate) const RING_KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::required(
        "ring",
        ConfigValueType::List(&ConfigValueType::Text),
        "The carbon-caches as HOST:PORT or HOST:PORT:INSTANCE, in the order of the relay's DESTINATIONS, each with its line port.",
    ),
    ConfigKeySpec::new(
        "replicas",
        ConfigValueType::Count(MAX_REPLICAS),
        "The number of shards that store each metric. Default: 1.",
    ),
    ConfigKeySpec::new(
        "hash",
        ConfigValueType::Choice(&HASHES),
        "The hash function that selects the shards. Default: carbon_ch.",
    ),
    ConfigKeySpec::new(
        "relay",
        ConfigValueType::Choice(&RELAYS),
        "The relay that previously fed the cluster. Each relay hashes slightly differently. Default: carbon-relay.",
    ),
    ConfigKeySpec::new(
        "diverse_replicas",
        ConfigValueType::Flag,
        "Whether to place replicas on different hosts. Default: true for carbon-relay, false for other relays.",
    ),
    ConfigKeySpec::new(
        "hash_as",
        rules::RULES.shape,
        "Rules that rewrite a name for hashing only, like `route using` in carbon-c-relay.",
    ),
];

const HASHES: [(&str, RingHashFunction); 3] = [
    ("carbon_ch", RingHashFunction::Carbon),
    ("fnv1a_ch", RingHashFunction::Fnv1a),
    ("jump_fnv1a_ch", RingHashFunction::JumpFnv1a),
];

const RELAYS: [(&str, RelayFlavor); 5] = [
    ("carbon-relay", RelayFlavor::Carbon),
    ("carbon-c-relay", RelayFlavor::CarbonCRelay),
    ("carbon-relay-ng", RelayFlavor::Ng),
    ("carbon-relay-ng-v2", RelayFlavor::NgV2),
    ("carbon-relay-0.9", RelayFlavor::OldCarbon),
];

const RING_FIX: &str = "list the carbon-caches, such as [a:2003:1, b:2003:1]";

/// Parses the connection pool settings for `endpoints`. Returns `None` if there are no endpoints, but still validates
/// the settings.
pub(crate) fn read_graphite_database(
    section: &ConfigSection<'_>,
    endpoints: Vec<Endpoint>,
    default_connections: usize,
) -> Option<DatabaseUpstream> {
    let spread = section
        .read_if_valid("spread", |value| value.read_choice(&SPREAD_MODES))
        .unwrap_or(LoadBalancing::Failover);
    let connections = section
        .read_if_valid("connections", |value| value.read_positive_integer(MAX_CONNECTIONS))
        .unwrap_or(default_connections);
    let confirm = section
        .read_if_valid("confirm", |value| value.read_choice(&CONFIRM_MODES))
        .unwrap_or(GraphiteConfirmMode::HalfClose);
    let replay_window = section
        .read_if_valid("replay_window", read_replay_window)
        .unwrap_or_else(|| default_replay_window(&endpoints));
    let web = section
        .read_if_valid("graphite_web", graphite_web::read_graphite_web)
        .map(Box::new);

    if endpoints.is_empty() {
        return None;
    }
    Some(DatabaseUpstream::Graphite(GraphiteUpstream {
        endpoints,
        spread,
        connections,
        confirm,
        replay_window,
        web,
    }))
}

/// An aggregator would add the replayed values to its sums.
fn default_replay_window(endpoints: &[Endpoint]) -> Option<Duration> {
    if endpoints
        .iter()
        .any(|endpoint| AGGREGATOR_PORTS.contains(&endpoint.port))
    {
        return None;
    }
    Some(DEFAULT_REPLAY_WINDOW)
}

fn read_replay_window(value: &ConfigValue<'_>) -> ConfigCheckResult<Option<Duration>> {
    match value.node() {
        YamlNode::Bool(true) => Ok(Some(DEFAULT_REPLAY_WINDOW)),
        YamlNode::Bool(false) => Ok(None),
        _ => value.parse(quantities::parse_replay_window).map(Some),
    }
}

pub(crate) fn read_ring(value: &ConfigValue<'_>) -> ConfigCheckResult<Arc<HashRing>> {
    let section = ConfigSection::parse(value, RING_KEYS)?;
    let hash = section
        .read("hash", |value| value.read_choice(&HASHES))
        .map(|hash| hash.unwrap_or(RingHashFunction::Carbon));
    let replicas = section.read("replicas", |value| value.read_positive_integer(MAX_REPLICAS));
    let is_diverse = section.read("diverse_replicas", ConfigValue::read_bool);
    let relay = read_relay_flavor(&section, hash);
    let hash_as = section.read_if_valid("hash_as", read_hash_rules).unwrap_or_default();
    let shards = section.read_required("ring", RING_FIX, |value| read_shards(value, hash?, relay?))?;

    let replicas = replicas?.unwrap_or(1);
    let hash = hash?;
    let relay = relay?;
    let is_diverse = is_diverse?;

    if hash == RingHashFunction::JumpFnv1a && is_diverse == Some(true) {
        return Err(value.report_key_error(
            "diverse_replicas",
            "is not supported with jump_fnv1a_ch",
            "remove the key",
        ));
    }
    if replicas > shards.len() {
        return Err(value.report_key_error(
            "replicas",
            "exceeds the number of shards",
            "lower it, or add shards",
        ));
    }

    let is_diverse = is_diverse.unwrap_or(relay == RelayFlavor::Carbon);
    let hosts: HashSet<_> = shards.iter().map(|shard| &shard.endpoint.host).collect();
    if is_diverse && replicas > hosts.len() {
        let fix = "lower it, or allow replicas on one host with `diverse_replicas: false`";
        return Err(value.report_key_error("replicas", "exceeds the number of hosts in the ring", fix));
    }

    let ring = HashRing::new(shards, replicas, hash, relay, is_diverse).with_hash_rules(hash_as);
    Ok(Arc::new(ring))
}

fn read_hash_rules(value: &ConfigValue<'_>) -> ConfigCheckResult<Vec<Rule>> {
    let rules = rules::read_rules(value)?;
    if rules.iter().any(|rule| rule.action == RuleAction::Drop) {
        return Err(value.report_error("cannot drop metrics", "move the `drop` into `rules`"));
    }
    Ok(rules)
}

/// Only carbon-c-relay supports the jump hash, so it is the default `relay` for that hash.
fn read_relay_flavor(
    section: &ConfigSection<'_>,
    hash: ConfigCheckResult<RingHashFunction>,
) -> ConfigCheckResult<RelayFlavor> {
    let Some(value) = section.get("relay") else {
        return match hash? {
            RingHashFunction::JumpFnv1a => Ok(RelayFlavor::CarbonCRelay),
            RingHashFunction::Carbon | RingHashFunction::Fnv1a => Ok(RelayFlavor::Carbon),
        };
    };

    let relay = value.read_choice(&RELAYS)?;
    let supports_hash = match hash? {
        RingHashFunction::Carbon => true,
        RingHashFunction::Fnv1a => matches!(relay, RelayFlavor::Carbon | RelayFlavor::CarbonCRelay),
        RingHashFunction::JumpFnv1a => relay == RelayFlavor::CarbonCRelay,
    };
    if !supports_hash {
        return Err(
            value.report_error("does not support this `hash`", "use carbon-c-relay, or remove `hash`")
        );
    }

    Ok(relay)
}

fn read_shards(
    value: &ConfigValue<'_>,
    hash: RingHashFunction,
    relay: RelayFlavor,
) -> ConfigCheckResult<Vec<CarbonRingShard>> {
    let items = value.read_non_empty_list(RING_FIX)?;
    if items.len() > HashRing::MAX_SHARDS {
        let message = format!("has more than {} shards", HashRing::MAX_SHARDS);
        return Err(value.report_error(message, "split the cluster with `match`"));
    }

    let shards = collect_all_results(items.iter().map(|item| item.parse(parse_shard)))?;
    for (index, (shard, item)) in shards.iter().zip(&items).enumerate() {
        let earlier_shards = &shards[..index];
        if earlier_shards.iter().any(|other| other.endpoint == shard.endpoint) {
            let message = format!("{} is in the ring twice", shard.endpoint);
            return Err(item.report_error(message, "give each cache its own line port"));
        }

        let ring_key = shard.point_hash_key(hash, relay, 0);
        if let Some(other) = earlier_shards
            .iter()
            .find(|other| other.point_hash_key(hash, relay, 0) == ring_key)
        {
            let message = format!("hashes to the same ring position as {other}");
            let mut fix = "give it a unique instance, as in HOST:PORT:b".to_owned();
            if hash == RingHashFunction::Fnv1a && relay == RelayFlavor::Carbon && shard.instance.is_none() {
                fix += ", or add `relay: carbon-c-relay`";
            }
            return Err(item.report_error(message, fix));
        }
    }

    Ok(shards)
}

/// Parses `HOST`, `HOST:PORT` or `HOST:PORT:INSTANCE`.
fn parse_shard(text: &str) -> ConfigParseResult<CarbonRingShard> {
    if let Some((address, instance)) = text.split_once('=') {
        let fix = format!("write {}:{}", escape_for_message(address), escape_for_message(instance));
        return parse_error("uses carbon-c-relay's instance syntax", fix);
    }

    let (address, instance) = split_instance(text);
    if let Some(instance) = instance
        && !is_valid_instance(instance)
    {
        let fix =
            "use HOST:PORT:INSTANCE, with an IPv6 address in brackets, and letters or digits as the instance";
        return invalid_text_error(text, "is not a valid carbon-cache address", fix);
    }

    let endpoint = addresses::parse_graphite_address(address)?;
    Ok(CarbonRingShard { endpoint, instance: instance.map(str::to_owned) })
}

/// Splits `HOST:PORT:INSTANCE` into the address and the optional instance.
fn split_instance(text: &str) -> (&str, Option<&str>) {
    // Skip the colons of a scheme or an IPv6 address.
    let search_start = match text.find(']').or(text.find("://")) {
        Some(index) => index + 1,
        None => 0,
    };

    let Some((offset, _)) = text[search_start..].match_indices(':').nth(1) else {
        return (text, None);
    };
    let second_colon = search_start + offset;
    (&text[..second_colon], Some(&text[second_colon + 1..]))
}

fn is_valid_instance(instance: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);

    // With carbon-c-relay, a shard that has moved uses its former HOST:PORT as its instance.
    instance
        .splitn(2, ':')
        .all(|part| !part.is_empty() && part.bytes().all(is_allowed))
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::assert_errors;

    fn forward_yaml(forward: &str) -> String {
        format!("mesh: m\nagents:\n  a: {{ forward: {forward} }}\n")
    }

    #[test]
    fn each_shard_has_a_link() {
        let mesh = Topology::parse(&forward_yaml(
            "{ graphite: { ring: [a, b:2103:x, '[::1]:2203:y'] }, max_rate: 5/s }",
        ))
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
        assert_eq!(
            (&*agent.systemd_unit(), agent.spool.max_size_bytes),
            ("packetboat-consumer@c", Some(1 << 30))
        );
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
            assert_errors(
                &forward_yaml(&format!("{{ graphite: {{ {ring} }} }}")),
                &format!("line 3: agents.a.forward.graphite.{error}"),
            );
        }

        assert_errors(
            &forward_yaml("{ graphite: 'a:2003' }"),
            "line 3: agents.a.forward.graphite: must be a map with a `ring`; use `to: graphite://HOST:PORT` for a \
             single server, or `graphite: { ring: [a:2003, b:2003] }` for a cluster",
        );
    }

    #[test]
    fn a_shard_can_have_a_scheme_and_an_ipv6_address() {
        let forward = "{ graphite: { ring: ['graphite://[::1]:2003', 'graphite://[::1]:2103:b'] } }";
        let mesh = Topology::parse(&forward_yaml(forward)).unwrap();

        let names: Vec<&str> = mesh.agents[0].forward.iter().map(|link| &*link.name).collect();
        assert_eq!(names, ["graphite:[::1]:2003", "graphite:[::1]:2103:b"]);
    }
}
