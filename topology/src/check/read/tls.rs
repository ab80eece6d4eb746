//! Parses TLS settings: a node's certificate, private key and trusted CAs.

use std::path::PathBuf;

use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType};
use super::value::{ConfigCheckResult, ConfigValue};
use crate::model::{TlsClientSettings, TlsIdentityFiles};

const CA: ConfigKeySpec =
    ConfigKeySpec::new("ca", ConfigValueType::Text, "PEM file of trusted CAs. Default: the system CAs.");
const CERT: ConfigKeySpec =
    ConfigKeySpec::new("cert", ConfigValueType::Text, "PEM file of the certificate and its chain.");
const KEY: ConfigKeySpec =
    ConfigKeySpec::new("key", ConfigValueType::Text, "PEM file of the private key for `cert`.");

pub(crate) const CLIENT_KEYS: &[ConfigKeySpec] = &[CA, CERT, KEY];
pub(crate) const NODE_KEYS: &[ConfigKeySpec] = &[
    CA,
    CERT,
    KEY,
    ConfigKeySpec::new(
        "client_ca",
        ConfigValueType::Text,
        "PEM file of the CAs that sign client certificates. Setting it enables mTLS.",
    ),
];

/// A node's TLS settings, for both outbound connections and listeners.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NodeTlsSettings {
    pub(crate) client: TlsClientSettings,
    pub(crate) client_ca: Option<PathBuf>,
}

/// Reads the `tls` of a broker or a link, which has no listener.
pub(crate) fn read_client_tls(value: &ConfigValue<'_>) -> ConfigCheckResult<TlsClientSettings> {
    read_ca_and_identity(&ConfigSection::parse(value, CLIENT_KEYS)?)
}

/// Reads the `tls` in the section of a node, which may have listeners.
pub(crate) fn read_node_tls(node: &ConfigSection<'_>) -> ConfigCheckResult<NodeTlsSettings> {
    let section = node.subsection("tls", NODE_KEYS)?;
    let client = read_ca_and_identity(&section);
    let client_ca = section.read("client_ca", ConfigValue::read_absolute_path);
    Ok(NodeTlsSettings { client: client?, client_ca: client_ca? })
}

fn read_ca_and_identity(section: &ConfigSection<'_>) -> ConfigCheckResult<TlsClientSettings> {
    let ca = section.read("ca", ConfigValue::read_absolute_path);
    let cert = section.read("cert", ConfigValue::read_absolute_path);
    let key = section.read("key", ConfigValue::read_absolute_path);

    let identity = match (cert?, key?) {
        (Some(cert), Some(key)) => Some(TlsIdentityFiles { cert, key }),
        (None, None) => None,
        (Some(_), None) => {
            let fix = "specify the certificate's private key file";
            return Err(section.report_key_error("key", "is required with `cert`", fix));
        }
        (None, Some(_)) => {
            let fix = "specify the matching certificate file";
            return Err(section.report_key_error("cert", "is required with `key`", fix));
        }
    };

    Ok(TlsClientSettings { ca: ca?, identity })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::Topology;
    use crate::model::ListenProtocol::Stomp;
    use crate::model::Upstream;
    use crate::tests::{assert_agent_errors, assert_errors, parse_agent};

    #[test]
    fn a_broker_is_reached_over_tls() {
        let text = "mesh: m
brokers: { eu: { urls: [stomp+tls://mq1, 'stomp+tls://mq2:7'], tls: { ca: /ca, cert: /c, key: /k } } }
agents: { a: { forward: { to: eu } } }";
        let mesh = Topology::parse(text).unwrap();

        let Upstream::Stomp(upstream) = &mesh.agents[0].forward[0].upstream else {
            panic!()
        };
        let endpoints: Vec<_> = upstream.endpoints.iter().map(ToString::to_string).collect();
        assert_eq!(endpoints, ["mq1:61614", "mq2:7"]);

        let tls = upstream.tls.as_ref().unwrap();
        assert_eq!(tls.ca.as_deref(), Some(Path::new("/ca")));
        assert_eq!(tls.identity.as_ref().unwrap().cert, Path::new("/c"));
    }

    #[test]
    fn without_a_ca_file_the_cas_of_the_system_count() {
        let text = "mesh: m\nbrokers: { eu: { urls: [stomp+tls://mq] } }\nagents: { a: {} }";
        let tls = Topology::parse(text).unwrap().brokers[0].stomp.tls.clone().unwrap();
        assert_eq!((tls.ca, tls.identity), (None, None));
    }

    #[test]
    fn a_certificate_without_a_key_is_an_error() {
        let text = |tls| {
            format!(
                "mesh: m\nbrokers:\n  eu: {{ urls: [stomp+tls://mq], tls: {{ {tls} }} }}\nagents: {{ a: {{}} }}"
            )
        };

        assert_errors(
            &text("cert: /c"),
            "line 3: brokers.eu.tls.key: is required with `cert`; specify the certificate's private key file",
        );
        assert_errors(
            &text("key: /k"),
            "line 3: brokers.eu.tls.cert: is required with `key`; specify the matching certificate file",
        );
        assert_errors(
            &text("ca: ca.pem"),
            "line 3: brokers.eu.tls.ca: `ca.pem` is a relative path; use an absolute path (`~` and `$` are not \
             expanded)",
        );
    }

    #[test]
    fn tls_without_the_scheme_is_an_error() {
        assert_errors(
            "mesh: m\nbrokers: { eu: { urls: [stomp://mq], tls: { ca: /x } } }\nagents: { a: {} }",
            "line 2: brokers.eu.tls: has no effect on stomp:// URLs, which are not encrypted; use stomp+tls:// in \
             `urls`, or remove the key",
        );
        assert_errors(
            "mesh: m\nbrokers: { eu: { urls: [stomp://mq, stomp+tls://mq] } }\nagents: { a: {} }",
            "line 2: brokers.eu.urls: mixes stomp:// and stomp+tls://, so a failover could disable encryption; use \
             stomp+tls:// for all URLs",
        );
        assert_agent_errors(
            "forward: { to: eu, tls: { ca: /x } }",
            "line 4: agents.a.forward.tls: has no effect on `eu`, which does not use TLS; use stomp+tls:// in its \
             `urls`, or remove the key",
        );
    }

    #[test]
    fn a_tls_listener_has_a_certificate() {
        let tls_agent = parse_agent(
            "listen: { stomp+tls: 127.0.0.1:1, https: 127.0.0.1:2 }, tls: { cert: /c, key: /k, client_ca: /ca }",
        );
        assert_eq!(tls_agent.tls.unwrap().client_ca.as_deref(), Some(Path::new("/ca")));
        assert_eq!(
            (
                tls_agent.listen.plain_address(Stomp),
                tls_agent.listen.tls_address(Stomp).map(|addr| addr.port())
            ),
            (None, Some(1))
        );

        assert_agent_errors(
            "listen: { stomp+tls: 127.0.0.1:1 }",
            "line 4: agents.a.listen.stomp+tls: requires a certificate; add `tls: { cert: /etc/packetboat/a.pem, key: \
             /etc/packetboat/a.key }` to `a`",
        );
        assert_agent_errors(
            "tls: { cert: /c, key: /k, client_ca: /ca }",
            "line 4: agents.a.tls.client_ca: has no effect without a TLS listener; add `stomp+tls` to `listen`, or \
             remove the key",
        );
    }
}
