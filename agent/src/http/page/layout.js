// Lays out all boxes, frames and arrows. It needs no DOM: the font is monospaced, so it counts characters.
//
// Each arrow leaves its box on its own stub, which carries its label, so labels never overlap each other or a box.

import { grouped } from "./graph.js";

/** The character widths of names, notes and the large value. The font sizes are in mesh.css. */
const [NAME_CHAR, NOTE_CHAR, FIGURE_CHAR] = [8.5, 7.3, 10.3];
/** The height of a box with one arrow, and what each further arrow adds. */
const ROW = 38;
const GAP = 8;
const PADDING = 8;
/** The height of the title of a frame. */
export const TITLE = 24;
/** The minimum and maximum space for arrow bends between two columns. */
const [BEND_MIN, BEND_MAX] = [44, 170];
/** The extra height of a box with incoming arrows, in the list layout. */
const INLET = 18;

/**
 * Columns from left to right, stretched towards `wanted` width. The result has a `width`, a `height`, and lists of `frames`,
 * `boxes` and `arrows`. Arrows have a `path`, and `x` and `y` for their label.
 */
export function inColumns({ groups, arrows }, wanted) {
  const outOf = grouped(arrows, ({ from }) => from);
  const columns = columnsOf(groups, arrows, wanted);
  const { spots, frames, height } = stack(groups, arrows, outOf);
  const boxes = new Map([...spots].map(([box, { y, height }]) => [box, { ...box, ...columns[box.column], y, height }]));
  const middle = ({ to }) => boxes.get(to).y + boxes.get(to).height / 2;
  let floor = height;
  const route = (arrow, slot) => {
    const [from, to, end] = [boxes.get(arrow.from), boxes.get(arrow.to), middle(arrow)];
    const [x, y, tip] = [from.x + from.width, from.y + (slot + 0.5) * ROW, to.x - 8];
    const path = `M${x} ${y}`;
    // A back edge is routed below everything else.
    if (to.column <= from.column) return { ...arrow, x, y, path: `${path}H${from.stubEnd + 6}V${(floor += GAP)}H${tip - 14}V${end}H${tip}` };
    const start = columns[to.column - 1].stubEnd;
    const half = (start + tip) / 2;
    return { ...arrow, x, y, path: `${path}H${start}C${half} ${y} ${half} ${end} ${tip - 4} ${end}H${tip}` };
  };
  const routed = [...outOf.values()].flatMap((own) => own.toSorted((one, other) => middle(one) - middle(other)).map(route));
  const framed = frames.map(({ first, last, ...frame }) => {
    const x = columns[first].x - PADDING;
    return { ...frame, x, width: columns[last].x + columns[last].width + PADDING - x };
  });
  return { width: columns.at(-1).stubEnd + PADDING + 1, height: floor + 2, frames: framed, boxes: [...boxes.values()], arrows: routed };
}

/** The `x` and `width` of the boxes of each column, and where their stubs end. */
function columnsOf(groups, arrows, wanted) {
  const boxes = groups.flatMap((group) => group.boxes);
  const columns = Array.from({ length: 1 + most(boxes, ({ column }) => column) }, (_, number) => {
    const titled = groups.filter((group) => group.hasFrame && firstColumn(group) === number);
    const width = Math.max(most(boxes.filter(({ column }) => column === number), boxWidth), most(titled, ({ title }) => widthOf(title, NAME_CHAR)));
    return { width, stub: most(arrows.filter(({ from }) => from.column === number), labelWidth) };
  });
  const hasWayBack = arrows.some(({ from, to }) => to.column <= from.column);
  let x = hasWayBack ? BEND_MIN : PADDING + 1;
  const room = wanted - columns.reduce((sum, { width, stub }) => sum + width + stub, x + PADDING + 1);
  const bend = Math.min(BEND_MAX, Math.max(BEND_MIN, Math.floor(room / Math.max(1, columns.length - 1))));
  return columns.map(({ width, stub }) => {
    const column = { x, width, stubEnd: x + width + stub };
    x = column.stubEnd + bend;
    return column;
  });
}

/** The `y` and `height` of boxes and frames. Both follow the order of their sources, so that fewer arrows cross. */
function stack(groups, arrows, outOf) {
  const into = grouped(arrows, ({ to }) => to);
  const [spots, frames, taken] = [new Map(), [], []];
  const sources = (boxes, known) => boxes.flatMap((box) => into.get(box) ?? []).map(({ from }) => known.get(from)).filter(Boolean);
  const sourceY = (boxes) => least(sources(boxes, spots), ({ y }) => y);
  const bySources = (one, other) => sourceY(one) - sourceY(other) || 0;
  const add = (group) => {
    const inner = new Map();
    for (const box of group.boxes.toSorted((one, other) => byColumn(one, other) || bySources([one], [other]))) {
      inner.set(box, settle(blockOf(box, outOf.get(box) ?? []), sources([box], inner), [...inner.values()]));
    }
    const blocks = [...inner.values()];
    const [above, below] = group.hasFrame ? [TITLE, PADDING] : [0, 0];
    const whole = { first: firstColumn(group), last: most(blocks, ({ last }) => last), height: above + most(blocks, bottom) + below };
    const placed = settle(whole, sources(group.boxes, spots), taken);
    taken.push(placed);
    for (const [box, { y, height }] of inner) spots.set(box, { y: placed.y + above + y, height });
    if (group.hasFrame) frames.push({ ...group, ...placed, last: most(group.boxes, ({ column }) => column) });
  };
  for (const peers of grouped(inFlowOrder(groups), firstColumn).values()) peers.sort((one, other) => bySources(one.boxes, other.boxes)).forEach(add);
  return { spots, frames, height: most(taken, bottom) };
}

