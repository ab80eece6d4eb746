//! Renders a mesh as a left-to-right SVG diagram, with a box per node and an arrow per hop.

mod layout;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt::{self, Write};

use crate::model::{Agent, Mesh};
use crate::route::{HopKind, MetricRouteWaypoint, RouteHop};
use crate::text::truncate;
use layout::{DiagramLayout, DiagramPoint, PixelSize};

/// The character width for names. The font is monospaced, so the text fits its box in every browser.
const NAME_CHAR_WIDTH: f64 = 8.0;
/// The character width for small text.
const NOTE_CHAR_WIDTH: f64 = 6.7;
const BOX_HEIGHT: f64 = 40.0;
const BOX_PADDING: f64 = 12.0;
const MARGIN: f64 = 20.0;
/// The distance from the top of a box to the baseline of its name.
const NAME_BASELINE: f64 = 17.0;
/// The distance from the top of a box to the baseline of its note.
const NOTE_BASELINE: f64 = 32.0;
/// Centres a label vertically on its arrow.
const LABEL_BASELINE_OFFSET: f64 = 4.0;
/// The space on each side of the longest arrow label.
const LABEL_PADDING: f64 = 20.0;
const MIN_COLUMN_GAP: f64 = 70.0;
/// Maximum length of an arrow label, in characters. The tooltip shows the full text.
const MAX_LABEL_CHARS: usize = 24;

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
struct DiagramNode {
    class: &'static str,
    name: String,
    note: String,
}

/// An arrow in the diagram. Links between the same two nodes share an arrow.
#[derive(Debug, PartialEq)]
struct DiagramArrow {
    /// The indices of the source box and the destination box.
    box_indices: (usize, usize),
    /// The next node opens the connection.
    is_fetched: bool,
    /// The patterns of the metrics it carries. Empty if it carries all metrics.
    patterns: Vec<String>,
    /// Tooltip descriptions: the links, or the node that fetches.
    descriptions: Vec<String>,
}

/// Renders a mesh as an SVG document.
pub fn render_svg(mesh: &Mesh) -> String {
    let (nodes, arrows) = build_diagram(mesh);

    let mut document = String::new();
    // Writing into a String does not fail.
    _ = write_svg_document(&mut document, mesh, &nodes, &arrows);
    document
}

/// The boxes and arrows of a mesh.
fn build_diagram(mesh: &Mesh) -> (Vec<DiagramNode>, Vec<DiagramArrow>) {
    let agents = mesh.agents.iter().map(|agent| (&*agent.name, agent)).collect();
    let mut boxes = DiagramNodeRegistry { mesh, agents, nodes: Vec::new(), indices: HashMap::new() };
    for agent in &mesh.agents {
        boxes.get_or_insert(&MetricRouteWaypoint::Queue { node: &agent.name, queue: &mesh.queue });
    }

    let mut arrows: Vec<DiagramArrow> = Vec::new();
    let mut arrow_indices = HashMap::new();
    let mut finished_link = None;
    for hop in mesh.hops() {
        // Unless a link leads to a broker, all its queues share their arrows, so its first hop is enough.
        if let HopKind::Link(link) = hop.kind {
            if finished_link.is_some_and(|other| std::ptr::eq(link, other)) {
                continue;
            }
            if link.to.iter().all(|node| boxes.agents.contains_key(node.as_str())) {
                finished_link = Some(link);
            }
        }

        let source_box = boxes.get_or_insert(&hop.from);
        let is_fetched = hop.kind == HopKind::Fetch;
        for stop in &hop.to {
            let ends = (source_box, boxes.get_or_insert(stop));
            let description = describe_hop(&hop, stop);
            let patterns = hop.match_patterns().iter().map(ToString::to_string).collect();

            let index = *arrow_indices.entry((ends, is_fetched)).or_insert(arrows.len());
            match arrows.get_mut(index) {
                Some(arrow) => arrow.add_hop(description, patterns),
                None => arrows.push(DiagramArrow {
                    box_indices: ends,
                    is_fetched,
                    patterns,
                    descriptions: vec![description],
                }),
            }
        }
    }

    (boxes.nodes, arrows)
}

/// Describes the hop to `stop` for a tooltip.
fn describe_hop(hop: &RouteHop<'_>, stop: &MetricRouteWaypoint<'_>) -> String {
    match hop.kind {
        HopKind::Link(link) => format!("link {}", link.name),
        HopKind::Fetch => format!("{stop} fetches them"),
        HopKind::Write => format!("{} writes them", hop.from),
    }
}

/// The boxes created so far.
struct DiagramNodeRegistry<'m> {
    mesh: &'m Mesh,
    agents: HashMap<&'m str, &'m Agent>,
    nodes: Vec<DiagramNode>,
    indices: HashMap<MetricRouteWaypoint<'m>, usize>,
}

