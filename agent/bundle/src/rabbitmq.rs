//! Generates a broker's bundle for RabbitMQ 3 and 4: listeners, TLS files, users, and the script that installs them.
//!
//! Everything that depends on the broker's version or on its existing configuration is decided by the script.

mod permissions;
mod request;

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use topology::Mesh;
use topology::humanize::ShellWord;
use topology::model::Broker;

use self::permissions::BrokerUsage;
pub(super) use self::request::request_for_owner;
use super::archive::BundleFile;
use super::server::{BrokerSecrets, ServerBundle};

const INSTALL_SCRIPT: &str = concat!(
    include_str!("rabbitmq/prelude.sh"),
    include_str!("extract.sh"),
    include_str!("rabbitmq/broker.sh"),
    include_str!("rabbitmq/plan.sh"),
    include_str!("rabbitmq/settings.sh"),
    include_str!("rabbitmq/install.sh"),
);
/// The script installs the TLS files here.
const DIRECTORY: &str = "/etc/rabbitmq/packetboat";
const DEFAULT_MANAGEMENT_PORT: u16 = 15672;

/// Builds the bundle. Equal arguments give equal files.
pub(super) fn bundle(
    mesh: &Mesh,
    broker: &Broker,
    secrets: &BrokerSecrets,
    deployment_id: &str,
) -> Result<ServerBundle> {
    let usage = BrokerUsage::new(mesh, broker);
    let definitions = definitions(mesh, broker, &usage, secrets)?;

    let mut bundle = ServerBundle::new(INSTALL_SCRIPT, secrets.tls.as_ref());
    bundle.files.extend([
        BundleFile::public("variables", script_variables(mesh, broker, &usage, deployment_id)),
        BundleFile::public("rabbitmq.conf", settings(broker, &usage)),
        BundleFile::secret("definitions.json", format!("{definitions:#}\n")),
        BundleFile::public("policies.json", format!("{:#}\n", policies(mesh, broker, &usage))),
    ]);

    if usage.has_anonymous_clients() {
        bundle.notes.push(format!(
            "some nodes connect to `{}` without a `login`, so the bundle has no user for them and keeps `guest`; \
             give them a `login` and a `passcode_file`",
            broker.name
        ));
    }
    for url in broker.management.iter().flat_map(|management| &management.urls) {
        if url.is_tls || url.endpoint.port != DEFAULT_MANAGEMENT_PORT {
            bundle.notes.push(format!(
                "RabbitMQ serves its management API over HTTP on port {DEFAULT_MANAGEMENT_PORT}; \
                 configure a listener or a proxy for {url}"
            ));
        }
    }
    Ok(bundle)
}

fn settings(broker: &Broker, usage: &BrokerUsage<'_>) -> String {
    let mut text =
        "# Installing a Packetboat bundle replaces this file. Put your own settings into rabbitmq.conf.\n"
            .to_owned();

    // Over AMQP, a publisher can set a `user-id` header that RabbitMQ does not validate.
    if broker.verifies_senders {
        text += "listeners.tcp.default = 127.0.0.1:5672\n";
    }

    let transport = if broker.stomp.tls.is_some() { "ssl" } else { "tcp" };
    let ports: BTreeSet<u16> = broker.stomp.endpoints.iter().map(|endpoint| endpoint.port).collect();
    for (index, port) in ports.iter().enumerate() {
        text += &format!("stomp.listeners.{transport}.{} = {port}\n", index + 1);
    }
    if broker.stomp.tls.is_none() {
        return text;
    }

    text += &format!(
        "stomp.listeners.tcp = none\n\
         ssl_options.cacertfile = {DIRECTORY}/ca.pem\n\
         ssl_options.certfile = {DIRECTORY}/cert.pem\n\
         ssl_options.keyfile = {DIRECTORY}/key.pem\n"
    );
    if usage.all_clients_have_certificates() {
        text += "ssl_options.verify = verify_peer\nssl_options.fail_if_no_peer_cert = true\n";
    } else {
        text += "ssl_options.verify = verify_none\n";
    }
    text
}

