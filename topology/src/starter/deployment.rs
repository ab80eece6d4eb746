//! Generates the topology of the reference deployment: sites and DMZs, a broker, and consumers that write to a database.

use std::net::IpAddr;

use super::StarterBrokerOptions;
use super::{BROKER_NAME, NextHopProtocol, StarterNextHop, parse_name, render_file_header};
use crate::check::addresses;
use crate::model::{DeclaredMachine, GRAPHITE_PORT, HTTP_PORT, STOMP_PORT, is_loopback};
use crate::text::quote_yaml;

const HTTPS_PORT: u16 = 9614;

/// A node and the host that it runs on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeploymentNode {
    name: String,
    host: String,
}

impl DeploymentNode {
    /// Parses `[NAME=]HOST`. The name defaults to the first label of the host name.
    ///
    /// # Errors
    ///
    /// Returns a message with the problem and its remedy.
    pub fn parse(text: &str) -> Result<Self, String> {
        if let Some((name, host)) = text.split_once('=') {
            return Ok(Self { name: parse_name(name)?, host: addresses::parse_host(host)? });
        }

        let host = addresses::parse_host(text)?;
        match name_from_host(&host) {
            Some(name) => Ok(Self { name, host }),
            None => Err(format!("the node on {host} needs a name; use NAME={host}")),
        }
    }

    fn runs_on(&self, host: &str) -> bool {
        DeclaredMachine::from_host(Some(&self.host)) == DeclaredMachine::from_host(Some(host))
    }
}

fn name_from_host(host: &str) -> Option<String> {
    if host.parse::<IpAddr>().is_ok() {
        return None;
    }
    parse_name(host.split('.').next()?).ok()
}

/// The options for the topology of a whole deployment.
#[derive(Debug, Clone)]
pub struct DeploymentOptions {
    /// The name of the mesh.
    pub mesh: String,
    /// The agents that Prometheus can scrape.
    pub sites: Vec<DeploymentNode>,
    /// The agents that accept no connections from outside their network.
    pub dmzs: Vec<DeploymentNode>,
    /// The broker that all agents send to.
    pub broker: StarterNextHop,
    /// The broker name. It defaults to the first label of the broker's host name.
    pub broker_name: Option<String>,
    /// The broker's other settings.
    pub broker_options: StarterBrokerOptions,
    /// The consumers. If the list is empty, one consumer runs on the database host.
    pub consumers: Vec<DeploymentNode>,
    /// The database that the consumers write to.
    pub database: StarterNextHop,
    /// The URL of graphite-web, from which the consumers read carbon's drop counters.
    pub graphite_web: Option<String>,
}

impl DeploymentOptions {
    /// Renders the file.
    ///
    /// # Errors
    ///
    /// Fails if the next hop is not a broker, or if names, hosts or ports conflict.
    pub fn render(&self) -> Result<String, String> {
        if self.broker.protocol != NextHopProtocol::Stomp {
            return Err("sites send to a broker; use --to stomp+tls://HOST, and --consumer for the database"
                .to_owned());
        }

        let broker_name = match &self.broker_name {
            Some(name) => name.clone(),
            None => name_from_host(&self.broker.endpoint.host).unwrap_or_else(|| BROKER_NAME.to_owned()),
        };
        let consumers = self.consumers_or_default()?;
        let nodes: Vec<_> = self.sites.iter().chain(&self.dmzs).chain(&consumers).collect();
        check_names(&nodes, &broker_name)?;
        self.check_agent_ports()?;

        let mut text = render_file_header(&self.mesh);
        text += &self.render_anchors(&broker_name);
        text += &self.render_broker(&broker_name)?;
        text += &self.render_nodes(&consumers, &broker_name);
        Ok(text)
    }

    fn consumers_or_default(&self) -> Result<Vec<DeploymentNode>, String> {
        if !self.consumers.is_empty() {
            return Ok(number_repeated_nodes(&self.consumers));
        }

        let host = self.database.endpoint.host.clone();
        if is_loopback(&host) {
            return Err("the host of the consumer is unknown; add --consumer-host HOST".to_owned());
        }
        Ok(vec![DeploymentNode { name: "consumer".to_owned(), host }])
    }

