//! `packetboat topology route`: traces the route of a metric, hop by hop.

use std::io::{self, BufRead, Write};

use ::topology::model::Mesh;
use ::topology::route::{Hop, Hops, Outcome, Route, Ruled, Stop, Way};
use ::topology::text::without_mark;
use anyhow::{Context, anyhow};
use clap::Args;
use forwarder::Clock;
use line::Checked;

use crate::cli::one_line::OneLine;
use crate::cli::topology::TopologyFile;
use crate::cli::{Failure, load};

#[derive(Debug, Args)]
pub(in crate::cli) struct RouteArguments {
    /// The metric name, or `-` to read one name or metric per line from standard input. With `-`, each output line has
    /// four tab-separated fields: name, outcome (`arrives`, `dropped`, `waits` or `refused`), destinations and links.
    /// If rules rename the metric, a fifth field lists the new names
    name: String,
    /// The agent that first receives the metric; defaults to all agents
    #[arg(long, value_name = "AGENT")]
    from: Option<String>,
    /// The queue that the metric is sent to; defaults to the topology's default queue
    #[arg(long)]
    queue: Option<String>,
    #[command(flatten)]
    topology: TopologyFile,
}

pub(super) fn run(arguments: &RouteArguments) -> Result<(), Failure> {
    let mesh = load(arguments.topology.path())?;
    let agents = match &arguments.from {
        Some(name) => {
            vec![
                mesh.agent(name)
                    .map_err(|missing| Failure::wrong_node(arguments.topology.path(), &missing))?,
            ]
        }
        None => mesh.agents.iter().collect(),
    };
    let queue = queue(&mesh, arguments.queue.as_deref())?;
    let (hops, mut out) = (Hops::of(&mesh), io::stdout().lock());
    let route =
        |name: &str| hops.route(agents.iter().map(|agent| Stop::Queue { node: &agent.name, queue }), name);
    if arguments.name == "-" {
        for line in io::stdin().lock().split(b'\n') {
            let line = line.context("cannot read standard input")?;
            let line = without_mark(&line).trim_ascii();
            match accepted_name(line) {
                Some(name) => writeln!(out, "{}", fields(&name, Some(&route(&name))))?,
                None if line.is_empty() => {}
                None => writeln!(out, "{}", fields(&String::from_utf8_lossy(line), None))?,
            }
        }
        return Ok(());
    }
    let name = &*arguments.name;
    if accepted_name(name.as_bytes()).as_deref() != Some(name) {
        let name = OneLine(name);
        return Err(anyhow!(
            "`{name}` is not a valid metric name; use a name without whitespace or control characters"
        )
        .into());
    }
    show(&mut out, name, queue, &route(name))?;
    Ok(())
}

fn queue<'m>(mesh: &'m Mesh, asked: Option<&str>) -> anyhow::Result<&'m str> {
    let Some(asked) = asked else { return Ok(&mesh.queue) };
    let known: Vec<&str> = mesh.queues.iter().map(|queue| &*queue.name).collect();
    let found = known.iter().find(|queue| **queue == asked);
    found.copied().with_context(|| {
        format!("unknown queue `{asked}`; agents only accept metrics for {}", known.join(", "))
    })
}

/// The name under which an agent accepts `line`, which is a name or a whole metric.
fn accepted_name(line: &[u8]) -> Option<String> {
    let rest: &[u8] = if line::field_count(line) == 1 { b" 0 -1" } else { b"" };
    let mut checked = Checked::default();
    line::check(&[line, rest].concat(), Clock::system().now_seconds(), &mut checked);
    checked.names().next().map(|name| String::from_utf8_lossy(name).into_owned())
}

/// Formats the machine-readable result. `route` is `None` for an invalid line, which every agent rejects.
fn fields(name: &str, route: Option<&Route<'_>>) -> String {
    let outcome = match route.map_or(Outcome::Refused, Route::outcome) {
        Outcome::Arrives => "arrives",
        Outcome::Dropped => "dropped",
        Outcome::Waits => "waits",
        Outcome::Refused => "refused",
    };
    let ends: Vec<_> = route.iter().flat_map(|route| &route.ends).map(ToString::to_string).collect();
    let link = |hop: &Hop<'_>| match hop.way {
        Way::Link(link) => Some(format!("{}/{}", hop.from, link.name)),
        Way::Fetch | Way::Write => None,
    };
    let links: Vec<_> = route.iter().flat_map(|route| &route.hops).filter_map(link).collect();
    let names = route.iter().flat_map(|route| &route.ruled).filter_map(|ruled| ruled.name.as_deref());
    let of_links = route.iter().flat_map(|route| &route.hops).filter_map(|hop| hop.new_name.as_deref());
    let mut names: Vec<_> = names.chain(of_links).filter(|new| *new != name).collect();
    names.dedup();
    let names = if names.is_empty() { String::new() } else { format!("\t{}", names.join(",")) };
    format!("{}\t{outcome}\t{}\t{}{names}", OneLine(name), ends.join(","), links.join(","))
}

