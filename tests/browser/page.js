// Opens the page at `/` of an agent in a real Chromium, then slows the agent down, and kills it.
//
//   node page.js URL PID

const assert = require("node:assert/strict");
const { checkAccess, checkAllScreens, withPage } = require("./chromium.js");

const [url, pid] = process.argv.slice(2);
// A graph needs two points, and there is one a minute.
const LIMIT = 120_000;

withPage(LIMIT, async (page, errors, asked) => {
  const text = (selector) => page.locator(selector).innerText();

  await page.goto(url);
  await page.locator("#problems li", { hasText: "link graphite" }).first().waitFor();
  assert.match(await text("#identity"), /packetboat \d+\.\d+\.\d+ \(\w+\)$/, "version and commit");
  assert.match(await text(".hops"), /graphite[^]*waiting\s*3\b/, "the backlog");
  assert.match(await text("#letters"), /<script>alert\(1\)<\/script>/);
  assert.equal(await page.locator("#letters script").count(), 0, "a dead letter became HTML");

  await page.locator("#graphs figure").first().waitFor();
  await page.locator("#cursor").press("Home");
  assert.match(await text("#moment"), /\d\d:\d\d UTC$/, "the keyboard moves the cursor");
  const axes = await page.locator("#graphs figure").evaluateAll((all) => all.map((it) => [...it.querySelectorAll(".scale text")].map((label) => label.textContent)));
  for (const labels of axes) assert.equal(new Set(labels).size, 3, `a y axis has ${labels}`);
  assert.match(axes.join(";"), /^0,\d+,\d+;0,[\d.]+\/s,[\d.]+\/s;.*;0,[\d.]+ [MG]iB,[\d.]+ [MG]iB$/, "the units of the y axes");
  assert.match(await text("#producers"), /127\.0\.0\.1 graphite/);
  await checkAllScreens(page);
  assert.deepEqual(errors, []);
  const strangers = asked.filter((it) => !it.startsWith(url) && !it.startsWith("data:"));
  assert.deepEqual(strangers, [], "the page needs nothing from outside");

  const silence = page.locator("#silence", { hasText: /edge has not responded since \d\d:\d\d:\d\d UTC/ });
  process.kill(pid, "SIGSTOP");
  asked.length = 0;
  await page.locator("#silence", { hasText: /for 1\ds/ }).waitFor();
  assert.ok(asked.length <= 1, `requests pile up: ${asked}`);
  process.kill(pid, "SIGCONT");
  await silence.waitFor({ state: "hidden" });

  process.kill(pid, "SIGKILL");
  await silence.waitFor();
  assert.match(await page.title(), /has not responded/);
  await checkAccess(page, 1280, "light");
});
