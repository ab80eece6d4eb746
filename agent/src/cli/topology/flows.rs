//! `packetboat topology flows`: lists the network connections that a mesh requires.

use std::collections::HashMap;
use std::io::{self, Write};
use std::net::{IpAddr, ToSocketAddrs};

use ::topology::flows::Flow;
use clap::{Args, ValueEnum};

use crate::cli::topology::TopologyFile;
use crate::cli::{Failure, load};

/// Maximum comment length in nftables.
const COMMENT_BYTES_MAX: usize = 127;

#[derive(Debug, Args)]
pub(in crate::cli) struct FlowsArguments {
    /// The output format; `nftables` resolves all host names to IP addresses
    #[arg(long, value_enum, default_value = "table")]
    format: Format,
    #[command(flatten)]
    topology: TopologyFile,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Format {
    Table,
    Csv,
    Nftables,
}

pub(super) fn run(arguments: &FlowsArguments) -> Result<(), Failure> {
    let mesh = load(arguments.topology.path())?;
    let (flows, mut out) = (mesh.flows(), io::BufWriter::new(io::stdout().lock()));
    match arguments.format {
        Format::Table => table(&mut out, &flows)?,
        Format::Csv => csv(&mut out, &flows)?,
        Format::Nftables => {
            let mut known = HashMap::new();
            nftables(&mut out, &mesh.name, &flows, |host| {
                known.entry(host.to_owned()).or_insert_with(|| addresses(host)).clone()
            })?;
        }
    }
    out.flush()?;
    Ok(())
}

/// Formats the two ends of a connection. A source that is not a node is shown as "clients".
fn parties(flow: &Flow<'_>) -> String {
    format!("{} -> {}", flow.from.unwrap_or("clients"), flow.to)
}

fn table(out: &mut impl Write, flows: &[Flow<'_>]) -> io::Result<()> {
    let row = |flow: &Flow<'_>| {
        let from = flow.from_host.or(flow.from).unwrap_or("clients").to_owned();
        let to = flow.to_host.as_deref().unwrap_or(flow.to).to_owned();
        [
            from,
            to,
            format!("{}/{}", flow.port, flow.protocol),
            format!("{} ({})", parties(flow), flow.purpose),
        ]
    };
    let head = ["FROM", "TO", "PORT", "FOR"].map(str::to_owned);
    let rows: Vec<_> = std::iter::once(head).chain(flows.iter().map(row)).collect();
    let [from_width, to_width, port_width, _] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    for [from, to, port, purpose] in rows {
        writeln!(out, "{from:from_width$}  {to:to_width$}  {port:port_width$}  {purpose}")?;
    }
    Ok(())
}

/// Writes CSV without quoting, because the topology allows no commas or quotes in names and hosts.
fn csv(out: &mut impl Write, flows: &[Flow<'_>]) -> io::Result<()> {
    writeln!(out, "from,from_host,to,to_host,port,protocol,purpose")?;
    for flow in flows {
        let (from, to) = (flow.from.unwrap_or("clients"), flow.to);
        let (from_host, to_host) =
            (flow.from_host.unwrap_or_default(), flow.to_host.as_deref().unwrap_or_default());
        let purpose = flow.purpose.replace(", ", " + ");
        writeln!(out, "{from},{from_host},{to},{to_host},{},{},{purpose}", flow.port, flow.protocol)?;
    }
    Ok(())
}

/// Writes a chain that the firewall's own chains can jump to. A connection whose addresses are not known becomes a
/// comment.
fn nftables(
    out: &mut impl Write,
    mesh: &str,
    flows: &[Flow<'_>],
    mut addresses: impl FnMut(&str) -> Vec<IpAddr>,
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
        let (from, to) = (flow.from_host.map(&mut addresses), flow.to_host.as_deref().map(&mut addresses));
        let rules = rules(flow, from.as_deref(), to.as_deref().unwrap_or_default());
        for rule in rules {
            writeln!(out, "\t\t{rule}")?;
        }
    }
    writeln!(out, "\t}}\n}}")
}

/// Returns one rule per IP version. `from` is `None` if the topology does not specify the source host.
fn rules(flow: &Flow<'_>, from: Option<&[IpAddr]>, to: &[IpAddr]) -> Vec<String> {
    let mut comment = parties(flow);
    comment.truncate(COMMENT_BYTES_MAX);
    let end = format!("{} dport {} accept comment \"{comment}\"", flow.protocol, flow.port);
    let set = |all: &[IpAddr], is_v4: bool| {
        let those: Vec<_> = all.iter().filter(|ip| ip.is_ipv4() == is_v4).map(IpAddr::to_string).collect();
        match &*those {
            [] => None,
            [only] => Some(only.clone()),
            several => Some(format!("{{ {} }}", several.join(", "))),
        }
    };
    let rule = |(is_v4, family): (bool, &str)| {
        let to = set(to, is_v4)?;
        Some(match from {
            None => format!("# {family} saddr ADD_THE_SOURCE {family} daddr {to} {end}"),
            Some(from) => format!("{family} saddr {} {family} daddr {to} {end}", set(from, is_v4)?),
        })
    };
    let rules: Vec<_> = [(true, "ip"), (false, "ip6")].into_iter().filter_map(rule).collect();
    if rules.is_empty() {
        let hosts =
            [flow.from_host, flow.to_host.as_deref()].into_iter().flatten().collect::<Vec<_>>().join(" or ");
        return vec![format!(
            "# no rule for {comment}, port {}/{}: no known address for {hosts}",
            flow.port, flow.protocol
        )];
    }
    rules
}

/// Resolves a host name, returning an empty list on failure. Skips loopback addresses, because Debian maps the local
/// host name to one.
fn addresses(host: &str) -> Vec<IpAddr> {
    let found =
        (host, 0).to_socket_addrs().map(|found| found.map(|address| address.ip()).collect::<Vec<_>>());
    let mut found = found.unwrap_or_default();
    found.retain(|ip| !ip.is_loopback());
    found.sort_unstable();
    found.dedup();
    found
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
        let mut written = Vec::new();
        nftables(&mut written, "m", &mesh.flows(), addresses).unwrap();
        let written = String::from_utf8(written).unwrap();
        let rules: Vec<_> = written.lines().filter_map(|line| line.strip_prefix("\t\t")).collect();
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
