//! `packetboat topology route`: traces the route of a metric, hop by hop.

mod aggregates;

use std::io::{self, BufRead, Write};

use ::topology::model::Mesh;
use ::topology::route::{
    HopKind, MetricRoute, MetricRouteWaypoint, NodeRuleEffect, RouteHop, RouteOutcome, RouteTracer,
};
use anyhow::{Context, anyhow};
use clap::Args;
use forwarder::Clock;
use line::ValidatedLines;

use self::aggregates::{TracedResult, outcome_with_results, trace_results, write_aggregation};
use crate::cli::escape::EscapedLine;
use crate::cli::pipe::decode_stream;
use crate::cli::topology::TopologyFileArguments;
use crate::cli::{CliError, load_topology, wrap};

#[derive(Debug, Args)]
pub(in crate::cli) struct RouteTraceArguments {
    /// The metric name, or `-` to read one name or metric per line from standard input. With `-`, each output line has
    /// four tab-separated fields: name, outcome (`arrives`, `dropped`, `waits` or `refused`), destinations and links.
    /// If rules rename the metric, a fifth field lists the new names. If aggregates match, a sixth field lists
    /// their results, and the outcome is `aggregated` if these arrive instead of the metric
    name: String,
    /// The agent that first receives the metric; defaults to all agents
    #[arg(long, value_name = "AGENT")]
    from: Option<String>,
    /// The queue that the metric is sent to; defaults to the topology's default queue
    #[arg(long)]
    queue: Option<String>,
    #[command(flatten)]
    topology: TopologyFileArguments,
}

pub(super) fn run(arguments: &RouteTraceArguments) -> Result<(), CliError> {
    let mesh = load_topology(arguments.topology.path())?;
    let agents = match &arguments.from {
        Some(name) => {
            let agent = mesh
                .agent(name)
                .map_err(|error| CliError::no_such_node(arguments.topology.path(), &error))?;
            vec![agent]
        }
        None => mesh.agents.iter().collect(),
    };
    let queue = resolve_queue(&mesh, arguments.queue.as_deref())?;

    let hops = RouteTracer::new(&mesh);
    let trace = |name: &str| {
        hops.trace(
            agents
                .iter()
                .map(|agent| MetricRouteWaypoint::Queue { node: &agent.name, queue }),
            name,
        )
    };

    if arguments.name == "-" {
        let mut out = io::stdout().lock();
        for line in io::BufReader::new(decode_stream(io::stdin())).split(b'\n') {
            let line = line.context("cannot read standard input")?;
            let line = line.trim_ascii();
            match parse_metric_name(line) {
                Some(name) => {
                    let route = trace(&name);
                    let results = trace_results(&hops, &route, is_valid_name);
                    writeln!(out, "{}", format_route_as_tsv(&name, Some(&route), &results))?;
                }
                None if line.is_empty() => {}
                None => writeln!(out, "{}", format_route_as_tsv(&String::from_utf8_lossy(line), None, &[]))?,
            }
        }
        return Ok(());
    }

    let name = &*arguments.name;
    if parse_metric_name(name.as_bytes()).as_deref() != Some(name) {
        let name = EscapedLine(name);
        return Err(anyhow!(
            "`{name}` is not a valid metric name; use a name without whitespace or control characters"
        )
        .into());
    }

    let mut out = wrap::stdout();
    let route = trace(name);
    write_route(&mut out, name, queue, &route)?;

    for result in trace_results(&hops, &route, is_valid_name) {
        let title = format!("the result {} of {}", EscapedLine(&result.name), result.agent);
        writeln!(out)?;
        match &result.route {
            Some(route) => write_route(&mut out, &title, queue, route)?,
            None => writeln!(out, "{title} is not written: its name is empty or invalid; correct `outputs`")?,
        }
    }
    Ok(())
}

fn is_valid_name(name: &str) -> bool {
    parse_metric_name(name.as_bytes()).is_some()
}

fn resolve_queue<'m>(mesh: &'m Mesh, name: Option<&str>) -> anyhow::Result<&'m str> {
    let Some(name) = name else { return Ok(&mesh.queue) };
    let known_queues: Vec<&str> = mesh.queues.iter().map(|queue| &*queue.name).collect();
    let queue = known_queues.iter().find(|queue| **queue == name);
    queue.copied().with_context(|| {
        format!("unknown queue `{name}`; agents only accept metrics for {}", known_queues.join(", "))
    })
}

