// Goes from the page of the agent `eu` to /mesh in a real Chromium. Then it kills both consumers, and at last the agent.
// In between, the page gets made-up answers for meshes that are too large to start.
//
//   node mesh.js URL AGENT_PID CONSUMER_PID...

const assert = require("node:assert/strict");
const { checkAccess, checkAllScreens, withPage } = require("./chromium.js");
const { checkMadeUpMeshes, checkNoOverlap, hints } = require("./drawing.js");

const [url, agent, ...consumers] = process.argv.slice(2);
const LIMIT = 60_000;

withPage(LIMIT, async (page, errors, asked) => {
  const text = (selector) => page.locator(selector).innerText();

  await page.goto(url);
  await page.locator(".senders", { hasText: /Unix socket[^]*ago[^]*POST[^]*ago/ }).waitFor();
  await page.getByRole("link", { name: "mesh overview" }).click();
  await page.getByText("All nodes healthy").waitFor();
  assert.deepEqual((await page.locator(".place:not(.database) .name").allTextContents()).sort(), ["eu", "one", "two", "us"]);
  assert.match((await hints(page, ".database")).join(), /^[\d.]+:\d+ · Graphite$/, "both consumers share one database");
  await page.locator(".arrow.ok", { hasText: /us to eu: up · [\d.]+\/s · \d+ waiting/ }).waitFor({ state: "attached" });
  assert.equal(await page.locator(".arrow").count(), 5);
  assert.equal(await page.locator(".arrow.fetch").count(), 2);
  await checkNoOverlap(page);
  assert.match(await text("#time"), /^packetboat \d+\.\d+\.\d+ \(\w+\)/, "version and commit");
  assert.equal(await page.locator(".frame").textContent(), "<b>west</b>", "a region became HTML");
  assert.equal(await page.getByRole("link", { name: "seen from eu" }).evaluate(({ href }) => href), url);
  await checkAllScreens(page);

  await page.getByRole("button", { name: "us · agent" }).press("Enter");
  assert.match(await text("dialog"), /^us\s[^]*to eu/, "the card of a node");
  await checkAccess(page, 390, "light");
  await page.keyboard.press("Escape");
  await checkMadeUpMeshes(page, await (await page.request.get(`${url}mesh.json`)).json());
  await page.getByText("All nodes healthy").waitFor();

  await page.route("**/mesh.json", (route) => route.abort());
  await page.locator("#silence", { hasText: /eu has not responded since/ }).waitFor();
  assert.ok(await page.getByText("All nodes healthy").isHidden(), "a page that is out of date claims that all is well");
  await page.unroute("**/mesh.json");
  errors.length = 0;

  for (const pid of consumers) process.kill(pid, "SIGKILL");
  await page.locator("#problems li:first-child", { hasText: "both consumers of eu are dead" }).waitFor();
  assert.match(await text("#problems li:first-child"), /systemctl start packetboat-consumer@one/);
  assert.match((await hints(page, ".place.critical")).join(), /one · consumer · dead.*,two · consumer · dead/);
  assert.match((await hints(page, ".arrow.critical.fetch")).join(), /^eu to one: ✕ down,eu to two: ✕ down$/);
  await checkNoOverlap(page);
  await page.getByText("All nodes, worst first").click();
  assert.match((await page.locator("#nodes h2").allInnerTexts()).join(), /^one\s.*dead,two\s.*dead,/);
  assert.match(await page.title(), /^\(\d\) mesh test/);
  await checkAllScreens(page);
  assert.deepEqual(errors, []);
  const strangers = asked.filter((it) => !it.startsWith(url) && !it.startsWith("data:"));
  assert.deepEqual(strangers, [], "the page needs nothing from outside");

  process.kill(agent, "SIGKILL");
  await page.locator("#silence", { hasText: "out of date" }).waitFor();
  assert.match(await page.title(), /has not responded/);
  await checkAccess(page, 1280, "dark");
});
