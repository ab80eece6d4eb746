//! Parses an agent's `collect` section: the nodes it pulls metrics from.

use std::collections::HashMap;

use super::connections::{ConnectionSettingsDraft, LOGIN, PASSCODE_FILE, PREFER_FIRST, TLS};
use super::links::{ForwardLinkDraft, LocatedNodeName, read_source_node};
use super::pacing::{self, FRESH_FIRST, MAX_RATE};
use super::proxies::PROXY;
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType};
use super::value::{ConfigCheckResult, ConfigValue};
use super::{queues, tls};
use crate::model::{LinkPacing, QueueSettings};

pub(super) const SHARED_STORAGE: ConfigKeySpec = ConfigKeySpec::new(
    "shared_storage",
    ConfigValueType::Flag,
    "Declares that this reader's databases share their storage with those of the queue's other readers, although their \
     addresses differ, as behind relays. Each of these readers needs the key.",
);

const KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::required("from", ConfigValueType::Text, "The agent or broker to fetch metrics from."),
    ConfigKeySpec::new(
        "name",
        ConfigValueType::Text,
        "The name used in metrics and logs. Default: the source node's name.",
    ),
    ConfigKeySpec::new(
        "queue",
        ConfigValueType::Text,
        "The queue to fetch. Default: the mesh's default queue.",
    ),
    LOGIN,
    PASSCODE_FILE,
    TLS,
    PROXY,
    PREFER_FIRST,
    FRESH_FIRST,
    MAX_RATE,
    SHARED_STORAGE,
];

/// A node, a map, or a list of them.
pub(crate) const SHAPE: ConfigValueType = ConfigValueType::AnyOf(&[
    ConfigValueType::Text,
    ConfigValueType::Map(KEYS),
    ConfigValueType::List(&ConfigValueType::AnyOf(&[ConfigValueType::Text, ConfigValueType::Map(KEYS)])),
]);

const FROM_FIX: &str = "specify an agent, a broker, or a list of them";

/// An entry of `collect` whose node is not resolved yet.
pub(crate) struct CollectLinkDraft<'c> {
    pub(crate) from: LocatedNodeName<'c>,
    pub(crate) name: ConfigCheckResult<String>,
    pub(crate) queue: ConfigCheckResult<Option<String>>,
    pub(crate) connection: ConnectionSettingsDraft<'c>,
    pub(crate) pacing: LinkPacing,
}

impl<'c> CollectLinkDraft<'c> {
    pub(crate) fn read(value: &ConfigValue<'c>, queues: &[QueueSettings]) -> ConfigCheckResult<Self> {
        let section = ConfigSection::parse_with_shorthand(value, KEYS)?;
        let from = section.read_required("from", FROM_FIX, read_source_node)?;
        let queue = section.read("queue", |value| queues::read_declared_queue_name(value, queues));
        let name = match section.get("name") {
            Some(value) => value.read_name(),
            None => Ok(from.name.to_owned()),
        };

        let connection = ConnectionSettingsDraft::read(&section, tls::read_client_tls);
        let pacing = pacing::read_pacing(&section, None);
        _ = section.read("shared_storage", ConfigValue::read_bool);
        Ok(CollectLinkDraft { from, name, queue, connection, pacing })
    }

    /// The queue to fetch. Without a `queue`, this is the default queue.
    pub(crate) fn queue<'q>(&'q self, queues: &'q [QueueSettings]) -> Option<&'q str> {
        match &self.queue {
            Ok(Some(name)) => Some(name),
            Ok(None) => queues.first().map(|queue| queue.name.as_str()),
            Err(_) => None,
        }
    }
}

