// Checks of the drawing on /mesh.

const assert = require("node:assert/strict");
const { checkAccess } = require("./chromium.js");

/** The whole text of each box or arrow that `selector` finds. */
const hints = (page, selector) => page.locator(`#drawing ${selector} > title`).allTextContents();

/** Runs in the browser, and lists what covers something else or leaves its box. */
function overlaps() {
  const all = (selector) => [...document.querySelectorAll(selector)].map((it) => ({ it, name: it.parentNode.textContent, box: it.getBBox() }));
  const has = ({ x, y, width, height }, point) => point.x > x + 1 && point.x < x + width - 1 && point.y > y + 1 && point.y < y + height - 1;
  const meet = (a, b) => a.x + 1 < b.x + b.width && b.x + 1 < a.x + a.width && a.y + 1 < b.y + b.height && b.y + 1 < a.y + a.height;
  const pairs = (list) => list.flatMap((one, place) => list.slice(0, place).filter(({ box }) => meet(one.box, box)).map(({ name }) => `${one.name} covers ${name}`));
  const points = (path) => Array.from({ length: path.getTotalLength() / 10 }, (_, step) => path.getPointAtLength(10 * step));
  const boxes = all(".place rect:last-of-type");
  const isCut = ({ it, box }) => !has(it.parentNode.querySelector("rect:last-of-type").getBBox(), { x: box.x + box.width, y: box.y + box.height / 2 });
  return [
    ...pairs([...boxes, ...all(".arrow text, .frame text")]),
    ...pairs(all(".frame > rect")),
    ...all(".place text").filter(isCut).map(({ name }) => `${name} leaves its box`),
    ...all(".arrow path").filter(({ it }) => points(it).some((point) => boxes.some(({ box }) => has(box, point)))).map(({ name }) => `${name} crosses a box`),
  ];
}

/** Fails if parts of the drawing cover each other, on a phone or a wall. */
async function checkNoOverlap(page) {
  for (const [width, height] of [[390, 844], [1920, 1080]]) {
    await page.setViewportSize({ width, height });
    // The page draws again before the next frame.
    await page.evaluate(() => new Promise((resume) => requestAnimationFrame(resume)));
    assert.deepEqual(await page.evaluate(overlaps), [], `${width} pixels`);
  }
}

/** Shows variants of the healthy `mesh`, and then the real one again. */
async function checkMadeUpMeshes(page, mesh) {
  const us = mesh.nodes.find(({ name }) => name === "us");
  const link = (rest) => ({ ...us.links[0], metrics_per_second: 10, waiting_metrics: 0, ...rest });
  const down = { state: "down", state_seconds: 5, waiting_metrics: 1200 };
  const showNodes = async (nodes) => {
    await page.route("**/mesh.json", (route) => route.fulfill({ json: { ...mesh, nodes } }));
    await page.reload();
    await page.locator(".place").first().waitFor();
    await checkNoOverlap(page);
  };

  // A circle, a failover list, and a ring with a broken link whose node reports no problem yet.
  const store = (database_name, rest) => link({ node: "", database: "Graphite", database_name, ...rest });
  await showNodes([
    { ...us, name: "a", sends_to: ["b", "c"], links: [link({ node: "b,c" })] },
    { ...us, name: "b", sends_to: ["c"], links: [link({ node: "c" })] },
    { ...us, name: "c", sends_to: ["b"], writes_to: [{ kind: "Graphite", name: "g:1, in a ring of 2" }], links: [store("g:2", down), store("g:1"), link({ node: "b" })] },
  ]);
  assert.deepEqual(await hints(page, ".arrow.warning"), ["c to g:1, in a ring of 2: ▲ 1 of 2 down · 10/s · 1.2K waiting"]);
  assert.deepEqual(await hints(page, ".place.warning"), ["c · agent · link down"]);
  assert.equal((await hints(page, ".arrow")).filter((hint) => hint.endsWith("failover")).length, 2);
  assert.equal(await page.locator("#problems").innerText(), "c is connecting");

  for (const regionOf of [(number) => `r${number % 6}`, () => null]) {
    const edges = Array.from({ length: 600 }, (_, number) => ({ ...us, name: `n${number}`, region: regionOf(number), links: [link()] }));
    Object.assign(edges[598], { level: "critical", state: "dead", links: [] });
    Object.assign(edges[599], { level: "warning", state: "warning", links: [link(down)] });
    await showNodes([...edges, ...mesh.nodes.filter((node) => node !== us)]);
    await checkFolding(page);
  }
  await page.unroute("**/mesh.json");
  await page.reload();
}

async function checkFolding(page) {
  const boxes = page.locator(".place");
  const folded = await boxes.count();
  assert.ok(folded < 15, `${folded} boxes`);
  assert.deepEqual(await page.locator(".place.critical .name, .place.warning .name").allTextContents(), ["n598", "n599"]);
  const fill = (level) => page.locator(`.place.${level} rect`).evaluate((it) => getComputedStyle(it).fill);
  assert.notEqual(await fill("warning"), await fill("critical"));
  for (const colours of ["light", "dark"]) await checkAccess(page, 1920, colours);
  await page.locator(".place[aria-expanded=false]").first().click();
  assert.ok((await boxes.count()) > 100, "a click opens the group");
  await page.keyboard.press("Enter");
  assert.equal(await boxes.count(), folded, "the focus is on the title of the group, and a key folds it");
}

module.exports = { checkMadeUpMeshes, checkNoOverlap, hints };
