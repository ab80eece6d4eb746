//! Generates a commented starter topology: one agent, its next hop, and optionally a consumer behind a broker.

mod deployment;

use std::path::Path;

use md5::{Digest as _, Md5};

pub use self::deployment::{DeploymentNode, DeploymentOptions};
use crate::check::{addresses, prometheus};
use crate::model::{Endpoint, GRAPHITE_PORT, HTTP_PORT, STOMP_PORT, is_loopback};
use crate::names::{NAME_RULE, escape_for_message, is_valid_name};
use crate::text::quote_yaml;

/// The name of the broker.
const BROKER_NAME: &str = "mq";
/// A listener's default port, followed by fallbacks in case a next hop on this host already uses it.
const STOMP_PORTS: [u16; 3] = [STOMP_PORT, 61623, 61633];
const GRAPHITE_PORTS: [u16; 3] = [GRAPHITE_PORT, 2113, 2213];
const HTTP_PORTS: [u16; 4] = [HTTP_PORT, 9614, 9615, 9616];

/// The topology that the package installs.
pub const PACKAGED_EXAMPLE: &str = include_str!("../../deploy/topology.yaml");
/// The MD5 digests of that file in earlier releases.
const RELEASED_EXAMPLE_DIGESTS: [u128; 5] = [
    0x92af_5220_2187_16ba_1539_ad67_7061_21d4,
    0xd66b_5028_d6bd_58e1_115b_d1cc_9db3_b35d,
    0x2d98_292a_7c40_e9ff_ce35_154f_2da1_b321,
    0x0740_868a_6f74_cd7a_ceae_e098_50a2_c579,
    0x1471_5a1e_cbb6_751c_24ef_974c_e9a3_968f,
];

/// Whether `contents` are the unmodified packaged topology of any release, which is safe to overwrite.
pub fn is_packaged_example(contents: &[u8]) -> bool {
    let digest = u128::from_be_bytes(Md5::digest(contents).into());
    contents == PACKAGED_EXAMPLE.as_bytes() || RELEASED_EXAMPLE_DIGESTS.contains(&digest)
}

/// A broker or a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StarterNextHop {
    /// The protocol of the next hop.
    pub protocol: NextHopProtocol,
    url: String,
    endpoint: Endpoint,
}

/// The protocol of a next hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextHopProtocol {
    /// Graphite plaintext.
    Graphite,
    /// Prometheus remote write.
    Prometheus,
    /// STOMP, for a broker.
    Stomp,
}

impl StarterNextHop {
    /// Parses an address in topology syntax. The scheme defaults to Graphite.
    ///
    /// # Errors
    ///
    /// Returns a message with the problem and its remedy.
    pub fn parse(text: &str) -> Result<Self, String> {
        match addresses::split_scheme(text)? {
            None | Some(("graphite", _)) => {
                let endpoint = addresses::parse_graphite_address(text)?;
                Ok(Self {
                    protocol: NextHopProtocol::Graphite,
                    url: format!("graphite://{endpoint}"),
                    endpoint,
                })
            }
            Some((scheme, _)) if scheme.starts_with("stomp") => {
                let endpoint = addresses::parse_broker_url(text)?.endpoint;
                Ok(Self {
                    protocol: NextHopProtocol::Stomp,
                    url: text.to_owned(),
                    endpoint,
                })
            }
            Some(_) => {
                let Some(url) = prometheus::parse_remote_write_url(text)? else {
                    let fix =
                        "use graphite://HOST:PORT, stomp://HOST:PORT or prometheus+https://HOST/api/v1/write";
                    return Err(format!(
                        "`{}` is not a broker or database URL; {fix}",
                        escape_for_message(text)
                    ));
                };
                Ok(Self {
                    protocol: NextHopProtocol::Prometheus,
                    url: text.to_owned(),
                    endpoint: url.endpoint,
                })
            }
        }
    }