/** The space reserved for a box. It spans the box's own column and all columns that its arrows skip. */
function blockOf({ column }, arrows) {
  return { first: column, last: Math.max(column, most(arrows, ({ to }) => to.column - 1)), height: ROW * Math.max(1, arrows.length) };
}

/** Gives `block` the free `y` that is nearest to the middle of its sources. */
function settle(block, sources, taken) {
  // Keep the next hop of a long column near the top, where it is visible without scrolling.
  const middle = Math.min(sources.reduce((sum, it) => sum + it.y + it.height / 2, 0) / (sources.length || 1), 6 * ROW + least(sources, ({ y }) => y));
  const wish = middle - block.height / 2;
  const obstacles = taken.filter(({ first, last }) => first <= block.last && last >= block.first).sort((one, other) => one.y - other.y);
  let [top, y] = [1, Infinity];
  for (const obstacle of [...obstacles, { y: Infinity, height: 0 }]) {
    const nearest = Math.min(Math.max(wish, top), obstacle.y - GAP - block.height);
    if (nearest >= top && Math.abs(nearest - wish) < Math.abs(y - wish)) y = Math.round(nearest);
    top = Math.max(top, bottom(obstacle) + GAP);
  }
  return { ...block, y };
}

/** A vertical list layout for narrow screens. All arrows to the same box share a lane on the right. */
export function inList({ groups, arrows }, wanted) {
  const [outOf, into] = [grouped(arrows, ({ from }) => from), grouped(arrows, ({ to }) => to)];
  const [x, boxes, frames] = [PADDING + 1, new Map(), []];
  const width = most(groups, (group) => Math.max(most(group.boxes, boxWidth), group.hasFrame ? widthOf(group.title, NAME_CHAR) : 0));
  let y = 1;
  for (const group of inFlowOrder(groups)) {
    const top = y;
    if (group.hasFrame) y += TITLE;
    for (const box of group.boxes.toSorted(byColumn)) {
      const stubs = outOf.get(box)?.length ?? 0;
      const inlet = into.has(box) && stubs > 0 ? INLET : 0;
      boxes.set(box, { ...box, x, y, width, height: inlet + ROW * Math.max(1, stubs), inlet, inletY: y + (stubs > 0 ? inlet : ROW) / 2 });
      y = bottom(boxes.get(box)) + GAP;
    }
    if (group.hasFrame) frames.push({ ...group, x: 1, y: top, width: width + 2 * PADDING, height: y - top });
    if (group.hasFrame) y += GAP;
  }
  const stubY = (arrow) => boxes.get(arrow.from).y + boxes.get(arrow.from).inlet + (outOf.get(arrow.from).indexOf(arrow) + 0.5) * ROW;
  const lanes = lanesOf([...into].map(([box, own]) => [box, [boxes.get(box).inletY, ...own.map(stubY)]]));
  const [edge, count] = [x + width, 1 + most([...lanes.values()], (lane) => lane)];
  const start = edge + most(arrows, labelWidth);
  const step = Math.min(16, Math.max(7, (wanted - start) / count));
  const route = (arrow) => {
    const [from, lane, to] = [stubY(arrow), start + step * (lanes.get(arrow.to) + 0.5), boxes.get(arrow.to).inletY];
    // Rounded corners distinguish an arrow that joins a lane from one that crosses it.
    const turn = Math.sign(to - from) * GAP;
    const path = `M${edge} ${from}H${lane - GAP}q${GAP} 0 ${GAP} ${turn}V${to - turn}q0 ${turn} ${-GAP} ${turn}H${edge + 8}`;
    return { ...arrow, x: edge, y: from, path };
  };
  return { width: start + step * count, height: y, frames, boxes: [...boxes.values()], arrows: arrows.map(route) };
}

/** Assigns each box a lane by greedy colouring of its arrows' vertical spans. Short spans get the inner lanes. */
function lanesOf(all) {
  const spans = all.map(([box, heights]) => ({ box, top: Math.min(...heights), end: Math.max(...heights), lane: 0 }));
  spans.sort((one, other) => one.end - one.top - (other.end - other.top));
  spans.forEach((span, place) => {
    const used = new Set(spans.slice(0, place).filter(({ top, end }) => top <= span.end && end >= span.top).map(({ lane }) => lane));
    while (used.has(span.lane)) span.lane += 1;
  });
  return new Map(spans.map(({ box, lane }) => [box, lane]));
}

const most = (all, valueOf) => Math.max(0, ...all.map(valueOf));
const least = (all, valueOf) => Math.min(...all.map(valueOf));
const bottom = ({ y, height }) => y + height;
const byColumn = (one, other) => one.column - other.column;
const firstColumn = ({ boxes }) => least(boxes, ({ column }) => column);
const inFlowOrder = (groups) => groups.toSorted((one, other) => firstColumn(one) - firstColumn(other));

/** East Asian characters and emoji are about twice as wide. */
const widthOf = (text, char) => Math.ceil(char * (text.length + (text.match(/[\u2e80-\ud7ff\uff00-\uff60]/g)?.length ?? 0)));
const widthBehind = (text, char) => (text ? widthOf(` ${text}`, char) : 0);
const boxWidth = ({ lines: [name, note], aside, figure, tail }) =>
  Math.max(80, widthOf(name, NAME_CHAR) + widthBehind(aside, NOTE_CHAR), widthOf(note, NOTE_CHAR) + widthBehind(figure, FIGURE_CHAR) + widthBehind(tail && `· ${tail}`, NOTE_CHAR)) + 2 * PADDING;
const labelWidth = ({ lines }) => most(lines, (line) => widthOf(line, NOTE_CHAR)) + 2.5 * PADDING;
