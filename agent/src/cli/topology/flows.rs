//! `packetboat topology flows`: lists the network connections that a mesh requires.

use std::collections::HashMap;
use std::io::{self, Write};
use std::net::{IpAddr, ToSocketAddrs};

use ::topology::flows::NetworkFlow;
use clap::{Args, ValueEnum};

use crate::cli::status::screen::{TableCell, TerminalCapabilities};
use crate::cli::topology::TopologyFileArguments;
use crate::cli::{CliError, load_topology};

/// Maximum comment length in nftables.
const MAX_COMMENT_BYTES: usize = 127;

#[derive(Debug, Args)]
pub(in crate::cli) struct NetworkFlowsArguments {
    /// The output format; `nftables` resolves all host names to IP addresses
    #[arg(long, value_enum, default_value = "table")]
    format: FlowOutputFormat,
    #[command(flatten)]
    topology: TopologyFileArguments,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum FlowOutputFormat {
    Table,
    Csv,
    Nftables,
}

pub(super) fn run(arguments: &NetworkFlowsArguments) -> Result<(), CliError> {
    let mesh = load_topology(arguments.topology.path())?;
    let flows = mesh.network_flows();

    let mut out = io::BufWriter::new(io::stdout().lock());
    match arguments.format {
        FlowOutputFormat::Table => write_table(&mut out, &flows, &TerminalCapabilities::from_stdout())?,
        FlowOutputFormat::Csv => write_csv(&mut out, &flows)?,
        FlowOutputFormat::Nftables => {
            let mut dns_cache = HashMap::new();
            write_nftables(&mut out, &mesh.name, &flows, |host| {
                dns_cache
                    .entry(host.to_owned())
                    .or_insert_with(|| resolve_non_loopback_ips(host))
                    .clone()
            })?;
        }
    }
    out.flush()?;
    Ok(())
}

/// Formats the two ends of a connection. A source that is not a node is shown as "clients".
fn format_flow_ends(flow: &NetworkFlow<'_>) -> String {
    format!("{} -> {}", flow.from.unwrap_or("clients"), flow.to)
}

fn write_table(
    out: &mut impl Write,
    flows: &[NetworkFlow<'_>],
    screen: &TerminalCapabilities,
) -> io::Result<()> {
    let mut rows = Vec::new();
    for flow in flows {
        rows.push(vec![
            TableCell::text(flow.from_host.or(flow.from).unwrap_or("clients")),
            TableCell::text(flow.to_host.as_deref().unwrap_or(flow.to)),
            TableCell::text(format!("{}/{}", flow.port, flow.protocol)),
            TableCell::text(format!("{} ({})", format_flow_ends(flow), flow.purpose)),
        ]);
    }

    let headings = ["FROM", "TO", "PORT", "FOR"];
    if rows.is_empty() {
        return writeln!(out, "{}", headings.join("  "));
    }
    out.write_all(screen.format_table(&headings, &rows).as_bytes())
}

/// Writes CSV without quoting, because the topology allows no commas or quotes in names and hosts.
fn write_csv(out: &mut impl Write, flows: &[NetworkFlow<'_>]) -> io::Result<()> {
    writeln!(out, "from,from_host,to,to_host,port,protocol,purpose")?;
    for flow in flows {
        let from = flow.from.unwrap_or("clients");
        let from_host = flow.from_host.unwrap_or_default();
        let to = flow.to;
        let to_host = flow.to_host.as_deref().unwrap_or_default();
        let purpose = flow.purpose.replace(", ", " + ");
        writeln!(out, "{from},{from_host},{to},{to_host},{},{},{purpose}", flow.port, flow.protocol)?;
    }
    Ok(())
}

/// Writes a chain that the firewall's own chains can jump to. A connection whose addresses are not known becomes a
/// comment.
fn write_nftables(
    out: &mut impl Write,
    mesh: &str,
    flows: &[NetworkFlow<'_>],
    mut resolve: impl FnMut(&str) -> Vec<IpAddr>,
) -> io::Result<()> {
    writeln!(
        out,
        "#!/usr/sbin/nft -f
# Connections required by mesh {mesh}. Add `jump packetboat` to the firewall chains that filter them.
# Those chains also need a rule for return traffic: ct state established,related accept
table inet filter {{
\tchain packetboat {{
\t}}
}}
flush chain inet filter packetboat
table inet filter {{
\tchain packetboat {{"
    )?;

    for flow in flows {
        let from = flow.from_host.map(&mut resolve);
        let to = flow.to_host.as_deref().map(&mut resolve).unwrap_or_default();
        for rule in nftables_rules(flow, from.as_deref(), &to) {
            writeln!(out, "\t\t{rule}")?;
        }
    }

    writeln!(out, "\t}}\n}}")
}

/// Returns one rule per IP version. `from` is `None` if the topology does not specify the source host.
fn nftables_rules(flow: &NetworkFlow<'_>, from: Option<&[IpAddr]>, to: &[IpAddr]) -> Vec<String> {
    let mut comment = format_flow_ends(flow);
    comment.truncate(MAX_COMMENT_BYTES);
    let suffix = format!("{} dport {} accept comment \"{comment}\"", flow.protocol, flow.port);

    let mut rules = Vec::new();
    for (family, is_ipv4) in [("ip", true), ("ip6", false)] {
        let Some(destinations) = format_address_set(to, is_ipv4) else {
            continue;
        };
        let Some(from) = from else {
            rules.push(format!("# {family} saddr ADD_THE_SOURCE {family} daddr {destinations} {suffix}"));
            continue;
        };
        if let Some(sources) = format_address_set(from, is_ipv4) {
            rules.push(format!("{family} saddr {sources} {family} daddr {destinations} {suffix}"));
        }
    }

    if rules.is_empty() {
        let hosts = match (flow.from_host, flow.to_host.as_deref()) {
            (Some(from_host), Some(to_host)) => format!("{from_host} or {to_host}"),
            (Some(host), None) | (None, Some(host)) => host.to_owned(),
            (None, None) => String::new(),
        };
        return vec![format!(
            "# no rule for {comment}, port {}/{}: no known address for {hosts}",
            flow.port, flow.protocol
        )];
    }
    rules
}

/// Formats the addresses of one IP version in nftables syntax. Returns `None` if there are none.
fn format_address_set(addresses: &[IpAddr], is_ipv4: bool) -> Option<String> {
    let elements: Vec<_> = addresses
        .iter()
        .filter(|ip| ip.is_ipv4() == is_ipv4)
        .map(IpAddr::to_string)
        .collect();
    match elements.as_slice() {
        [] => None,
        [address] => Some(address.clone()),
        _ => Some(format!("{{ {} }}", elements.join(", "))),
    }
}

/// Resolves a host name, returning an empty list on failure. Skips loopback addresses, because Debian maps the local
/// host name to one.
fn resolve_non_loopback_ips(host: &str) -> Vec<IpAddr> {
    let Ok(addresses) = (host, 0).to_socket_addrs() else {
        return Vec::new();
    };

    let mut ips: Vec<_> = addresses.map(|address| address.ip()).collect();
    ips.retain(|ip| !ip.is_loopback());
    ips.sort_unstable();
    ips.dedup();
    ips
}

#[cfg(test)]
mod tests {
    use ::topology::Topology;

    use super::*;

    #[test]
    fn a_rule_names_both_ends_or_is_a_comment() {
        let text = "mesh: m
brokers: { mq: { urls: [stomp://mq] } }
agents:
  us: { host: us, forward: { to: mq } }
  eu: { host: eu, open: true, listen: { graphite: 0.0.0.0:2003 }, forward: { name: g, to: graphite://gone } }";
        let mesh = Topology::parse(text).unwrap();
        let addresses = |host: &str| -> Vec<IpAddr> {
            let addresses: &[&str] = match host {
                "us" => &["10.0.0.1", "2001:db8::1"],
                "eu" => &["10.0.0.2"],
                "mq" => &["10.0.0.3", "10.0.0.4", "2001:db8::3"],
                _ => &[],
            };
            addresses.iter().map(|address| address.parse().unwrap()).collect()
        };

        let mut output = Vec::new();
        write_nftables(&mut output, "m", &mesh.network_flows(), addresses).unwrap();
        let output = String::from_utf8(output).unwrap();

        let rules: Vec<_> = output.lines().filter_map(|line| line.strip_prefix("\t\t")).collect();
        let expected = [
            "ip saddr 10.0.0.1 ip daddr { 10.0.0.3, 10.0.0.4 } tcp dport 61613 accept comment \"us -> mq\"",
            "ip6 saddr 2001:db8::1 ip6 daddr 2001:db8::3 tcp dport 61613 accept comment \"us -> mq\"",
            "# no rule for eu -> Graphite, port 2003/tcp: no known address for eu or gone",
            "# ip saddr ADD_THE_SOURCE ip daddr 10.0.0.2 tcp dport 2003 accept comment \"clients -> eu\"",
            "# ip saddr ADD_THE_SOURCE ip daddr 10.0.0.2 udp dport 2003 accept comment \"clients -> eu\"",
        ];
        assert_eq!(rules, expected);
    }
}