    /// Rejects an agent that would take the port of another agent, the broker or the database.
    fn check_agent_ports(&self) -> Result<(), String> {
        let agents: Vec<_> = self.sites.iter().chain(&self.dmzs).collect();
        for (index, agent) in agents.iter().enumerate() {
            if let Some(earlier) = agents[..index].iter().find(|earlier| earlier.runs_on(&agent.host)) {
                return Err(format!(
                    "`{}` and `{}` would both run on {}; give each agent its own host",
                    earlier.name, agent.name, agent.host
                ));
            }

            for server in [&self.broker, &self.database] {
                if agent.runs_on(&server.endpoint.host)
                    && [GRAPHITE_PORT, STOMP_PORT].contains(&server.endpoint.port)
                {
                    return Err(format!(
                        "agent `{}` needs the port of {}; run the agent on another host",
                        agent.name, server.url
                    ));
                }
            }
        }
        Ok(())
    }

    fn render_anchors(&self, broker_name: &str) -> String {
        let broker = quote_yaml(broker_name);
        let passcode = format!("passcode_file: /etc/packetboat/{broker_name}.passcode");
        let encoding = if self.broker_options.is_external {
            "plain"
        } else {
            "columnar"
        };
        let inputs = format!("graphite: \"[::]:{GRAPHITE_PORT}\", stomp: 127.0.0.1:{STOMP_PORT}");
        let http = format!("http: 127.0.0.1:{HTTP_PORT}");
        let https = format!("https: \"[::]:{HTTPS_PORT}\"");
        let open = format!(
            "open: [graphite] # any host that can reach port {GRAPHITE_PORT} over IPv4 or IPv6 may send"
        );
        let mut database = match self.database.protocol {
            NextHopProtocol::Graphite => {
                format!("graphite: [{}]", format_address(&self.database.endpoint.to_string()))
            }
            _ => format!("to: {}", quote_yaml(&self.database.url)),
        };
        if let Some(url) = &self.graphite_web {
            database +=
                &format!("\n  graphite_web: {} # reports the metrics that carbon drops", quote_yaml(url));
        }

        let mut text = format!(
            "
# Shared settings. `packetboat bundle create` generates the certificates and passcodes.
x-tls: &tls # mTLS for the status endpoints
  cert: /etc/packetboat/node.pem
  key: /etc/packetboat/node.key
  ca: /etc/packetboat/ca.pem
  client_ca: /etc/packetboat/ca.pem
x-link: &link {{ to: {broker}, encoding: {encoding}, {passcode} }}
"
        );
        if !self.sites.is_empty() {
            text += &format!(
                "x-site: &site
  {open}
  listen: {{ {inputs}, {http}, {https} }}
  tls: *tls
"
            );
        }
        if !self.dmzs.is_empty() {
            text += &format!(
                "x-dmz: &dmz # not scraped: its health reports travel with its metrics
  {open}
  listen: {{ {inputs}, {http} }}
"
            );
        }
        text += &format!(
            "x-consumer: &consumer
  from: {broker}
  {passcode}
  {database}
  listen: {{ {http}, {https} }}
  tls: *tls
"
        );
        text
    }

    fn render_broker(&self, name: &str) -> Result<String, String> {
        let is_tls = addresses::parse_broker_url(&self.broker.url)?.is_tls;
        let scheme = if is_tls { "stomp+tls" } else { "stomp" };
        let url = format_address(&format!("{scheme}://{}", self.broker.endpoint));

        let mut text = format!("\nbrokers:\n  {}:\n    urls: [{url}]\n", quote_yaml(name));
        text += &self.broker_options.render();
        if self.broker_options.is_external {
            if is_tls {
                text += &format!(
                    "    tls: {{ ca: /etc/packetboat/{name}-ca.pem }} # the CA that has signed its certificate\n"
                );
            }
            return Ok(text);
        }

        if is_tls {
            text += "    tls: { ca: /etc/packetboat/ca.pem }\n";
        }
        text += "    acks: end-to-end # agents keep each metric until a consumer has written it\n";
        text += "    verify_senders: true # no site can pass as another. To limit a site's names too, give it `prefixes`\n";
        Ok(text)
    }

