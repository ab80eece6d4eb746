//! Parses the users of an agent's STOMP listeners, and their permissions.

use super::queues;
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType, TEXT_OR_LIST};
use super::value::{ConfigCheckResult, ConfigValue, collect_all_results};
use crate::groups::find_duplicates;
use crate::mistyped::check_prefix;
use crate::model::{MAX_PASSCODE_COSTS, PasscodeHashSetting, QueueSettings, User};
use crate::yaml::YamlNode;

pub(crate) const KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::new("passcode_hash", ConfigValueType::Text, "The hash that `packetboat passcode` prints."),
    ConfigKeySpec::new("passcode_hash_file", ConfigValueType::Text, "A file whose first line is the hash."),
    ConfigKeySpec::new(
        "certificate",
        ConfigValueType::Text,
        "A name in the client's certificate, instead of a passcode.",
    ),
    ConfigKeySpec::new("send", TEXT_OR_LIST, "The queues that the user may send to. Default: none."),
    ConfigKeySpec::new("prefixes", TEXT_OR_LIST, "The allowed metric name prefixes. Default: any."),
    ConfigKeySpec::new(
        "subscribe",
        TEXT_OR_LIST,
        "The queues that the user may subscribe to. Default: none.",
    ),
    ConfigKeySpec::new(
        "role",
        ConfigValueType::Choice(&ROLES),
        "`node`: an agent or consumer in this file logs in as this user.",
    ),
    ConfigKeySpec::new("node", ConfigValueType::Text, "The node name, if it differs from the login."),
];

const ROLES: [(&str, ()); 1] = [("node", ())];
const USERS_FIX: &str = "use a map from logins to permissions, or remove the key";

/// A shorter hash could match by chance.
const MIN_HASH_BYTES: usize = 16;
const HASH_FIX: &str = "create one with `packetboat passcode`";

/// argon2 requires this much memory per lane.
const MIN_MEMORY_KIB_PER_LANE: u32 = 8;

/// A user whose node is not checked yet.
pub(crate) struct UserDraft<'c> {
    pub(crate) certificate: Option<ConfigValue<'c>>,
    /// The node that logs in as this user, and the YAML value that declares it.
    pub(crate) node: Option<(String, ConfigValue<'c>)>,
    pub(crate) user: ConfigCheckResult<User>,
}

/// The users of an agent.
pub(crate) fn read_users<'c>(
    value: &ConfigValue<'c>,
    queues: &[QueueSettings],
) -> ConfigCheckResult<Vec<UserDraft<'c>>> {
    let entries = value.read_map(USERS_FIX)?;
    if entries.is_empty() {
        // In the model, an empty user list gives every client full access.
        return Err(value.report_error("defines no users", USERS_FIX));
    }

    let users = collect_all_results(entries.iter().map(|(login, value)| read_user(login, value, queues)))?;

    let certificates = users.iter().filter_map(|user| {
        let certificate = user.certificate.as_ref()?;
        let name = certificate.read_str().ok()?;
        Some((name, certificate))
    });
    for (duplicate, first) in find_duplicates(certificates) {
        duplicate.report_duplicate(first);
    }

    Ok(users)
}

fn read_user<'c>(
    login: &'c str,
    value: &ConfigValue<'c>,
    queues: &[QueueSettings],
) -> ConfigCheckResult<UserDraft<'c>> {
    if login.trim().is_empty() || login.contains(char::is_control) {
        return Err(value.report_invalid_text(
            login,
            "is not a valid login",
            "use a single line of plain text",
        ));
    }

    let section = ConfigSection::parse(value, KEYS)?;
    let passcode = read_passcode_hash(&section);
    let certificate = section.read("certificate", ConfigValue::read_string);
    let send = section.read("send", |value| read_permitted_queues(value, queues));
    let prefixes = section.read("prefixes", read_metric_prefixes);
    let subscribe = section.read("subscribe", |value| read_permitted_queues(value, queues));
    let node = read_node_role(&section, login);

    if matches!((&passcode, &certificate), (Ok(None), Ok(None))) {
        let fix = "add a `passcode_hash` (see `packetboat passcode`) or a `certificate`";
        return Err(value.report_error("has no credentials", fix));
    }
    if let Some(value) = section.get("prefixes")
        && send == Ok(None)
    {
        return Err(
            value.report_error("has no effect without `send`", "add the queues that it may `send` to")
        );
    }

    // An invalid user still gets a draft, so that its node and certificate are checked.
    let node = node?;
    let build_user = || {
        Ok(User {
            login: login.to_owned(),
            passcode: passcode?,
            certificate: certificate?,
            send: send?.unwrap_or_default(),
            prefixes: prefixes?.unwrap_or_default(),
            subscribe: subscribe?.unwrap_or_default(),
            node: node.as_ref().map(|(name, _)| name.clone()),
        })
    };
    let user = build_user();

    Ok(UserDraft { certificate: section.get("certificate").cloned(), node, user })
}

