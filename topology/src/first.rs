//! Generates a commented starter topology: one agent, its next hop, and optionally a consumer behind a broker.

use std::path::Path;

use crate::check::{addresses, prometheus};
use crate::model::{Endpoint, GRAPHITE_PORT, HTTP_PORT, STOMP_PORT, is_loopback};
use crate::names::{NAME_RULE, is_name, plain};

/// The name of the broker.
const BROKER: &str = "mq";
/// A listener's default port, followed by fallbacks in case a next hop on this host already uses it.
const STOMP_PORTS: [u16; 3] = [STOMP_PORT, 61623, 61633];
const GRAPHITE_PORTS: [u16; 3] = [GRAPHITE_PORT, 2113, 2213];
const HTTP_PORTS: [u16; 4] = [HTTP_PORT, 9614, 9615, 9616];

/// A broker or a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NextHop {
    /// The protocol of the next hop.
    pub protocol: Scheme,
    url: String,
    endpoint: Endpoint,
}

/// The protocol of a next hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// Graphite plaintext.
    Graphite,
    /// Prometheus remote write.
    Prometheus,
    /// STOMP, for a broker.
    Stomp,
}

impl NextHop {
    /// Parses an address in topology syntax. The scheme defaults to Graphite.
    ///
    /// # Errors
    ///
    /// Returns a message with the problem and its remedy.
    pub fn parse(text: &str) -> Result<Self, String> {
        let hop = |protocol, endpoint| Ok(Self { protocol, url: text.to_owned(), endpoint });
        match addresses::split_scheme(text)? {
            None | Some(("graphite", _)) => {
                let endpoint = addresses::graphite(text)?;
                Ok(Self { protocol: Scheme::Graphite, url: format!("graphite://{endpoint}"), endpoint })
            }
            Some((scheme, _)) if scheme.starts_with("stomp") => {
                hop(Scheme::Stomp, addresses::broker_url(text)?.0)
            }
            Some(_) => {
                let fix =
                    "use graphite://HOST:PORT, stomp://HOST:PORT or prometheus+https://HOST/api/v1/write";
                let unknown = || format!("`{}` is not a broker or database URL; {fix}", plain(text));
                hop(Scheme::Prometheus, prometheus::url(text)?.ok_or_else(unknown)?.endpoint)
            }
        }
    }

    /// Like [`NextHop::parse`], but accepts only databases.
    ///
    /// # Errors
    ///
    /// Fails if the address is invalid or refers to a broker.
    pub fn parse_database(text: &str) -> Result<Self, String> {
        let hop = Self::parse(text)?;
        let fault = "a consumer must write to a database; use graphite://HOST:PORT or \
                     prometheus+https://HOST/api/v1/write";
        if hop.protocol == Scheme::Stomp { Err(fault.to_owned()) } else { Ok(hop) }
    }

    /// The name of the link, broker or consumer generated for this next hop.
    pub fn name(&self) -> &'static str {
        match self.protocol {
            Scheme::Graphite => "graphite",
            Scheme::Prometheus => "prometheus",
            Scheme::Stomp => BROKER,
        }
    }
}

/// Checks the name of a mesh or a node.
///
/// # Errors
///
/// Returns a message that explains the naming rule.
pub fn parse_name(text: &str) -> Result<String, String> {
    is_name(text)
        .then(|| text.to_owned())
        .ok_or_else(|| format!("`{}` is not a valid name; {NAME_RULE}", plain(text)))
}

/// The options for a starter topology.
#[derive(Debug, Clone)]
pub struct First {
    /// The name of the mesh.
    pub mesh: String,
    /// The name of the agent.
    pub agent: String,
    /// The agent's next hop.
    pub to: NextHop,
    /// The user at the next hop.
    pub login: Option<String>,
    /// The database that a consumer writes the broker's metrics to.
    pub consumer: Option<NextHop>,
    /// Whether other hosts may send metrics.
    pub open: bool,
}

/// The host that the topology is generated for.
#[derive(Clone, Copy)]
pub struct Here<'a> {
    /// The spool directory.
    pub spool_dir: &'a Path,
    /// The passcode file, used if there is a login.
    pub passcode_file: &'a Path,
    /// Whether a non-loopback host name refers to this machine.
    pub is_own: &'a dyn Fn(&str) -> bool,
}

impl std::fmt::Debug for Here<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Here").field("spool_dir", &self.spool_dir).finish_non_exhaustive()
    }
}