/// The name under which an agent accepts `line`, which is a name or a whole metric.
fn parse_metric_name(line: &[u8]) -> Option<String> {
    // A bare name needs a value and a timestamp to pass validation.
    let suffix: &[u8] = if line::field_count(line) == 1 { b" 0 -1" } else { b"" };
    let mut validated = ValidatedLines::default();
    line::validate_lines(&[line, suffix].concat(), Clock::system().now_seconds(), &mut validated);
    validated
        .names()
        .next()
        .map(|name| String::from_utf8_lossy(name).into_owned())
}

/// Formats the machine-readable result. `route` is `None` for an invalid line, which every agent rejects.
fn format_route_as_tsv(name: &str, route: Option<&MetricRoute<'_>>, results: &[TracedResult<'_>]) -> String {
    let outcome = match route.map_or(RouteOutcome::Rejected, |route| outcome_with_results(route, results)) {
        RouteOutcome::Delivered => "arrives",
        RouteOutcome::Aggregated => "aggregated",
        RouteOutcome::Dropped => "dropped",
        RouteOutcome::Queued => "waits",
        RouteOutcome::Rejected => "refused",
    };

    let mut ends = Vec::new();
    let mut links = Vec::new();
    let mut new_names = Vec::new();
    if let Some(route) = route {
        ends.extend(route.destinations.iter().map(ToString::to_string));
        new_names.extend(
            route
                .rule_effects
                .iter()
                .filter_map(|effect| effect.new_name.as_deref()),
        );
        for hop in &route.hops {
            if let HopKind::Link(link) = hop.kind {
                links.push(format!("{}/{}", hop.from, link.name));
            }
            if let Some(new_name) = hop.new_name.as_deref() {
                new_names.push(new_name);
            }
        }
    }
    new_names.retain(|new_name| *new_name != name);
    new_names.dedup();

    let mut line = format!("{}\t{outcome}\t{}\t{}", EscapedLine(name), ends.join(","), links.join(","));
    if !new_names.is_empty() || !results.is_empty() {
        line += &format!("\t{}", new_names.join(","));
    }
    if !results.is_empty() {
        let result_names: Vec<_> = results.iter().map(|result| &*result.name).collect();
        line += &format!("\t{}", result_names.join(","));
    }
    line
}

/// Writes one line for each hop, and one for each place where the metric is stuck.
fn write_route(out: &mut impl Write, name: &str, queue: &str, route: &MetricRoute<'_>) -> io::Result<()> {
    let outcome = match route.outcome() {
        RouteOutcome::Delivered => "reaches the database",
        RouteOutcome::Aggregated => "is aggregated",
        RouteOutcome::Dropped => "does not reach every destination: a rule drops it",
        RouteOutcome::Queued => "does not reach every destination: it stays in a queue",
        RouteOutcome::Rejected => "does not reach every destination: a node rejects it",
    };
    writeln!(out, "{name} {outcome}")?;
    write_hops(out, queue, &route.hops)?;

    for NodeRuleEffect { node, rules, new_name: name } in &route.rule_effects {
        let rules = rules
            .iter()
            .map(|rule| format!("`{rule}`"))
            .collect::<Vec<_>>()
            .join(", then ");
        match name {
            Some(name) => writeln!(out, "RULE     on {node}: {rules} passes it on as {name}")?,
            None => writeln!(out, "DROPPED  by {node}: {rules}")?,
        }
    }

    for aggregation in &route.aggregations {
        write_aggregation(out, aggregation)?;
    }

    for end in &route.destinations {
        match end {
            MetricRouteWaypoint::Queue { node, queue } => writeln!(
                out,
                "WAITS    in {queue} of {node}: no link forwards it, and no node in this topology consumes it"
            )?,
            MetricRouteWaypoint::DeadLetters { node, user: None } => writeln!(
                out,
                "REFUSED  by {node}: add a matching prefix to its `prefixes`, or rename the metric in its `rules`"
            )?,
            MetricRouteWaypoint::DeadLetters { node, user: Some(user) } => writeln!(
                out,
                "REFUSED  by {node}: user `{user}` is not allowed to send this name; add a matching prefix to the \
                 user's `prefixes`"
            )?,
            MetricRouteWaypoint::Subscribers(node) => writeln!(
                out,
                "KEPT     by {node}: a copy is queued for subscribers; if there are none, remove `serve` from {node}"
            )?,
            MetricRouteWaypoint::Dropped(node) => {
                let is_explained = route
                    .rule_effects
                    .iter()
                    .any(|effect| effect.node == *node && effect.new_name.is_none());
                if !is_explained {
                    writeln!(out, "DROPPED  by {node}: the `rules` of its links leave no route for it")?;
                }
            }
            MetricRouteWaypoint::Database(..)
            | MetricRouteWaypoint::Consumer(_)
            | MetricRouteWaypoint::Aggregated(_) => {}
        }
    }
    Ok(())
}