impl<'m> DiagramNodeRegistry<'m> {
    /// The box index for a stop. A broker has one box per queue, because metrics never move between its queues.
    fn get_or_insert(&mut self, stop: &MetricRouteWaypoint<'m>) -> usize {
        // Clear the fields that do not distinguish boxes.
        let (agent, key) = match stop {
            MetricRouteWaypoint::Queue { node, .. } if self.agents.contains_key(node) => {
                (self.agents.get(node).copied(), MetricRouteWaypoint::Queue { node, queue: "" })
            }
            MetricRouteWaypoint::Database(_, endpoint) => {
                (None, MetricRouteWaypoint::Database("", endpoint.clone()))
            }
            _ => (None, stop.clone()),
        };

        match self.indices.entry(key) {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => {
                self.nodes.push(node_for_stop(self.mesh, stop, agent));
                *entry.insert(self.nodes.len() - 1)
            }
        }
    }
}

/// Creates the box for a stop, which may be a queue of `agent`.
fn node_for_stop(mesh: &Mesh, stop: &MetricRouteWaypoint<'_>, agent: Option<&Agent>) -> DiagramNode {
    let (class, note) = match stop {
        MetricRouteWaypoint::Consumer(_)
        | MetricRouteWaypoint::Dropped(_)
        | MetricRouteWaypoint::Aggregated(_) => ("consumer", "consumer".to_owned()),
        MetricRouteWaypoint::Subscribers(_) => ("consumer", "not in the topology".to_owned()),
        MetricRouteWaypoint::Database(kind, _) => ("database", (*kind).to_owned()),
        MetricRouteWaypoint::Queue { queue, .. } | MetricRouteWaypoint::DeadLetters { node: queue, .. } => {
            match agent {
                None if *queue == mesh.queue => ("broker", "broker".to_owned()),
                None => ("broker", format!("broker, {queue}")),
                Some(Agent { region: Some(region), .. }) => ("agent", format!("agent, {region}")),
                Some(_) => ("agent", "agent".to_owned()),
            }
        }
    };
    DiagramNode { class, name: stop.to_string(), note }
}