/// The header of a generated file.
pub fn head(mesh: &str) -> String {
    let mesh = scalar(mesh);
    format!(
        "# yaml-language-server: $schema=/usr/share/packetboat/topology.schema.json
# The topology of a Packetboat mesh. It describes the whole mesh, so every host can use the same file.
# After a change, run `packetboat topology check`. Reference: /usr/share/doc/packetboat/docs/topology.md

# The mesh name, included in every batch.
mesh: {mesh}
"
    )
}

impl First {
    /// Renders the file. [`crate::Topology::parse`] detects incompatible options.
    pub fn text(&self, here: Here<'_>) -> String {
        let hops = std::iter::once(&self.to).chain(&self.consumer).map(|hop| &hop.endpoint);
        let near = hops.filter(|hop| is_loopback(&hop.host) || (here.is_own)(&hop.host));
        let mut ports = Ports(near.map(|hop| hop.port).collect());
        [head(&self.mesh), self.broker(here), self.agent(here, &mut ports), self.consumer(&mut ports)]
            .concat()
    }

    fn broker(&self, here: Here<'_>) -> String {
        if self.to.protocol != Scheme::Stomp {
            return String::new();
        }
        let (url, login) = (scalar(&self.to.url), self.login(here, "    "));
        let acks = match self.consumer {
            Some(_) => {
                "    # The agent keeps each metric until the consumer has written it. See docs/acknowledgements.md for the permissions.\n    acks: end-to-end\n"
            }
            None => "",
        };
        format!(
            "
brokers:
  # A STOMP broker, such as RabbitMQ, ActiveMQ or Artemis. It queues the metrics in /queue/graphite.
  {BROKER}:
    urls: [{url}]
{login}{acks}"
        )
    }

    fn login(&self, here: Here<'_>, indent: &str) -> String {
        let Some(login) = &self.login else { return String::new() };
        let (login, file) = (scalar(login), scalar(&here.passcode_file.to_string_lossy()));
        format!("{indent}login: {login}\n{indent}passcode_file: {file} # its first line is the passcode\n")
    }

    fn agent(&self, here: Here<'_>, ports: &mut Ports) -> String {
        let (ip, access) = match self.open {
            true => (
                "0.0.0.0",
                "Any host that can reach these ports can send. See docs/security.md for authentication and TLS.\n    \
                 open: true",
            ),
            false => (
                "127.0.0.1",
                "Only this host may send. For other hosts, listen on 0.0.0.0 and add `open: true` or `users`.",
            ),
        };
        let [stomp, graphite, http] =
            [&STOMP_PORTS[..], &GRAPHITE_PORTS, &HTTP_PORTS].map(|it| ports.take(it));
        let moved = |port: u16, usual: u16| match port == usual {
            true => String::new(),
            false => format!(". Another program on this host uses port {usual}"),
        };
        let (stomp_moved, graphite_moved) =
            (moved(stomp, STOMP_PORTS[0]), moved(graphite, GRAPHITE_PORTS[0]));
        let mut forward = match self.to.protocol {
            Scheme::Stomp if self.consumer.is_some() => format!(
                "      to: {BROKER}\n      encoding: zstd # use `plain` if programs other than Packetboat read the \
                 queue\n"
            ),
            Scheme::Stomp => format!("      to: {BROKER}\n"),
            Scheme::Graphite | Scheme::Prometheus => format!(
                "      name: {} # identifies the backlog, which survives an address change\n      to: {}\n{}",
                self.to.name(),
                scalar(&self.to.url),
                self.login(here, "      "),
            ),
        };
        if self.to.protocol == Scheme::Graphite {
            forward +=
                "      hold: { for: 6h } # keeps delivered metrics, to replay them when Graphite restarts\n";
        }
        let (name, dir) = (scalar(&self.agent), scalar(&here.spool_dir.to_string_lossy()));
        format!(
            "
agents:
  # The agent on this host.
  {name}:
    # {access}
    listen:
      stomp: {ip}:{stomp} # STOMP clients, such as `packetboat emit`{stomp_moved}
      graphite: {ip}:{graphite} # Graphite plaintext, TCP and UDP{graphite_moved}
      http: {ip}:{http} # status page, `packetboat status` and Prometheus

    # Stores metrics until the next hop confirms them. Default limit: 4GiB, capped at half of the free space.
    spool:
      dir: {dir}
      #max_size: 20GiB

    # The next hop.
    forward:
{forward}"
        )
    }