/// Writes the hops in aligned columns. A queue is named only if it differs from `initial_queue`.
fn write_hops(out: &mut impl Write, initial_queue: &str, hops: &[RouteHop<'_>]) -> io::Result<()> {
    let format_stop = |stop: &MetricRouteWaypoint<'_>| match stop {
        MetricRouteWaypoint::Queue { node, queue } if *queue != initial_queue => format!("{node} ({queue})"),
        _ => stop.to_string(),
    };

    let mut rows = Vec::new();
    for hop in hops {
        let action = match hop.kind {
            HopKind::Link(link) => format!("over link {} to", link.name),
            HopKind::Fetch => "is drained by".to_owned(),
            HopKind::Write => "writes to".to_owned(),
        };
        let mut to = hop.to.iter().map(format_stop).collect::<Vec<_>>().join(" or ");
        if let Some(name) = &hop.new_name {
            to += &format!(", as {name}");
        }
        rows.push((format_stop(&hop.from), action, to));
    }

    let from_width = rows.iter().map(|(from, ..)| from.len()).max().unwrap_or(0);
    let action_width = rows.iter().map(|(_, action, _)| action.len()).max().unwrap_or(0);
    for (from, action, to) in rows {
        writeln!(out, "  {from:from_width$}  {action:action_width$}  {to}")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use ::topology::Topology;
    use pipeline::links::{AgentBacklogs, BacklogRecipient};

    use super::*;

    #[test]
    fn a_whole_metric_is_judged_as_a_whole() {
        for line in ["web.load", "web.load 1", "web.load\t1 1700000000"] {
            assert_eq!(parse_metric_name(line.as_bytes()).as_deref(), Some("web.load"), "{line}");
        }
        for line in [&b"web load"[..], b"web load 1 1700000000", b"web.load 1,5", b"caf\xe9", b""] {
            assert_eq!(parse_metric_name(line), None, "{line:?}");
        }
    }

    /// The first `disk` tag encodes a Prometheus label. Graphite never sees it, so it must not affect shard selection.
    #[test]
    fn a_ring_hashes_the_name_that_graphite_stores() {
        let mesh = Topology::parse("mesh: m\nagents: { a: { forward: { graphite: { ring: [x, y, z] } } } }")
            .unwrap();
        let hops = RouteTracer::new(&mesh);
        let ends = |name: String| {
            hops.trace([MetricRouteWaypoint::Queue { node: "a", queue: &mesh.queue }], &name)
                .destinations
        };

        for number in 0..20 {
            let labelled = format!("free{number};disk=|disk=my%20disk;disk=my_disk");
            assert_eq!(ends(labelled), ends(format!("free{number};disk=my_disk")));
        }
    }

    /// The result must match the router of a running agent.
    #[test]
    fn a_route_agrees_with_the_router_of_each_agent() {
        let text = "mesh: m
queues: [/queue/b]
brokers: { eu: { urls: [stomp://eu] } }
agents:
  a:
    serve: true
    forward:
      - { to: eu, name: one, match: [a.*, b.**] }
      - { to: eu, name: rest }
      - { to: eu, name: two, match: a.**, queue: /queue/graphite }
      - { to: eu, name: copy, queue: /queue/b }
      - { to: eu, name: all, match: '**', queue: /queue/b }";
        let mesh = Topology::parse(text).unwrap_or_else(|errors| panic!("{errors}"));
        let agent = &mesh.agents[0];
        let hops = RouteTracer::new(&mesh);
        let backlogs = AgentBacklogs::from_topology(&mesh.context_for_node("a"), agent);

        for (number, queue) in mesh.queues.iter().enumerate() {
            for name in ["a.x", "a.x.y", "b", "b.x", "c", "a.x;tag=b"] {
                let line = format!("{name} 1 1\n");
                let chunk = &backlogs.router.route_canonical_lines(number, line.as_bytes())[0];
                let links = &backlogs.router.link_sets()[chunk.link_set].links;
                let router_links = links.iter().filter_map(|&link| match &backlogs.all[link].drained_by {
                    BacklogRecipient::Link { link, .. } => Some(&agent.forward[*link].name),
                    BacklogRecipient::Subscribers => None,
                });

                let next_hops =
                    hops.next_hops(&MetricRouteWaypoint::Queue { node: "a", queue: &queue.name }, name);
                let traced_links = next_hops.iter().filter_map(|hop| match hop.kind {
                    HopKind::Link(link) => Some(&link.name),
                    HopKind::Fetch | HopKind::Write => None,
                });
                assert_eq!(
                    traced_links.collect::<Vec<_>>(),
                    router_links.collect::<Vec<_>>(),
                    "{name} on {}",
                    queue.name
                );
            }
        }
    }
}