/// Writes one line for each hop, and one for each place where the metric is stuck.
fn show(out: &mut impl Write, name: &str, queue: &str, route: &Route<'_>) -> io::Result<()> {
    let outcome = match route.outcome() {
        Outcome::Arrives => "reaches the database",
        Outcome::Dropped => "does not reach every destination: a rule drops it",
        Outcome::Waits => "does not reach every destination: it stays in a queue",
        Outcome::Refused => "does not reach every destination: a node rejects it",
    };
    writeln!(out, "{name} {outcome}")?;
    let place = |stop: &Stop<'_>| match stop {
        Stop::Queue { node, queue: there } if *there != queue => format!("{node} ({there})"),
        _ => stop.to_string(),
    };
    let row = |hop: &Hop<'_>| {
        let way = match hop.way {
            Way::Link(link) => format!("over link {} to", link.name),
            Way::Fetch => "is drained by".to_owned(),
            Way::Write => "writes to".to_owned(),
        };
        let new_name = hop.new_name.as_ref().map(|name| format!(", as {name}")).unwrap_or_default();
        (place(&hop.from), way, hop.to.iter().map(place).collect::<Vec<_>>().join(" or ") + &new_name)
    };
    let rows: Vec<_> = route.hops.iter().map(row).collect();
    let from_width = rows.iter().map(|(from, ..)| from.len()).max().unwrap_or(0);
    let way_width = rows.iter().map(|(_, way, _)| way.len()).max().unwrap_or(0);
    for (from, way, to) in rows {
        writeln!(out, "  {from:from_width$}  {way:way_width$}  {to}")?;
    }
    for Ruled { node, rules, name } in &route.ruled {
        let rules = rules.iter().map(|rule| format!("`{rule}`")).collect::<Vec<_>>().join(", then ");
        match name {
            Some(name) => writeln!(out, "RULE     on {node}: {rules} passes it on as {name}")?,
            None => writeln!(out, "DROPPED  by {node}: {rules}")?,
        }
    }
    for end in &route.ends {
        match end {
            Stop::Queue { node, queue } => writeln!(
                out,
                "WAITS    in {queue} of {node}: no link forwards it, and no node in this topology consumes it"
            )?,
            Stop::DeadLetters { node, user } => writeln!(
                out,
                "REFUSED  by {node}: user `{user}` is not allowed to send this name; add a matching prefix to the \
                 user's `prefixes`"
            )?,
            Stop::Subscribers(node) => writeln!(
                out,
                "KEPT     by {node}: a copy is queued for subscribers; if there are none, remove `serve` from {node}"
            )?,
            Stop::Dropped(node) if !route.ruled.iter().any(|it| it.node == *node && it.name.is_none()) => {
                writeln!(out, "DROPPED  by {node}: the `rules` of its links leave no route for it")?;
            }
            Stop::Database(..) | Stop::Consumer(_) | Stop::Dropped(_) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use ::topology::Topology;

    use super::*;
    use crate::links::backlogs::{Backlogs, DrainedBy};

    #[test]
    fn a_whole_metric_is_judged_as_a_whole() {
        for line in ["web.load", "web.load 1", "web.load\t1 1700000000"] {
            assert_eq!(accepted_name(line.as_bytes()).as_deref(), Some("web.load"), "{line}");
        }
        for line in [&b"web load"[..], b"web load 1 1700000000", b"web.load 1,5", b"caf\xe9", b""] {
            assert_eq!(accepted_name(line), None, "{line:?}");
        }
    }

    /// The first `disk` tag encodes a Prometheus label. Graphite never sees it, so it must not affect shard selection.
    #[test]
    fn a_ring_hashes_the_name_that_graphite_stores() {
        let mesh = Topology::parse("mesh: m\nagents: { a: { forward: { graphite: { ring: [x, y, z] } } } }")
            .unwrap();
        let hops = Hops::of(&mesh);
        let ends = |name: String| hops.route([Stop::Queue { node: "a", queue: &mesh.queue }], &name).ends;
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
        let mesh = Topology::parse(text).unwrap_or_else(|faults| panic!("{faults}"));
        let (agent, hops) = (&mesh.agents[0], Hops::of(&mesh));
        let backlogs = Backlogs::of(&mesh.view("a"), agent);
        for (number, queue) in mesh.queues.iter().enumerate() {
            for name in ["a.x", "a.x.y", "b", "b.x", "c", "a.x;tag=b"] {
                let line = format!("{name} 1 1\n");
                let piece = &backlogs.router.pieces(number, line.as_bytes())[0];
                let links = &backlogs.router.link_sets()[piece.link_set].links;
                let routed = links.iter().filter_map(|&link| match &backlogs.all[link].drained_by {
                    DrainedBy::Link { link, .. } => Some(&agent.forward[*link].name),
                    DrainedBy::Subscribers => None,
                });
                let taken = hops.next(&Stop::Queue { node: "a", queue: &queue.name }, name);
                let taken = taken.iter().filter_map(|hop| match hop.way {
                    Way::Link(link) => Some(&link.name),
                    Way::Fetch | Way::Write => None,
                });
                assert_eq!(taken.collect::<Vec<_>>(), routed.collect::<Vec<_>>(), "{name} on {}", queue.name);
            }
        }
    }
}
