// Goes from the page of the agent `eu` to /mesh in a real Chromium. Then it kills both consumers, and at last the agent.
//
//   node mesh.js URL AGENT_PID CONSUMER_PID...

const assert = require("node:assert/strict");
const { checkAccess, checkAllScreens, withPage } = require("./chromium.js");

const [url, agent, ...consumers] = process.argv.slice(2);
const LIMIT = 60_000;

withPage(LIMIT, async (page, errors, asked) => {
  const text = (selector) => page.locator(selector).innerText();
  const tiles = page.locator("#nodes h2");

  await page.goto(url);
  await page.locator(".senders", { hasText: /Unix socket[^]*ago[^]*POST[^]*ago/ }).waitFor();
  await page.getByRole("link", { name: "the whole mesh" }).click();
  await page.getByText("All is well").waitFor();
  assert.equal(await tiles.count(), 4);
  assert.match(await text("#time"), /^packetboat \d+\.\d+\.\d+ \(\w+\)/, "version and commit");
  assert.match(await text("#regions"), /<b>west<\/b>/, "a region became HTML");
  assert.equal(await page.getByRole("link", { name: "seen from eu" }).evaluate(({ href }) => href), url);
  await checkAllScreens(page);

  await page.route("**/mesh.json", (route) => route.abort());
  await page.locator("#silence", { hasText: /eu does not answer since/ }).waitFor();
  assert.ok(await page.getByText("All is well").isHidden(), "a page that is out of date claims that all is well");
  await page.unroute("**/mesh.json");
  errors.length = 0;

  for (const pid of consumers) process.kill(pid, "SIGKILL");
  await page.locator("#problems li:first-child", { hasText: "both consumers of eu are dead" }).waitFor();
  assert.match(await text("#problems li:first-child"), /systemctl start packetboat-consumer@one/);
  assert.match((await tiles.allInnerTexts()).join(), /^one\s.*dead,two\s.*dead,/);
  assert.match(await page.title(), /^\(\d\) mesh test/);
  await checkAllScreens(page);
  assert.deepEqual(errors, []);
  const strangers = asked.filter((it) => !it.startsWith(url) && !it.startsWith("data:"));
  assert.deepEqual(strangers, [], "the page needs nothing from outside");

  process.kill(agent, "SIGKILL");
  await page.locator("#silence", { hasText: "out of date" }).waitFor();
  assert.match(await page.title(), /does not answer/);
  await checkAccess(page, 1280, "dark");
});