fn read_permitted_queues(
    value: &ConfigValue<'_>,
    queues: &[QueueSettings],
) -> ConfigCheckResult<Vec<String>> {
    value.read_each("use a queue, or a list of them", |item| queues::read_declared_queue_name(item, queues))
}

fn read_passcode_hash(section: &ConfigSection<'_>) -> ConfigCheckResult<Option<PasscodeHashSetting>> {
    let text = section.read("passcode_hash", read_inline_hash);
    let file = section.read("passcode_hash_file", ConfigValue::read_absolute_path);

    match (text?, file?) {
        (Some(_), Some(_)) => Err(section.report_key_error(
            "passcode_hash_file",
            "cannot be combined with `passcode_hash`",
            "remove one of them",
        )),
        (Some(text), None) => Ok(Some(PasscodeHashSetting::Text(text))),
        (None, file) => Ok(file.map(PasscodeHashSetting::File)),
    }
}

/// Parses a hash. Errors never quote the value, because it may be a plaintext passcode.
fn read_inline_hash(value: &ConfigValue<'_>) -> ConfigCheckResult<String> {
    let text = match value.node() {
        YamlNode::Text(text) if text.starts_with("$argon2id$") => text,
        _ => {
            return Err(value.report_error("must be an argon2id hash, not a plaintext passcode", HASH_FIX));
        }
    };
    let Some(costs) = parse_argon2_costs(text) else {
        return Err(value.report_error("is a truncated or malformed argon2 hash", HASH_FIX));
    };

    for ((parameter, cost), max_cost) in ["m", "t", "p"].into_iter().zip(costs).zip(MAX_PASSCODE_COSTS) {
        if cost > max_cost {
            return Err(value
                .report_error(format!("uses {parameter}={cost}, but the maximum is {max_cost}"), HASH_FIX));
        }
    }

    Ok(text.clone())
}

/// The cost parameters of a hash: memory in KiB, passes and lanes. `None` unless the input is a complete hash in the
/// PHC string format, `$argon2id$v=19$m=..,t=..,p=..$SALT$HASH`.
fn parse_argon2_costs(text: &str) -> Option<[u32; 3]> {
    let hash = phc::PasswordHash::new(text).ok()?;
    if !matches!(hash.version, Some(16 | 19))
        || hash.hash?.len() < MIN_HASH_BYTES
        || hash.params.iter().count() != 3
    {
        return None;
    }

    let memory = hash.params.get_decimal("m")?;
    let passes = hash.params.get_decimal("t")?;
    let lanes = hash.params.get_decimal("p")?;

    let min_memory = lanes.saturating_mul(MIN_MEMORY_KIB_PER_LANE);
    if passes == 0 || lanes == 0 || memory < min_memory {
        return None;
    }
    Some([memory, passes, lanes])
}

/// The node that logs in as this user, and the value that declares it. `None` without `role: node`.
fn read_node_role<'c>(
    section: &ConfigSection<'c>,
    login: &str,
) -> ConfigCheckResult<Option<(String, ConfigValue<'c>)>> {
    // `node` is the only role, so only its presence matters after validation.
    section.read("role", |value| value.read_choice(&ROLES))?;

    match (section.get("role"), section.get("node")) {
        (None, None) => Ok(None),
        (None, Some(node)) => {
            Err(node.report_error("has no effect without `role: node`", "add `role: node`"))
        }
        (Some(role), None) => Ok(Some((login.to_owned(), role.clone()))),
        (Some(_), Some(node)) => Ok(Some((node.read_name()?, node.clone()))),
    }
}