    /// Like [`StarterNextHop::parse`], but accepts only databases.
    ///
    /// # Errors
    ///
    /// Fails if the address is invalid or refers to a broker.
    pub fn parse_database(text: &str) -> Result<Self, String> {
        let hop = Self::parse(text)?;
        if hop.protocol == NextHopProtocol::Stomp {
            let message = "a consumer must write to a database; use graphite://HOST:PORT or \
                           prometheus+https://HOST/api/v1/write";
            return Err(message.to_owned());
        }
        Ok(hop)
    }

    /// The name of the link, broker or consumer generated for this next hop.
    pub fn name(&self) -> &'static str {
        match self.protocol {
            NextHopProtocol::Graphite => "graphite",
            NextHopProtocol::Prometheus => "prometheus",
            NextHopProtocol::Stomp => BROKER_NAME,
        }
    }
}

/// Checks the name of a mesh or a node.
///
/// # Errors
///
/// Returns a message that explains the naming rule.
pub fn parse_name(text: &str) -> Result<String, String> {
    if !is_valid_name(text) {
        return Err(format!("`{}` is not a valid name; {NAME_RULE}", escape_for_message(text)));
    }
    Ok(text.to_owned())
}

/// The optional settings of a generated broker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StarterBrokerOptions {
    /// The virtual host.
    pub vhost: Option<String>,
    /// Whether somebody else runs the broker.
    pub is_external: bool,
}

impl StarterBrokerOptions {
    fn render(&self) -> String {
        let mut text = String::new();
        if let Some(vhost) = &self.vhost {
            text += &format!("    vhost: {}\n", quote_yaml(vhost));
        }
        if self.is_external {
            text += "    external: true # somebody else runs it, and issues the credentials\n";
        }
        text
    }
}

/// The options for a starter topology.
#[derive(Debug, Clone)]
pub struct StarterTopologyOptions {
    /// The name of the mesh.
    pub mesh: String,
    /// The name of the agent.
    pub agent: String,
    /// The agent's next hop.
    pub next_hop: StarterNextHop,
    /// The user at the next hop.
    pub login: Option<String>,
    /// The settings of the next hop, if it is a broker.
    pub broker_options: StarterBrokerOptions,
    /// The database that a consumer writes the broker's metrics to.
    pub consumer_database: Option<StarterNextHop>,
    /// Whether other hosts may send metrics.
    pub open: bool,
}

/// The host that the topology is generated for.
#[derive(Clone, Copy)]
pub struct StarterTopologyHost<'a> {
    /// The spool directory.
    pub spool_dir: &'a Path,
    /// The passcode file, used if there is a login.
    pub passcode_file: &'a Path,
    /// Whether a non-loopback host name refers to this machine.
    pub is_own_hostname: &'a dyn Fn(&str) -> bool,
}

impl std::fmt::Debug for StarterTopologyHost<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StarterTopologyHost")
            .field("spool_dir", &self.spool_dir)
            .finish_non_exhaustive()
    }
}

/// The header of a generated file.
pub fn render_file_header(mesh: &str) -> String {
    let mesh = quote_yaml(mesh);
    format!(
        "# yaml-language-server: $schema=/usr/share/packetboat/topology.schema.json
# The topology of a Packetboat mesh. It describes the whole mesh, so every host can use the same file.
# After a change, run `packetboat topology check`. Reference: /usr/share/doc/packetboat/docs/reference/topology.md

# The mesh name, included in every batch.
mesh: {mesh}
"
    )
}

impl StarterTopologyOptions {
    /// Renders the file. [`crate::Topology::parse`] detects incompatible options.
    pub fn render(&self, local_host: StarterTopologyHost<'_>) -> String {
        // The listeners must avoid the port of a broker or database on this host.
        let endpoints = std::iter::once(&self.next_hop)
            .chain(&self.consumer_database)
            .map(|hop| &hop.endpoint);
        let local_endpoints = endpoints
            .filter(|endpoint| is_loopback(&endpoint.host) || (local_host.is_own_hostname)(&endpoint.host));
        let mut ports = UsedPorts(local_endpoints.map(|endpoint| endpoint.port).collect());

        let mut text = render_file_header(&self.mesh);
        text += &self.render_broker(local_host);
        text += &self.render_agent(local_host, &mut ports);
        text += &self.render_consumer(&mut ports);
        text
    }

