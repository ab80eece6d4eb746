// Shortens long names for the diagram, so that different names still look different.

import { grouped } from "./graph.js";
import { plain } from "./words.js";

/** Longer names are shortened. */
const CHARS_MAX = 22;
/** What remains of the start of a name whose middle matters. */
const HEAD_CHARS = 6;

/** Returns a function that shortens a name. No two of the `names` get the same result. */
export function shortener(names) {
  const shortened = new Map();
  for (const alike of grouped(new Set(names), withoutMiddle).values()) {
    if (alike.length > 1) for (const name of alike) shortened.set(name, around(firstDifference(alike), name));
  }
  // Names that differ in several places keep their full length.
  const uses = grouped(shortened.values(), (text) => text);
  for (const [name, text] of shortened) {
    if (uses.get(text).length > 1) shortened.set(name, plain(name));
  }
  return (name) => shortened.get(name) ?? withoutMiddle(name);
}

const charsOf = (name) => [...plain(name)];

function withoutMiddle(name) {
  const [chars, half] = [charsOf(name), CHARS_MAX / 2];
  return (chars.length > CHARS_MAX ? [...chars.slice(0, half), "…", ...chars.slice(1 - half)] : chars).join("");
}

/** The start of the first word in which the `names` differ, or a position shortly before the difference. */
function firstDifference(names) {
  const [first, ...others] = names.map(charsOf);
  const found = first.findIndex((char, position) => others.some((chars) => chars[position] !== char));
  const difference = found < 0 ? first.length : found;
  const wordStart = 1 + first.slice(0, difference).findLastIndex((char) => "-_. ".includes(char));
  return Math.max(wordStart, difference - 10, HEAD_CHARS);
}

/** The head of `name`, and its characters from `start` on. */
function around(start, name) {
  const chars = charsOf(name);
  const end = start + CHARS_MAX - HEAD_CHARS - 2;
  return [...chars.slice(0, HEAD_CHARS), start > HEAD_CHARS ? "…" : "", ...chars.slice(start, end), end < chars.length ? "…" : ""].join("");
}