fn definitions(
    mesh: &Mesh,
    broker: &Broker,
    usage: &BrokerUsage<'_>,
    secrets: &BrokerSecrets,
) -> Result<Value> {
    let vhost = &broker.stomp.vhost;
    let mut users = Vec::new();
    let mut permissions = Vec::new();

    // A login has one user on a server, whose virtual hosts may be several brokers of the topology.
    let mut virtual_hosts = Vec::new();
    for other in &mesh.brokers {
        if other
            .stomp
            .endpoints
            .iter()
            .any(|endpoint| broker.stomp.endpoints.contains(endpoint))
        {
            virtual_hosts.push((other, BrokerUsage::new(mesh, other)));
        }
    }

    for (&login, allowed) in &usage.permissions {
        let passcode = secrets.passcodes.get(login).with_context(|| {
            format!("the login `{login}` at broker `{}` has no passcode; add a `passcode_file`", broker.name)
        })?;

        let mut tags = BTreeSet::new();
        for (other, other_usage) in &virtual_hosts {
            if other_usage.permissions.contains_key(login) {
                tags.insert(format!("packetboat:{}:{}", mesh.name, other.name));
            }
            if other
                .management
                .as_ref()
                .is_some_and(|management| management.login == login)
            {
                tags.insert("monitoring".to_owned());
            }
        }

        users.push(json!({
            "name": login,
            "password_hash": hash_passcode(login, passcode),
            "hashing_algorithm": "rabbit_password_hashing_sha256",
            "tags": Vec::from_iter(tags).join(","),
        }));
        permissions.push(json!({
            "user": login,
            "vhost": vhost,
            "configure": allowed.configure.to_regex(),
            "write": allowed.write.to_regex(),
            "read": allowed.read.to_regex(),
        }));
    }
    Ok(json!({ "vhosts": [{ "name": vhost }], "users": users, "permissions": permissions }))
}

/// Returns the definitions that only RabbitMQ 4 needs and accepts.
fn policies(mesh: &Mesh, broker: &Broker, usage: &BrokerUsage<'_>) -> Value {
    // Only one policy applies to a queue, and this policy must not displace the operator's.
    json!({ "policies": [{
        "name": format!("packetboat-{}", mesh.name),
        "vhost": broker.stomp.vhost,
        "pattern": usage.metrics_queues.to_regex(),
        "apply-to": "quorum_queues",
        "priority": -1,
        "definition": { "delivery-limit": -1 },
    }] })
}

/// Returns RabbitMQ's salted hash. The salt is derived, so that the bundle changes only when a passcode does.
fn hash_passcode(login: &str, passcode: &str) -> String {
    let seed = Sha256::digest(format!("{login}\n{passcode}"));
    let mut salted: Vec<u8> = seed.into_iter().take(4).collect();

    let hash = Sha256::new().chain_update(&salted).chain_update(passcode).finalize();
    salted.extend(hash);
    STANDARD.encode(salted)
}

fn script_variables(mesh: &Mesh, broker: &Broker, usage: &BrokerUsage<'_>, deployment_id: &str) -> String {
    let plugins = if broker.management.is_some() {
        "rabbitmq_stomp rabbitmq_management"
    } else {
        "rabbitmq_stomp"
    };
    let logins: Vec<&str> = usage.permissions.keys().copied().collect();

    // Headers may choose a queue type, or set arguments that quorum queues reject.
    let prefers_quorum_queues =
        broker.stomp.send_headers.is_empty() && broker.stomp.subscribe_headers.is_empty();

    let brokers: Vec<&str> = mesh.brokers.iter().map(|broker| broker.name.as_str()).collect();

    let mut text = String::new();
    for (name, value) in [
        ("vhost", broker.stomp.vhost.as_str()),
        ("mesh", &mesh.name),
        ("broker", &broker.name),
        ("brokers", &brokers.join(" ")),
        ("deployment", deployment_id),
        ("logins", &logins.join(", ")),
        ("plugins", plugins),
        ("needs_guest", &usage.has_anonymous_clients().to_string()),
        ("prefers_quorum_queues", &prefers_quorum_queues.to_string()),
        ("verifies_senders", &broker.verifies_senders.to_string()),
    ] {
        text += &format!("{name}={}\n", ShellWord::new(value));
    }
    text
}