    fn render_nodes(&self, consumers: &[DeploymentNode], broker_name: &str) -> String {
        let mut text = "\nagents:\n".to_owned();
        for (anchor, agents) in [("site", &self.sites), ("dmz", &self.dmzs)] {
            for agent in agents {
                let name = quote_yaml(&agent.name);
                let host = quote_yaml(&agent.host);
                text += &format!(
                    "  {name}: {{ <<: *{anchor}, host: {host}, forward: {{ <<: *link, login: {name} }} }}\n"
                );
            }
        }

        text += "\nconsumers:\n";
        for (index, consumer) in consumers.iter().enumerate() {
            let name = quote_yaml(&consumer.name);
            let host = quote_yaml(&consumer.host);
            let earlier_nodes = self.sites.iter().chain(&self.dmzs).chain(&consumers[..index]);
            let neighbors = earlier_nodes.filter(|node| node.runs_on(&consumer.host)).count();
            if neighbors == 0 {
                text += &format!("  {name}: {{ <<: *consumer, host: {host}, login: {name} }}\n");
                continue;
            }

            let dir = format!("/etc/packetboat/{}", consumer.name);
            let http_port = usize::from(HTTP_PORT) + 2 * neighbors;
            let https_port = usize::from(HTTPS_PORT) + 2 * neighbors;
            text += &format!(
                "  {name}: # shares its host, so it has its own ports and credential files
    <<: *consumer
    host: {host}
    login: {name}
    passcode_file: {dir}/{broker_name}.passcode
    listen: {{ http: 127.0.0.1:{http_port}, https: \"[::]:{https_port}\" }}
    tls: {{ <<: *tls, cert: {dir}/node.pem, key: {dir}/node.key }}
"
            );
        }
        text
    }
}

/// Appends a number to the names of nodes that are listed more than once.
fn number_repeated_nodes(nodes: &[DeploymentNode]) -> Vec<DeploymentNode> {
    let mut numbered_nodes = nodes.to_vec();
    for (index, node) in nodes.iter().enumerate() {
        if nodes.iter().filter(|other| *other == node).count() > 1 {
            let number = nodes[..=index].iter().filter(|other| *other == node).count();
            numbered_nodes[index].name = format!("{}-{number}", node.name);
        }
    }
    numbered_nodes
}

fn check_names(nodes: &[&DeploymentNode], broker_name: &str) -> Result<(), String> {
    for (index, node) in nodes.iter().enumerate() {
        let DeploymentNode { name, host } = node;
        if name.eq_ignore_ascii_case(broker_name) {
            return Err(format!(
                "a node and the broker are both named `{name}`; use NAME={host} or --broker NAME"
            ));
        }

        if let Some(earlier) = nodes[..index]
            .iter()
            .find(|earlier| earlier.name.eq_ignore_ascii_case(name))
        {
            return Err(format!(
                "the nodes on {} and {host} are both named `{name}`; rename one with NAME=HOST",
                earlier.host
            ));
        }
    }
    Ok(())
}

/// Formats a validated address as a YAML list item. Only the brackets of an IPv6 address need quotes.
fn format_address(address: &str) -> String {
    if address.contains('[') {
        return quote_yaml(address);
    }
    address.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Mesh, Topology};

    fn nodes(list: &str) -> Vec<DeploymentNode> {
        list.split_whitespace()
            .map(|text| DeploymentNode::parse(text).unwrap())
            .collect()
    }

    fn with_sites(sites: &str) -> DeploymentOptions {
        DeploymentOptions {
            graphite_web: Some("http://graphite.example.net".to_owned()),
            mesh: "acme".to_owned(),
            sites: nodes(sites),
            dmzs: nodes("dmz.example.net"),
            broker: StarterNextHop::parse("stomp+tls://mq.example.net").unwrap(),
            broker_name: None,
            broker_options: StarterBrokerOptions::default(),
            consumers: nodes("c1.example.net c2.example.net"),
            database: StarterNextHop::parse("graphite.example.net").unwrap(),
        }
    }

    fn parse_without_warnings(options: &DeploymentOptions) -> Mesh {
        let text = options.render().unwrap();
        let mesh = Topology::parse(&text).unwrap_or_else(|errors| panic!("{errors}\n{text}"));
        assert_eq!(mesh.warnings(), []);
        assert_eq!(mesh.improvement_hints(), []);
        mesh
    }

    #[test]
    fn names_that_look_like_yaml_stay_names() {
        let options = with_sites("no.example.net 1e3=192.0.2.1 null=2001:db8::1 0x10=true");
        let mesh =
            parse_without_warnings(&DeploymentOptions { broker_name: Some("7".to_owned()), ..options });

        let names: Vec<_> = mesh.nodes().map(|node| node.name).collect();
        assert_eq!(names, ["no", "1e3", "null", "0x10", "dmz", "c1", "c2"]);
    }

    #[test]
    fn the_default_consumer_runs_on_the_database_host() {
        for database in ["[2001:db8::2]:2003", "prometheus+https://[2001:db8::2]/push?a=b"] {
            let mesh = parse_without_warnings(&DeploymentOptions {
                broker: StarterNextHop::parse("stomp+tls://[2001:db8::1]").unwrap(),
                consumers: Vec::new(),
                database: StarterNextHop::parse(database).unwrap(),
                graphite_web: None,
                ..with_sites("")
            });
            assert_eq!(mesh.consumers[0].host.as_deref(), Some("2001:db8::2"));
        }
    }

    #[test]
    fn consumers_can_share_a_host() {
        let consumers = nodes("graphite.example.net graphite.example.net c=us.example.net");
        let mesh = parse_without_warnings(&DeploymentOptions { consumers, ..with_sites("us.example.net") });

        let names: Vec<_> = mesh.consumers.iter().map(|consumer| &consumer.name).collect();
        assert_eq!(names, ["graphite-1", "graphite-2", "c"]);
        assert_ne!(mesh.consumers[0].broker.passcode_file, mesh.consumers[1].broker.passcode_file);
        assert_ne!(mesh.consumers[0].tls, mesh.consumers[1].tls);
    }

    #[test]
    fn invalid_and_conflicting_nodes_are_rejected() {
        for text in ["", "=h", "a=", "../a=h", "*a", "a=h, open: true", "a=h\nb", "192.0.2.1", "a=0.0.0.0"] {
            assert!(DeploymentNode::parse(text).is_err(), "{text}");
        }

        for (sites, fix) in [
            ("metrics.us.net Metrics.sa.net", "NAME=HOST"),
            ("mq.us.net", "--broker NAME"),
            ("eu=DMZ.example.net.", "its own host"),
            ("eu=graphite.example.net", "another host"),
        ] {
            let error = with_sites(sites).render().unwrap_err();
            assert!(error.contains(fix), "{error}");
        }
    }

    #[test]
    fn an_external_broker_has_its_own_ca_and_gets_plain_text() {
        let broker_options = StarterBrokerOptions { vhost: Some("ops".to_owned()), is_external: true };
        let mesh =
            parse_without_warnings(&DeploymentOptions { broker_options, ..with_sites("us.example.net") });

        let link = &mesh.agents[0].forward[0];
        let crate::model::Upstream::Stomp(upstream) = &link.upstream else {
            panic!("{link:?}")
        };
        assert_eq!((upstream.is_external, &*upstream.vhost), (true, "ops"));
        assert_eq!(upstream.tls.as_ref().unwrap().ca, Some("/etc/packetboat/mq-ca.pem".into()));
        assert_eq!(link.encoding, crate::model::LinkEncoding::Plain);
    }
}