    fn render_broker(&self, local_host: StarterTopologyHost<'_>) -> String {
        if self.next_hop.protocol != NextHopProtocol::Stomp {
            return String::new();
        }

        let url = quote_yaml(&self.next_hop.url);
        let login = self.render_login(local_host, "    ");
        let options = self.broker_options.render();

        format!(
            "
brokers:
  # A STOMP broker, such as RabbitMQ, ActiveMQ or Artemis. It queues the metrics in /queue/graphite.
  {BROKER_NAME}:
    urls: [{url}]
{options}{login}"
        )
    }

    fn render_login(&self, local_host: StarterTopologyHost<'_>, indent: &str) -> String {
        let Some(login) = &self.login else { return String::new() };

        let login = quote_yaml(login);
        let file = quote_yaml(&local_host.passcode_file.to_string_lossy());
        format!("{indent}login: {login}\n{indent}passcode_file: {file} # its first line is the passcode\n")
    }

    fn render_agent(&self, local_host: StarterTopologyHost<'_>, ports: &mut UsedPorts) -> String {
        let address = |port: u16| {
            if self.open {
                format!("\"[::]:{port}\"")
            } else {
                format!("127.0.0.1:{port}")
            }
        };
        let access = if self.open {
            "Any host that can reach these ports can send. See docs/reference/security.md for authentication and TLS.\n    \
             open: true"
        } else {
            "Only this host may send. For plaintext from other hosts, listen on 0.0.0.0 and add `open: [graphite]`."
        };

        let stomp = ports.reserve_first_free(&STOMP_PORTS);
        let graphite = ports.reserve_first_free(&GRAPHITE_PORTS);
        let http = ports.reserve_first_free(&HTTP_PORTS);
        let stomp_note = port_conflict_note(stomp, STOMP_PORT);
        let graphite_note = port_conflict_note(graphite, GRAPHITE_PORT);

        let [stomp, graphite, http] = [stomp, graphite, http].map(address);

        let name = quote_yaml(&self.agent);
        let dir = quote_yaml(&local_host.spool_dir.to_string_lossy());
        let forward = self.render_forward(local_host);
        format!(
            "
agents:
  # The agent on this host.
  {name}:
    # {access}
    listen:
      stomp: {stomp} # STOMP clients, such as `packetboat emit`{stomp_note}
      graphite: {graphite} # Graphite plaintext, TCP and UDP{graphite_note}
      http: {http} # status page, `packetboat status` and Prometheus

    # Stores metrics until the next hop confirms them. Default limit: 4GiB, capped at half of the free space.
    spool:
      dir: {dir}
      #max_size: 20GiB

    # The next hop.
    forward:
{forward}"
        )
    }

    fn render_forward(&self, local_host: StarterTopologyHost<'_>) -> String {
        match self.next_hop.protocol {
            NextHopProtocol::Stomp => format!("      to: {BROKER_NAME}\n"),
            NextHopProtocol::Graphite | NextHopProtocol::Prometheus => format!(
                "      name: {} # identifies the backlog, which survives an address change\n      to: {}\n{}",
                self.next_hop.name(),
                quote_yaml(&self.next_hop.url),
                self.render_login(local_host, "      "),
            ),
        }
    }

    fn render_consumer(&self, ports: &mut UsedPorts) -> String {
        let Some(database) = &self.consumer_database else {
            return String::new();
        };

        let name = database.name();
        let url = quote_yaml(&database.url);
        let http = ports.reserve_first_free(&HTTP_PORTS);
        format!(
            "
consumers:
  # Reads metrics from the broker and writes them to the database.
  {name}:
    from: {BROKER_NAME}
    to: {url}
    listen: {{ http: 127.0.0.1:{http} }}
"
        )
    }
}