#[cfg(test)]
mod tests {
    use topology::Topology;

    use super::*;

    /// Returns a file of the bundle for `mq`, which has the additional `broker_keys`.
    fn generate(queue: &str, broker_keys: &str, file: &str) -> String {
        let mesh = Topology::parse(&format!(
            "mesh: acme
queue: {queue}
brokers:
  mq: {{ urls: ['stomp+tls://mq:7'], {broker_keys} }}
  other: {{ urls: ['stomp://other'] }}
agents:
  us: {{ host: us, forward: {{ to: mq, login: us, passcode_file: /p }} }}
  sa: {{ host: sa, forward: {{ to: other, login: sa, passcode_file: /p }} }}
consumers:
  eu: {{ host: eu, from: mq, login: eu, passcode_file: /p, graphite: ['g:2003'] }}"
        ))
        .unwrap();
        let passcodes = ["us", "eu", "watcher"].map(|login| (login.to_owned(), "sea-mail".to_owned()));
        let secrets = BrokerSecrets { passcodes: passcodes.into(), tls: None };

        let files = bundle(&mesh, &mesh.brokers[0], &secrets, "1").unwrap().files;
        String::from_utf8(files.into_iter().find(|found| found.name == file).unwrap().content).unwrap()
    }

    fn permissions(queue: &str, broker_keys: &str) -> Vec<String> {
        let definitions: Value =
            serde_json::from_str(&generate(queue, broker_keys, "definitions.json")).unwrap();
        let format_row = |row: &Value| {
            ["user", "configure", "write", "read"]
                .map(|key| row[key].as_str().unwrap())
                .join(" ")
        };
        definitions["permissions"]
            .as_array()
            .unwrap()
            .iter()
            .map(format_row)
            .collect()
    }

    #[test]
    fn users_get_only_what_their_links_need() {
        assert_eq!(permissions("/queue/q", ""), permissions("/queue/q", "acks: end-to-end"));
        assert_eq!(
            permissions("/queue/q", "acks: end-to-end"),
            [
                r"eu ^(packetboat\.acks\.data\.acme\.q|q)$ ^(amq\.default)$ ^(packetboat\.acks\.data\.acme\.q|q)$",
                r"us ^(packetboat\.acks\.acme\.us|packetboat\.acks\.data\.acme\.q|q)$ ^(amq\.default|packetboat\.acks\.data\.acme\.q|q)$ ^(packetboat\.acks\.acme\.us)$",
            ]
        );
        assert_eq!(
            permissions(
                "/amq/queue/a.b",
                "acks: broker, management: { urls: ['http://mq:15672'], login: watcher, passcode_file: /w }"
            ),
            [r"eu ^$ ^$ ^(a\.b)$", r"us ^$ ^(amq\.default)$ ^$", "watcher ^$ ^$ ^$"]
        );
    }

    #[test]
    fn definitions_are_reproducible_and_contain_no_passcode() {
        let definitions = generate("/queue/q", "", "definitions.json");
        assert_eq!(definitions, generate("/queue/q", "", "definitions.json"));
        assert!(!definitions.contains("sea-mail"));
    }

    #[test]
    fn client_certificates_are_required_if_all_nodes_have_them() {
        assert!(generate("/queue/q", "", "rabbitmq.conf").contains("verify_none"));
        assert!(generate("/queue/q", "tls: { cert: /c, key: /k }", "rabbitmq.conf").contains("verify_peer"));
    }

    #[test]
    fn the_shell_reads_a_virtual_host_literally() {
        assert!(
            generate("/queue/q", r#"vhost: "it's $HOME""#, "variables").starts_with(r"vhost='it'\''s $HOME'")
        );
    }
}