/// Reports an entry whose name is already used by a link or another entry.
pub(crate) fn check_collect_names(links: &[ForwardLinkDraft<'_>], collects: &[CollectLinkDraft<'_>]) {
    // If links share a name, the first one wins.
    let mut first_uses = HashMap::new();
    for link in links {
        first_uses
            .entry(&link.model.name)
            .or_insert(&link.connection.section.value);
    }

    for collect in collects {
        let Ok(name) = &collect.name else { continue };
        let value = &collect.connection.section.value;

        if let Some(first_use) = first_uses.get(name) {
            let message = format!("`{name}` is already used by {}", first_use.location());
            value.report_error(message, "give one of them a different `name`");
        } else {
            first_uses.insert(name, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::{assert_agent_errors, parse_agent};

    #[test]
    fn collect_is_a_name_or_a_list() {
        let collect = parse_agent("collect: eu").collect;
        assert_eq!(
            (&*collect[0].name, &*collect[0].from, &*collect[0].queue),
            ("eu", "eu", "/queue/graphite")
        );
        assert_eq!(collect, parse_agent("collect: [eu]").collect);

        let with_name =
            parse_agent("collect: [{ from: eu, name: x, login: l, passcode_file: /p, prefer_first: true }]")
                .collect;
        assert_eq!((&*with_name[0].name, with_name[0].upstream.login.as_deref()), ("x", Some("l")));
        assert!(with_name[0].upstream.prefer_first);

        assert_eq!(parse_agent("collect: []").collect.len(), 0);
    }

    #[test]
    fn a_collect_inherits_the_settings_of_its_broker() {
        let text = |collect| {
            format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://a, stomp://b], login: l, prefer_first: true, headers: {{ \
                 subscribe: {{ x-queue-type: quorum }} }} }} }}\nagents: {{ a: {{ collect: {collect} }} }}"
            )
        };
        let upstream = |collect| {
            Topology::parse(&text(collect))
                .unwrap()
                .agents
                .remove(0)
                .collect
                .remove(0)
                .upstream
        };

        let eu = upstream("eu");
        assert_eq!((eu.endpoints.len(), eu.prefer_first, eu.subscribe_headers.len()), (2, true, 1));
        assert!(!upstream("{ from: eu, prefer_first: false }").prefer_first);
    }

    /// Error messages must not quote an address that may contain a secret.
    #[test]
    fn a_collect_names_a_node_and_not_its_url() {
        let message = "credentials in a URL would leak into logs and process lists; use `login` and `passcode_file` \
                    instead";
        assert_agent_errors(
            "collect: ['stomp://me:geheim@mq']",
            &format!("line 4: agents.a.collect[0]: {message}"),
        );

        let message = "a STOMP broker must be referenced by name; declare it with its `urls` under `brokers`, and use \
                    its name here";
        assert_agent_errors(
            "collect: { from: stomp+tls://mq }",
            &format!("line 4: agents.a.collect.from: {message}"),
        );
        assert_agent_errors(
            "collect: { from: graphite://g }",
            "line 4: agents.a.collect.from: cannot fetch metrics over graphite://; specify a broker or an agent",
        );
    }

    #[test]
    fn invalid_collects_are_errors() {
        assert_agent_errors(
            "collect: [eu-hb]",
            "line 4: agents.a.collect[0]: unknown broker or agent `eu-hb`; did you mean `eu`?",
        );
        assert_agent_errors(
            "collect: a",
            "line 4: agents.a.collect: `a` would collect from itself; specify another node",
        );
        assert_agent_errors(
            "collect: [{ name: x }]",
            "line 4: agents.a.collect[0].from: is missing; specify an agent, a broker, or a list of them",
        );
        assert_agent_errors(
            "collect: eu, forward: { to: eu }",
            "line 4: agents.a.collect: creates a routing loop: a -> eu -> a; change the `forward` or `collect` of one \
             of these agents\n\
             line 4: agents.a.collect: `eu` is already used by agents.a.forward on line 4; give one of them a \
             different `name`",
        );
        assert_agent_errors(
            "collect: { from: eu, queue: /queue/x }",
            "line 4: agents.a.collect.queue: `/queue/x` is not a declared queue; use one of `/queue/graphite`, or add \
             it to `queues`",
        );
        assert_agent_errors(
            "collect: [eu, { from: eu }]",
            "line 4: agents.a.collect[1]: `eu` is already used by agents.a.collect[0] on line 4; give one of them a \
             different `name`",
        );
        assert_agent_errors(
            "collect: 7",
            "line 4: agents.a.collect: is the number 7, but must be a string; put it in quotes",
        );
    }
}