    fn consumer(&self, ports: &mut Ports) -> String {
        let Some(database) = &self.consumer else { return String::new() };
        let (name, url, http) = (database.name(), scalar(&database.url), ports.take(&HTTP_PORTS));
        format!(
            "
consumers:
  # Reads metrics from the broker and writes them to the database.
  {name}:
    from: {BROKER}
    to: {url}
    listen: {{ http: 127.0.0.1:{http} }}
"
        )
    }
}

/// The ports in use on this host.
struct Ports(Vec<u16>);

impl Ports {
    /// Reserves the first free port. Each list is long enough that other programs and listeners cannot exhaust it.
    fn take(&mut self, choices: &[u16]) -> u16 {
        let port = choices.iter().copied().find(|port| !self.0.contains(port)).unwrap_or(choices[0]);
        self.0.push(port);
        port
    }
}

/// Formats a string as a YAML scalar, quoting it if necessary.
pub fn scalar(text: &str) -> String {
    let is_word = text.starts_with(|it: char| it.is_ascii_alphabetic() || it == '/')
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "-_./".contains(it))
        && !["true", "false", "null", "yes", "no", "on", "off"]
            .iter()
            .any(|word| word.eq_ignore_ascii_case(text));
    if is_word { text.to_owned() } else { serde_json::Value::from(text).to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Encoding, Protocol};
    use crate::{Mesh, Topology};

    fn first(to: &str) -> First {
        let to = NextHop::parse(to).unwrap();
        First { mesh: "m".into(), agent: "a".into(), to, login: None, consumer: None, open: false }
    }

    fn mesh(first: &First) -> Mesh {
        let (spool_dir, passcode_file) = (Path::new("/my spool #1"), Path::new("/p"));
        let text = first.text(Here { spool_dir, passcode_file, is_own: &|host| host == "own" });
        let mesh = Topology::parse(&text).unwrap_or_else(|faults| panic!("{faults}\n{text}"));
        assert_eq!((mesh.warnings(), &*mesh.agents[0].spool.dir), (vec![], spool_dir));
        assert_eq!(mesh.hints(), []);
        mesh
    }

    #[test]
    fn every_choice_produces_a_valid_topology() {
        let databases = ["g", "localhost", "[::1]:9613", "graphite://g:1", "prometheus+https://p/push?a=b"];
        for to in databases.into_iter().chain(["stomp://localhost", "stomp+tls://[2001:db8::1]"]) {
            for (open, name) in [(false, "edge"), (true, "007"), (false, "True"), (true, "1e3")] {
                let mut first = First { open, mesh: name.into(), agent: name.into(), ..first(to) };
                first.login = (open && first.to.protocol != Scheme::Graphite).then(|| "a: b".to_owned());
                assert_eq!(mesh(&first).agents[0].name, name);
                for database in databases.into_iter().filter(|_| first.to.protocol == Scheme::Stomp) {
                    let consumer = Some(NextHop::parse_database(database).unwrap());
                    assert_eq!(mesh(&First { consumer, ..first.clone() }).consumers.len(), 1);
                }
            }
        }
    }

    #[test]
    fn a_broker_gets_zstd_only_if_its_reader_is_known() {
        let encoding =
            |consumer| mesh(&First { consumer, ..first("stomp://mq") }).agents[0].forward[0].encoding;
        assert_eq!(
            [None, NextHop::parse_database("g").ok()].map(encoding),
            [Encoding::Plain, Encoding::Zstd]
        );
    }

    #[test]
    fn the_agent_leaves_a_next_hop_on_its_host_its_port() {
        let ports = |to| {
            let listen = mesh(&first(to)).agents.remove(0).listen;
            [Protocol::Stomp, Protocol::Graphite].map(|protocol| listen.plain(protocol).unwrap().port())
        };
        assert_eq!(["g", "localhost", "own"].map(ports), [[61613, 2003], [61613, 2113], [61613, 2113]]);
        assert_eq!(ports("stomp://127.0.0.1"), [61623, 2003]);
    }

    #[test]
    fn an_invalid_address_gets_its_remedy() {
        for (text, fix) in
            [("amqp://mq", "stomp://HOST:PORT"), ("https://p", "prometheus+https://p"), ("g:x", "a number")]
        {
            let fault = NextHop::parse(text).unwrap_err();
            assert!(fault.contains(fix), "{fault}");
        }
        assert!(NextHop::parse_database("stomp://mq").is_err());
    }
}