pub(super) fn read_metric_prefixes(value: &ConfigValue<'_>) -> ConfigCheckResult<Vec<String>> {
    value.read_each("use a list such as [dmz.web.]", read_metric_prefix)
}

fn read_metric_prefix(value: &ConfigValue<'_>) -> ConfigCheckResult<String> {
    if let YamlNode::Text(text) = value.node() {
        value.report_mistake(text, check_prefix)?;
    }

    let text = value.read_string()?;
    if text.contains(char::is_whitespace) || text.contains('*') {
        let fix = "use a prefix such as `dmz.web.`, without whitespace or wildcards";
        return Err(value.report_invalid_text(&text, "is not a valid metric name prefix", fix));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::model::PasscodeHashSetting;
    use crate::tests::{assert_agent_errors, assert_errors, parse_agent};

    const HASH: &str = "'$argon2id$v=19$m=19456,t=2,p=1$c2FsdHNhbHQ$aGFzaGhhc2hoYXNoaGFzaA'";

    #[test]
    fn the_settings_of_a_user_are_read() {
        let users = parse_agent(&format!(
            "users: {{ web: {{ passcode_hash: {HASH}, send: /queue/graphite, prefixes: [web., app.] }}, \
             ops: {{ passcode_hash_file: /etc/ops, subscribe: [/queue/graphite] }} }}"
        ))
        .users;

        assert_eq!(
            (&*users[0].login, &*users[0].prefixes),
            ("web", &["web.".to_owned(), "app.".to_owned()][..])
        );
        assert_eq!((users[0].send.len(), users[0].subscribe.len(), users[1].subscribe.len()), (1, 0, 1));
        assert_eq!(users[1].node, None);
    }

    #[test]
    fn a_hash_is_not_shown() {
        let user = parse_agent(&format!("users: {{ web: {{ passcode_hash: {HASH} }} }}"))
            .users
            .remove(0);
        assert!(format!("{user:?}").contains("passcode: Some(Text(..))"), "{user:?}");

        let user = parse_agent("users: { web: { passcode_hash_file: /etc/web } }")
            .users
            .remove(0);
        assert_eq!(user.passcode, Some(PasscodeHashSetting::File("/etc/web".into())));
    }

    #[test]
    fn two_hashes_for_one_user_are_an_error() {
        assert_agent_errors(
            &format!("users: {{ web: {{ passcode_hash: {HASH}, passcode_hash_file: /x }} }}"),
            "line 4: agents.a.users.web.passcode_hash_file: cannot be combined with `passcode_hash`; remove one of \
             them",
        );
        assert_agent_errors(
            "users: { web: { passcode_hash_file: web.hash } }",
            "line 4: agents.a.users.web.passcode_hash_file: `web.hash` is a relative path; use an absolute path (`~` \
             and `$` are not expanded)",
        );
    }

    /// An empty map would disable authentication.
    #[test]
    fn empty_users_are_an_error() {
        let message = "defines no users; use a map from logins to permissions, or remove the key";
        assert_agent_errors("open: true, users: {}", &format!("line 4: agents.a.users: {message}"));
        assert_agent_errors("users:", &format!("line 4: agents.a.users: {message}"));
        assert_agent_errors(
            "users: [web]",
            "line 4: agents.a.users: is a list, but must be a map; use a map from logins to permissions, or remove \
             the key",
        );
        assert_agent_errors(
            "users: { \"a\\nb\": {} }",
            "line 4: agents.a.users.a\\u{a}b: `a\\u{a}b` is not a valid login; use a single line of plain text",
        );
    }

    #[test]
    fn users_require_a_stomp_listener() {
        assert_agent_errors(
            &format!(
                "listen: {{ graphite: 127.0.0.1:1 }}, serve: true, users: {{ web: {{ passcode_hash: {HASH} }} }}"
            ),
            "line 4: agents.a.users: has no effect without a STOMP listener; add `stomp` or `stomp+tls` to `listen`\n\
             line 4: agents.a.serve: has no effect without a STOMP listener; add `stomp` or `stomp+tls` to `listen`",
        );
    }

    #[test]
    fn a_user_without_credentials_is_an_error() {
        assert_agent_errors(
            "users: { web: { send: /queue/graphite } }",
            "line 4: agents.a.users.web: has no credentials; add a `passcode_hash` (see `packetboat passcode`) or a \
             `certificate`",
        );
    }

    #[test]
    fn a_passcode_is_never_repeated() {
        assert_agent_errors(
            "users: { web: { passcode_hash: geheim } }",
            "line 4: agents.a.users.web.passcode_hash: must be an argon2id hash, not a plaintext passcode; create one \
             with `packetboat passcode`",
        );
        assert_agent_errors(
            "users: { web: { passcode_hash: 123456 } }",
            "line 4: agents.a.users.web.passcode_hash: must be an argon2id hash, not a plaintext passcode; create one \
             with `packetboat passcode`",
        );

        for value in ["true", "[geheim]", "~", r#""ge\nheim""#] {
            assert_agent_errors(
                &format!("users: {{ web: {{ passcode_hash: {value} }} }}"),
                "line 4: agents.a.users.web.passcode_hash: must be an argon2id hash, not a plaintext passcode; create \
                 one with `packetboat passcode`",
            );
        }

        let fields = [
            "m=1",
            "m=1,t=1,p=1$c2FsdA",
            "m=1,t=1,p=1$c2FsdA$",
            "m=1,t=1,p=1$c2FsdA$a b",
            "m=1$c2FsdA$aGFzaA",
            "m=x,t=2,p=1$c2FsdHNhbHQ$aGFzaGhhc2hoYXNoaGFzaA",
            "m=8,t=0,p=1$c2FsdHNhbHQ$aGFzaGhhc2hoYXNoaGFzaA",
            "m=8,t=1,p=1$c2FsdHNhbHQ$aGFzaGhhc2g",
        ];
        for rest in fields {
            assert_agent_errors(
                &format!("users: {{ web: {{ passcode_hash: '$argon2id$v=19${rest}' }} }}"),
                "line 4: agents.a.users.web.passcode_hash: is a truncated or malformed argon2 hash; create one with \
                 `packetboat passcode`",
            );
        }

        assert_agent_errors(
            "users: { web: { passcode_hash: '$argon2id$v=19$m=1048576,t=3,p=4$c2FsdHNhbHQ$aGFzaGhhc2hoYXNoaGFzaA' } }",
            "line 4: agents.a.users.web.passcode_hash: uses m=1048576, but the maximum is 65536; create one with \
             `packetboat passcode`",
        );
        assert_agent_errors(
            "users: { web: { passcode: geheim } }",
            "line 4: agents.a.users.web.passcode: secrets are not allowed in the topology; create a hash with \
             `packetboat passcode`, and set `passcode_hash` or `passcode_hash_file`",
        );
    }

    #[test]
    fn permissions_for_unknown_queues_are_errors() {
        assert_agent_errors(
            &format!("users: {{ web: {{ passcode_hash: {HASH}, send: /queue/x }} }}"),
            "line 4: agents.a.users.web.send: `/queue/x` is not a declared queue; use one of `/queue/graphite`, or \
             add it to `queues`",
        );
        assert_agent_errors(
            &format!("users: {{ web: {{ passcode_hash: {HASH}, prefixes: web }} }}"),
            "line 4: agents.a.users.web.prefixes: has no effect without `send`; add the queues that it may `send` to",
        );
        assert_agent_errors(
            &format!(
                "users: {{ web: {{ passcode_hash: {HASH}, send: /queue/graphite, prefixes: 'web.*' }} }}"
            ),
            "line 4: agents.a.users.web.prefixes: `web.*` would match no metric, because a prefix is compared \
             literally; write [web.]",
        );
    }

    #[test]
    fn a_node_user_that_no_node_uses_is_an_error() {
        assert_agent_errors(
            &format!("users: {{ web: {{ passcode_hash: {HASH}, role: node }} }}"),
            "line 4: agents.a.users.web.role: no node `web` connects to `a` through `forward`, `collect` or `from`; \
             set `node` to the connecting node, or remove the role",
        );
        assert_agent_errors(
            &format!("users: {{ web: {{ passcode_hash: {HASH}, node: b }} }}"),
            "line 4: agents.a.users.web.node: has no effect without `role: node`; add `role: node`",
        );
    }

    #[test]
    fn a_node_is_an_agent_or_a_consumer_that_connects_here() {
        let text = |user: &str| {
            format!(
                "mesh: m
brokers: {{ eu: {{ urls: [stomp://mq] }} }}
agents:
  a: {{ host: a, listen: {{ stomp: 0.0.0.0:1 }}, users: {{ {user} }} }}
  b: {{ host: b, forward: {{ to: a, login: b, passcode_file: /p }} }}
  c: {{ host: c, collect: {{ from: a, login: c, passcode_file: /p }} }}
  d: {{ host: d, forward: {{ to: eu }} }}
consumers: {{ e: {{ from: a, login: e, passcode_file: /p, graphite: [g] }} }}"
            )
        };
        let queue = "/queue/graphite";
        let user = |login, settings: &str| {
            format!("{login}: {{ passcode_hash_file: /x, send: {queue}, subscribe: {queue}, {settings} }}")
        };

        let nodes =
            [user("b", "role: node"), user("c", "role: node"), user("e", "role: node, node: e")].join(", ");
        let mesh = Topology::parse(&text(&nodes)).unwrap_or_else(|errors| panic!("{errors}"));
        let node_names: Vec<_> = mesh.agents[0].users.iter().map(|user| user.node.as_deref()).collect();
        assert_eq!(node_names, [Some("b"), Some("c"), Some("e")]);

        let others = [user("c", "role: node"), user("e", "role: node")].join(", ");
        for (node, key) in [("d", "node"), ("eu", "node"), ("nobody", "node")] {
            assert_errors(
                &text(&[user("b", &format!("role: node, node: {node}")), others.clone()].join(", ")),
                &format!(
                    "line 4: agents.a.users.b.{key}: no node `{node}` connects to `a` through `forward`, `collect` or \
                     `from`; set `node` to the connecting node, or remove the role"
                ),
            );
        }

        assert_errors(
            &text(&[user("b", "role: admin"), others].join(", ")),
            "line 4: agents.a.users.b.role: `admin` is not a valid value; use `node`",
        );
    }

    #[test]
    fn one_certificate_for_two_users_is_an_error() {
        let tls = "listen: { stomp+tls: 127.0.0.1:1 }, tls: { cert: /c, key: /k, client_ca: /ca }";
        let tls_agent = parse_agent(&format!("{tls}, users: {{ web: {{ certificate: web.example.net }} }}"));
        assert_eq!(tls_agent.users[0].certificate.as_deref(), Some("web.example.net"));

        assert_agent_errors(
            &format!("{tls}, users: {{ web: {{ certificate: w }}, app: {{ certificate: w }} }}"),
            "line 4: agents.a.users.app.certificate: is already defined on line 4; remove the duplicate",
        );
    }

    #[test]
    fn a_certificate_logs_in_at_each_tls_listener_that_has_logins() {
        let settings = |key| {
            format!(
                "listen: {{ {key}: 127.0.0.1:1 }}, tls: {{ cert: /c, key: /k, client_ca: /ca }}, \
                 users: {{ web: {{ certificate: web.example.net }} }}"
            )
        };

        for key in ["stomp+tls", "post+tls", "remote_write+tls"] {
            assert_eq!(parse_agent(&settings(key)).users[0].certificate.as_deref(), Some("web.example.net"));
        }

        assert_agent_errors(
            &settings("post: 127.0.0.1:2, graphite+tls"),
            "line 4: agents.a.users.web.certificate: no listener requests a client certificate; add `stomp+tls` to \
             `listen`, and `client_ca` to the agent's `tls`",
        );
    }

    #[test]
    fn a_certificate_that_no_listener_requests_is_an_error() {
        assert_agent_errors(
            "users: { web: { certificate: web.example.net } }",
            "line 4: agents.a.users.web.certificate: no listener requests a client certificate; add `stomp+tls` to \
             `listen`, and `client_ca` to the agent's `tls`",
        );
    }
}