fn write_svg_document(
    out: &mut String,
    mesh: &Mesh,
    nodes: &[DiagramNode],
    arrows: &[DiagramArrow],
) -> fmt::Result {
    let sizes: Vec<_> = nodes.iter().map(DiagramNode::size).collect();
    let ends: Vec<_> = arrows.iter().map(|arrow| arrow.box_indices).collect();
    let max_label_chars = arrows
        .iter()
        .map(|arrow| arrow.label().chars().count())
        .max()
        .unwrap_or(0);
    let column_gap = MIN_COLUMN_GAP.max(max_label_chars as f64 * NOTE_CHAR_WIDTH + 2.0 * LABEL_PADDING);
    let DiagramLayout { centers, routes, size } = layout::compute_layout(&sizes, &ends, column_gap);

    // The top and bottom margins are doubled, to fit the title and the legend.
    let legend = "dashed: the receiving node opens the connection";
    let width = size.width.max(legend.len() as f64 * NOTE_CHAR_WIDTH) + 2.0 * MARGIN;
    let height = size.height + 4.0 * MARGIN;
    writeln!(
        out,
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width:.0}" height="{height:.0}" viewBox="{:.0} {:.0} {width:.0} {height:.0}">"#,
        -MARGIN,
        -2.0 * MARGIN
    )?;

    let title = escape_xml(&mesh.name);
    writeln!(out, "  <title>Mesh {title}</title>\n  <style>{STYLE}</style>")?;
    writeln!(
        out,
        r#"  <defs><marker id="end" viewBox="0 0 8 8" refX="8" refY="4" markerWidth="8" markerHeight="8" orient="auto"><path d="M0 0L8 4L0 8z"/></marker></defs>"#
    )?;
    writeln!(out, r#"  <text x="0" y="-16">{title}</text>"#)?;

    for (arrow, route) in arrows.iter().zip(&routes) {
        arrow.write_svg(out, nodes, route)?;
    }

    // Draw the labels after the arrows, so that no arrow covers them.
    for (arrow, route) in arrows.iter().zip(&routes) {
        arrow.write_label(out, route)?;
    }

    for ((node, size), center) in nodes.iter().zip(&sizes).zip(&centers) {
        node.write_svg(out, *size, *center)?;
    }

    if arrows.iter().any(|arrow| arrow.is_fetched) {
        let y = size.height + MARGIN;
        writeln!(out, r#"  <text class="note" x="0" y="{y:.0}">{legend}</text>"#)?;
    }
    writeln!(out, "</svg>")
}

impl DiagramNode {
    fn size(&self) -> PixelSize {
        let name_width = self.name.chars().count() as f64 * NAME_CHAR_WIDTH;
        let note_width = self.note.chars().count() as f64 * NOTE_CHAR_WIDTH;
        PixelSize {
            width: name_width.max(note_width) + 2.0 * BOX_PADDING,
            height: BOX_HEIGHT,
        }
    }

    fn write_svg(
        &self,
        out: &mut String,
        PixelSize { width, height }: PixelSize,
        center: DiagramPoint,
    ) -> fmt::Result {
        let x = center.x - width / 2.0;
        let y = center.y - height / 2.0;
        let text_x = x + BOX_PADDING;
        let class = self.class;

        writeln!(
            out,
            r#"  <g class="{class}"><rect x="{x:.0}" y="{y:.0}" width="{width:.0}" height="{height:.0}" rx="5"/><text x="{text_x:.0}" y="{:.0}">{}</text><text class="note" x="{text_x:.0}" y="{:.0}">{}</text></g>"#,
            y + NAME_BASELINE,
            escape_xml(&self.name),
            y + NOTE_BASELINE,
            escape_xml(&self.note),
        )
    }
}

impl DiagramArrow {
    /// Adds another hop between the same two boxes.
    fn add_hop(&mut self, description: String, patterns: Vec<String>) {
        if self.descriptions.contains(&description) {
            return;
        }
        self.descriptions.push(description);

        // A link without a `match` is a catch-all, so the arrow needs no patterns.
        if self.patterns.is_empty() || patterns.is_empty() {
            self.patterns.clear();
        } else {
            self.patterns.extend(patterns);
        }
    }

    /// The patterns, truncated to fit.
    fn label(&self) -> String {
        truncate(&self.patterns.join(" "), MAX_LABEL_CHARS - 1)
    }

    /// Writes the label, if any, in the middle of the first segment of `route`.
    fn write_label(&self, out: &mut String, route: &[DiagramPoint]) -> fmt::Result {
        let [start, end, ..] = route else { return Ok(()) };
        let label = self.label();
        if label.is_empty() {
            return Ok(());
        }

        let x = (start.x + end.x) / 2.0;
        let y = (start.y + end.y) / 2.0 + LABEL_BASELINE_OFFSET;
        writeln!(out, r#"  <text class="note label" x="{x:.0}" y="{y:.0}">{}</text>"#, escape_xml(&label))
    }

    fn write_svg(&self, out: &mut String, nodes: &[DiagramNode], route: &[DiagramPoint]) -> fmt::Result {
        let class = if self.is_fetched { r#" class="fetch""# } else { "" };
        write!(out, r#"  <path{class} marker-end="url(#end)" d=""#)?;

        // Each segment is a cubic Bézier curve that starts and ends horizontally.
        if let Some(DiagramPoint { x, y }) = route.first() {
            write!(out, "M{x:.0} {y:.0}")?;
        }
        for segment in route.windows(2) {
            let start = segment[0];
            let DiagramPoint { x, y } = segment[1];
            let middle = (start.x + x) / 2.0;
            write!(out, "C{middle:.0} {:.0} {middle:.0} {y:.0} {x:.0} {y:.0}", start.y)?;
        }

        let (from, to) = self.box_indices;
        let mut tooltip =
            format!("{} to {}, {}", nodes[from].name, nodes[to].name, self.descriptions.join(", "));
        let patterns = self.patterns.join(" ");
        if !patterns.is_empty() {
            write!(tooltip, ": {patterns}")?;
        }
        writeln!(out, r#""><title>{}</title></path>"#, escape_xml(&tooltip))
    }
}

/// Escapes text for XML.
fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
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
  us: { host: us, region: 'A & <b>', forward: [{ to: eu }, { to: hub, name: hub, match: 'a\"<x>&.**' }] }
  hub: { host: hub, open: true, listen: { stomp: 0.0.0.0:1 }, collect: dmz, forward: { to: eu } }
  dmz: { host: dmz, open: true, listen: { stomp: 0.0.0.0:1 } }
consumers: { c: { from: eu, graphite: [g] } }";
        let mesh = Topology::parse(text).unwrap_or_else(|errors| panic!("{errors}"));

        let (nodes, arrows) = build_diagram(&mesh);

        let names: Vec<_> = nodes
            .iter()
            .map(|node| format!("{} ({})", node.name, node.note))
            .collect();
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

        let ends: Vec<_> = arrows.iter().map(|arrow| arrow.box_indices).collect();
        assert_eq!(ends, [(0, 3), (0, 4), (0, 1), (1, 3), (1, 4), (2, 1), (3, 5), (5, 6)]);

        let picture = render_svg(&mesh);
        let document = roxmltree::Document::parse(&picture).unwrap();
        let texts: Vec<_> = document
            .descendants()
            .filter(|node| node.has_tag_name("text"))
            .collect();
        let has_text = |text| texts.iter().any(|node| node.text() == Some(text));
        assert!(has_text("agent, A & <b>") && has_text("a\"<x>&.**"), "{picture}");
    }
}
