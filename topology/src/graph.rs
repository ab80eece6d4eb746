//! Renders a mesh as a left-to-right SVG diagram, with a box per node and an arrow per hop.

mod layout;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt::{self, Write};

use crate::model::{Agent, Mesh};
use crate::route::{Hop, Stop, Way};
use layout::{Layout, Point, Size};

/// The character width for names. The font is monospaced, so the text fits its box in every browser.
const NAME_CHAR: f64 = 8.0;
/// The character width for small text.
const NOTE_CHAR: f64 = 6.7;
const BOX_HEIGHT: f64 = 40.0;
const PADDING: f64 = 12.0;
const MARGIN: f64 = 20.0;
/// Maximum length of an arrow label, in characters. The tooltip shows the full text.
const LABEL_CHARS_MAX: usize = 24;

const STYLE: &str = "
    svg { background: #fff; font-family: ui-monospace, 'DejaVu Sans Mono', monospace; }
    text { fill: #1b1f24; font-size: 13px; }
    .note { fill: #57606a; font-size: 11px; }
    rect { fill: #f6f8fa; stroke: #8c959f; }
    .agent rect { fill: #ddf4ff; stroke: #0969da; }
    .consumer rect { fill: #dafbe1; stroke: #1a7f37; }
    .database rect { fill: #fff8c5; stroke: #9a6700; }
    path { fill: none; stroke: #57606a; stroke-width: 1.3; }
    marker path { fill: #57606a; stroke: none; }
    .fetch { stroke-dasharray: 5 4; }
    .label { paint-order: stroke; stroke: #fff; stroke-width: 4px; text-anchor: middle; }
    @media (prefers-color-scheme: dark) {
      svg { background: #0d1117; }
      text { fill: #e6edf3; }
      .note { fill: #9da7b3; }
      rect { fill: #21262d; stroke: #6e7681; }
      .agent rect { fill: #0c2d6b; stroke: #58a6ff; }
      .consumer rect { fill: #0f3d1c; stroke: #3fb950; }
      .database rect { fill: #4b2900; stroke: #d29922; }
      path { stroke: #9da7b3; }
      marker path { fill: #9da7b3; }
      .label { stroke: #0d1117; }
    }
  ";

/// A box in the diagram.
#[derive(Debug, PartialEq)]
struct Node {
    class: &'static str,
    name: String,
    note: String,
}

/// An arrow in the diagram. Links between the same two nodes share an arrow.
#[derive(Debug, PartialEq)]
struct Arrow {
    ends: (usize, usize),
    /// The next node opens the connection.
    is_fetched: bool,
    /// The patterns of the metrics it carries. Empty if it carries all metrics.
    patterns: Vec<String>,
    /// Tooltip descriptions: the links, or the node that fetches.
    ways: Vec<String>,
}

/// Renders a mesh as an SVG document.
pub fn svg(mesh: &Mesh) -> String {
    let (nodes, arrows) = parts(mesh);
    let mut document = String::new();
    // Writing into a String does not fail.
    _ = write(&mut document, mesh, &nodes, &arrows);
    document
}

/// The boxes and arrows of a mesh.
fn parts(mesh: &Mesh) -> (Vec<Node>, Vec<Arrow>) {
    let agents = mesh.agents.iter().map(|agent| (&*agent.name, agent)).collect();
    let mut boxes = Boxes { mesh, agents, nodes: Vec::new(), numbers: HashMap::new() };
    for agent in &mesh.agents {
        boxes.number(&Stop::Queue { node: &agent.name, queue: &mesh.queue });
    }
    let (mut arrows, mut places): (Vec<Arrow>, HashMap<_, usize>) = Default::default();
    let mut repeated = None;
    for hop in mesh.hops() {
        if let (Way::Link(link), Some(known)) = (hop.way, repeated)
            && std::ptr::eq(link, known)
        {
            continue;
        }
        // Unless a link leads to a broker, all its queues share their arrows.
        repeated = match hop.way {
            Way::Link(link) if link.to.iter().all(|to| boxes.agents.contains_key(&**to)) => Some(link),
            _ => None,
        };
        let from = boxes.number(&hop.from);
        for stop in &hop.to {
            let (ends, is_fetched) = ((from, boxes.number(stop)), hop.way == Way::Fetch);
            let (way, patterns) = way_and_patterns(&hop, stop);
            let place = *places.entry((ends, is_fetched)).or_insert(arrows.len());
            match arrows.get_mut(place) {
                None => arrows.push(Arrow { ends, is_fetched, patterns, ways: vec![way] }),
                Some(arrow) if arrow.ways.contains(&way) => {}
                Some(arrow) => {
                    arrow.ways.push(way);
                    // A link without a `match` is a catch-all, so the arrow needs no patterns.
                    let carries_all = arrow.patterns.is_empty() || patterns.is_empty();
                    arrow.patterns =
                        if carries_all { Vec::new() } else { [&*arrow.patterns, &patterns].concat() };
                }
            }
        }
    }
    (boxes.nodes, arrows)
}

/// Describes the hop to `stop`, and returns its patterns.
fn way_and_patterns(hop: &Hop<'_>, stop: &Stop<'_>) -> (String, Vec<String>) {
    match hop.way {
        Way::Link(link) => {
            (format!("link {}", link.name), link.takes.patterns.iter().map(ToString::to_string).collect())
        }
        Way::Fetch => (format!("{stop} fetches them"), Vec::new()),
        Way::Write => (format!("{} writes them", hop.from), Vec::new()),
    }
}

/// The boxes created so far.
struct Boxes<'m> {
    mesh: &'m Mesh,
    agents: HashMap<&'m str, &'m Agent>,
    nodes: Vec<Node>,
    numbers: HashMap<Stop<'m>, usize>,
}

impl<'m> Boxes<'m> {
    /// The box index for a stop. A broker has one box per queue, because metrics never move between its queues.
    fn number(&mut self, stop: &Stop<'m>) -> usize {
        let (agent, place) = match stop {
            Stop::Queue { node, .. } if self.agents.contains_key(node) => {
                (self.agents.get(node).copied(), Stop::Queue { node, queue: "" })
            }
            Stop::Database(_, endpoint) => (None, Stop::Database("", endpoint.clone())),
            _ => (None, stop.clone()),
        };
        match self.numbers.entry(place) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(free) => {
                self.nodes.push(node(self.mesh, stop, agent));
                *free.insert(self.nodes.len() - 1)
            }
        }
    }
}

/// Creates the box for a stop, which may be a queue of `agent`.
fn node(mesh: &Mesh, stop: &Stop<'_>, agent: Option<&Agent>) -> Node {
    let (class, note) = match stop {
        Stop::Consumer(_) | Stop::Dropped(_) => ("consumer", "consumer".to_owned()),
        Stop::Subscribers(_) => ("consumer", "not in the topology".to_owned()),
        Stop::Database(kind, _) => ("database", (*kind).to_owned()),
        Stop::Queue { queue, .. } | Stop::DeadLetters { user: queue, .. } => match agent {
            None if *queue == mesh.queue => ("broker", "broker".to_owned()),
            None => ("broker", format!("broker, {queue}")),
            Some(agent) => {
                let region = agent.region.as_ref().map(|region| format!(", {region}"));
                ("agent", format!("agent{}", region.unwrap_or_default()))
            }
        },
    };
    Node { class, name: stop.to_string(), note }
}

fn write(out: &mut String, mesh: &Mesh, nodes: &[Node], arrows: &[Arrow]) -> fmt::Result {
    let sizes: Vec<_> = nodes.iter().map(Node::size).collect();
    let ends: Vec<_> = arrows.iter().map(|arrow| arrow.ends).collect();
    let label_chars = arrows.iter().map(|arrow| arrow.label().chars().count()).max().unwrap_or(0);
    let gap = 70.0_f64.max(label_chars as f64 * NOTE_CHAR + 40.0);
    let Layout { centers, routes, size } = layout::lay_out(&sizes, &ends, gap);
    let legend = "dashed: the receiving node opens the connection";
    let width = size.width.max(legend.len() as f64 * NOTE_CHAR) + 2.0 * MARGIN;
    let height = size.height + 4.0 * MARGIN;
    writeln!(
        out,
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width:.0}" height="{height:.0}" viewBox="{:.0} {:.0} {width:.0} {height:.0}">"#,
        -MARGIN,
        -2.0 * MARGIN
    )?;
    let title = escaped(&mesh.name);
    writeln!(out, "  <title>Mesh {title}</title>\n  <style>{STYLE}</style>")?;
    writeln!(
        out,
        r#"  <defs><marker id="end" viewBox="0 0 8 8" refX="8" refY="4" markerWidth="8" markerHeight="8" orient="auto"><path d="M0 0L8 4L0 8z"/></marker></defs>"#
    )?;
    writeln!(out, r#"  <text x="0" y="-16">{title}</text>"#)?;
    for (arrow, route) in arrows.iter().zip(&routes) {
        arrow.write(out, nodes, route)?;
    }
    // Draw the labels after the arrows, so that no arrow covers them.
    for (arrow, route) in arrows.iter().zip(&routes) {
        if let ([from, to, ..], label) = (&**route, arrow.label())
            && !label.is_empty()
        {
            let (x, y) = ((from.x + to.x) / 2.0, (from.y + to.y) / 2.0 + 4.0);
            writeln!(out, r#"  <text class="note label" x="{x:.0}" y="{y:.0}">{}</text>"#, escaped(&label))?;
        }
    }
    for ((node, size), center) in nodes.iter().zip(&sizes).zip(&centers) {
        node.write(out, *size, *center)?;
    }
    if arrows.iter().any(|arrow| arrow.is_fetched) {
        let y = size.height + MARGIN;
        writeln!(out, r#"  <text class="note" x="0" y="{y:.0}">{legend}</text>"#)?;
    }
    writeln!(out, "</svg>")
}

impl Node {
    fn size(&self) -> Size {
        let chars = |text: &str| text.chars().count() as f64;
        let width = (chars(&self.name) * NAME_CHAR).max(chars(&self.note) * NOTE_CHAR) + 2.0 * PADDING;
        Size { width, height: BOX_HEIGHT }
    }

    fn write(&self, out: &mut String, Size { width, height }: Size, center: Point) -> fmt::Result {
        let (x, y) = (center.x - width / 2.0, center.y - height / 2.0);
        let (class, text_x) = (self.class, x + PADDING);
        writeln!(
            out,
            r#"  <g class="{class}"><rect x="{x:.0}" y="{y:.0}" width="{width:.0}" height="{height:.0}" rx="5"/><text x="{text_x:.0}" y="{:.0}">{}</text><text class="note" x="{text_x:.0}" y="{:.0}">{}</text></g>"#,
            y + 17.0,
            escaped(&self.name),
            y + 32.0,
            escaped(&self.note),
        )
    }
}

impl Arrow {
    /// The patterns, truncated to fit.
    fn label(&self) -> String {
        let text = self.patterns.join(" ");
        if text.chars().count() <= LABEL_CHARS_MAX {
            return text;
        }
        text.chars().take(LABEL_CHARS_MAX - 1).chain(['…']).collect()
    }

    fn write(&self, out: &mut String, nodes: &[Node], route: &[Point]) -> fmt::Result {
        let [from, to] = [self.ends.0, self.ends.1].map(|end| &nodes[end].name);
        let class = if self.is_fetched { r#" class="fetch""# } else { "" };
        write!(out, r#"  <path{class} marker-end="url(#end)" d=""#)?;
        for (number, point) in route.iter().enumerate() {
            let Point { x, y } = point;
            match number.checked_sub(1).map(|before| route[before]) {
                None => write!(out, "M{x:.0} {y:.0}")?,
                Some(before) => {
                    let middle = (before.x + x) / 2.0;
                    write!(out, "C{middle:.0} {:.0} {middle:.0} {y:.0} {x:.0} {y:.0}", before.y)?;
                }
            }
        }
        let ways = self.ways.join(", ");
        let patterns = self.patterns.join(" ");
        let what = if patterns.is_empty() { String::new() } else { format!(": {patterns}") };
        writeln!(out, r#""><title>{}</title></path>"#, escaped(&format!("{from} to {to}, {ways}{what}")))
    }
}

/// Escapes text for XML.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    #[test]
    fn every_node_has_a_box_and_every_hop_an_arrow() {
        let text = "mesh: m
queues: [/queue/b]
brokers: { eu: { urls: [stomp://eu] } }
agents:
  us: { host: us, region: 'A & <b>', forward: [{ to: eu }, { to: hub, name: hub, match: '\"<x>&.**' }] }
  hub: { host: hub, open: true, listen: { stomp: 0.0.0.0:1 }, collect: dmz, forward: { to: eu } }
  dmz: { host: dmz, open: true, listen: { stomp: 0.0.0.0:1 } }
consumers: { c: { from: eu, graphite: [g] } }";
        let mesh = Topology::parse(text).unwrap_or_else(|faults| panic!("{faults}"));
        let (nodes, arrows) = parts(&mesh);
        let names: Vec<_> = nodes.iter().map(|node| format!("{} ({})", node.name, node.note)).collect();
        let boxes = [
            "us (agent, A & <b>)",
            "hub (agent)",
            "dmz (agent)",
            "eu (broker)",
            "eu (broker, /queue/b)",
            "c (consumer)",
            "g:2003 (Graphite)",
        ];
        assert_eq!(names, boxes);
        let ends: Vec<_> = arrows.iter().map(|arrow| arrow.ends).collect();
        assert_eq!(ends, [(0, 3), (0, 4), (0, 1), (1, 3), (1, 4), (2, 1), (3, 5), (5, 6)]);

        let picture = svg(&mesh);
        let document = roxmltree::Document::parse(&picture).unwrap();
        let texts: Vec<_> = document.descendants().filter(|node| node.has_tag_name("text")).collect();
        let is_shown = |text| texts.iter().any(|node| node.text() == Some(text));
        assert!(is_shown("agent, A & <b>") && is_shown("\"<x>&.**"), "{picture}");
    }
}
