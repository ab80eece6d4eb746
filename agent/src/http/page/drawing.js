// Draws the mesh as SVG, as large as the screen allows.

import { svg } from "./elements.js";
import { LEVELS } from "./graph.js";
import { TITLE, inColumns, inList } from "./layout.js";

/** Columns that would have to shrink below this scale become a list. */
const SCALE_MIN = 0.75;
/** A diagram that is too tall for the screen shrinks to this scale, and then scrolls. */
const SCALE_HIGH = 0.9;

/** Draws a collapsed, labelled graph. `room` gives the `width` and `height` in pixels, and the maximum `scale`. */
export function drawing(graph, room) {
  const { layout, scale } = fitted(graph, room);
  const { width, height, frames, boxes, arrows } = layout;
  // Draw failing links on top.
  const ordered = arrows.toSorted((one, other) => LEVELS.indexOf(other.level) - LEVELS.indexOf(one.level));
  return svg(
    "svg",
    { viewBox: `0 0 ${width} ${height}`, width: Math.floor(width * scale), height: Math.floor(height * scale) },
    svg("defs", {}, LEVELS.map(tip)),
    svg("g", {}, frames.map(frame)),
    svg("g", {}, ordered.map(arrow)),
    svg("g", {}, boxes.map(box)),
  );
}

function fitted(graph, room) {
  const tight = inColumns(graph, 0);
  if (room.width / tight.width < SCALE_MIN || room.width < 600) {
    const layout = inList(graph, room.width);
    return { layout, scale: Math.min(1, room.width / layout.width) };
  }
  const scale = Math.min(room.scale, room.width / tight.width, Math.max(SCALE_HIGH, room.height / tight.height));
  return { layout: inColumns(graph, room.width / scale), scale };
}

function tip(level) {
  const shape = { markerUnits: "userSpaceOnUse", markerWidth: 10, markerHeight: 10, refX: 2, refY: 5, orient: "auto" };
  return svg("marker", { id: `tip-${level}`, class: level, ...shape }, svg("path", { d: "M0 0L10 5L0 10Z" }));
}

/** `key` restores the focus to the same button after a redraw. */
const button = (key) => ({ role: "button", tabindex: 0, "data-key": key });

const toggle = (id, isOpen) => ({ "data-group": id, "aria-expanded": isOpen });

function frame({ id, title, canFold, isOpen, x, y, width, height }) {
  return svg(
    "g",
    { class: "frame" },
    svg("rect", { x, y, width, height, rx: 6 }),
    svg(
      "g",
      canFold ? { ...button(id), ...toggle(id, isOpen) } : {},
      svg("rect", { class: "handle", x, y, width, height: TITLE }),
      svg("text", { x: x + 8, y: y + 17 }, title),
    ),
  );
}

function arrow({ level, isFetch, lines, hint, path, x, y }) {
  return svg(
    "g",
    { class: `arrow ${level}${isFetch ? " fetch" : ""}`, role: "img" },
    svg("title", {}, hint),
    svg("path", { d: path, "marker-end": `url(#tip-${level})` }),
    svg("text", { class: "note", x: x + 14, y: y - 5 }, lines[0]),
    svg("text", { class: "note", x: x + 14, y: y + 14 }, lines[1]),
  );
}

const behind = (style, text) => (text ? svg("tspan", { class: style }, ` ${text}`) : null);

function box({ id, groupId, level, members, lines, aside, figure, tail, hint, x, y, width, height }) {
  const [isShared, { isDatabase }] = [members.length > 1, members[0]];
  const outline = (shift) => svg("rect", { x: x + shift, y: y + shift, width, height, rx: isDatabase ? 14 : 2 });
  return svg(
    "g",
    { class: `place ${level}${isDatabase ? " database" : ""}`, ...button(id), ...(isShared ? toggle(groupId, false) : { "aria-haspopup": "dialog" }) },
    svg("title", {}, hint),
    isShared ? outline(3) : null,
    outline(0),
    svg("text", { x: x + 8, y: y + height / 2 - 4 }, svg("tspan", { class: "name" }, lines[0]), behind("aside", aside)),
    svg("text", { class: "note", x: x + 8, y: y + height / 2 + 13 }, lines[1], behind("largest", figure), behind("aside", tail && `· ${tail}`)),
  );
}