/// Explains why a listener does not use its default port. Empty if it does.
fn port_conflict_note(port: u16, default_port: u16) -> String {
    if port == default_port {
        return String::new();
    }
    format!(". Another program on this host uses port {default_port}")
}

/// The ports in use on this host.
struct UsedPorts(Vec<u16>);

impl UsedPorts {
    /// Reserves the first free port. Each list is long enough that other programs and listeners cannot exhaust it.
    fn reserve_first_free(&mut self, choices: &[u16]) -> u16 {
        let port = choices
            .iter()
            .copied()
            .find(|port| !self.0.contains(port))
            .unwrap_or(choices[0]);
        self.0.push(port);
        port
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ListenProtocol;
    use crate::{Mesh, Topology};

    fn starter_topology(to: &str) -> StarterTopologyOptions {
        let to = StarterNextHop::parse(to).unwrap();
        StarterTopologyOptions {
            mesh: "m".into(),
            agent: "a".into(),
            next_hop: to,
            login: None,
            broker_options: StarterBrokerOptions::default(),
            consumer_database: None,
            open: false,
        }
    }

    fn render_and_parse(starter: &StarterTopologyOptions) -> Mesh {
        let spool_dir = Path::new("/my spool #1");
        let passcode_file = Path::new("/p");
        let text = starter.render(StarterTopologyHost {
            spool_dir,
            passcode_file,
            is_own_hostname: &|host| host == "own",
        });
        let mesh = Topology::parse(&text).unwrap_or_else(|errors| panic!("{errors}\n{text}"));

        assert_eq!(mesh.warnings(), []);
        assert_eq!(mesh.agents[0].spool.dir, spool_dir);
        assert_eq!(mesh.improvement_hints(), []);
        mesh
    }

    #[test]
    fn every_choice_produces_a_valid_topology() {
        let databases = ["g", "localhost", "[::1]:9613", "graphite://g:1", "prometheus+https://p/push?a=b"];
        for to in databases
            .into_iter()
            .chain(["stomp://localhost", "stomp+tls://[2001:db8::1]"])
        {
            for (open, name) in [(false, "edge"), (true, "007"), (false, "True"), (true, "1e3")] {
                let mut starter = StarterTopologyOptions {
                    open,
                    mesh: name.into(),
                    agent: name.into(),
                    ..starter_topology(to)
                };
                if open && starter.next_hop.protocol != NextHopProtocol::Graphite {
                    starter.login = Some("a: b".to_owned());
                }
                assert_eq!(render_and_parse(&starter).agents[0].name, name);

                // Only a broker can have a consumer.
                if starter.next_hop.protocol != NextHopProtocol::Stomp {
                    continue;
                }
                for database in databases {
                    let consumer = Some(StarterNextHop::parse_database(database).unwrap());
                    assert_eq!(
                        render_and_parse(&StarterTopologyOptions {
                            consumer_database: consumer,
                            ..starter.clone()
                        })
                        .consumers
                        .len(),
                        1
                    );
                }
            }
        }
    }

    #[test]
    fn the_agent_avoids_the_port_of_a_local_next_hop() {
        let ports = |to| {
            let listen = render_and_parse(&starter_topology(to)).agents.remove(0).listen;
            [ListenProtocol::Stomp, ListenProtocol::Graphite]
                .map(|protocol| listen.plain_address(protocol).unwrap().port())
        };

        assert_eq!(["g", "localhost", "own"].map(ports), [[61613, 2003], [61613, 2113], [61613, 2113]]);
        assert_eq!(ports("stomp://127.0.0.1"), [61623, 2003]);
    }

    #[test]
    fn an_invalid_address_gets_its_remedy() {
        for (text, fix) in
            [("amqp://mq", "stomp://HOST:PORT"), ("https://p", "prometheus+https://p"), ("g:x", "a number")]
        {
            let error = StarterNextHop::parse(text).unwrap_err();
            assert!(error.contains(fix), "{error}");
        }

        assert!(StarterNextHop::parse_database("stomp://mq").is_err());
    }
}
