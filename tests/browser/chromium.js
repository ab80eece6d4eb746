// A real Chromium, and the checks that every page has to pass.

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { chromium } = require("playwright-core");

const AXE = readFileSync(require.resolve("axe-core"), "utf8");

/** Fails if axe finds a fault, at this width and in these colours. */
async function checkAccess(page, width, colorScheme) {
  if (!(await page.evaluate(() => "axe" in globalThis))) await page.evaluate(AXE);
  await page.setViewportSize({ width, height: 900 });
  await page.emulateMedia({ colorScheme });
  const { violations } = await page.evaluate(() => axe.run());
  const found = violations.map(({ id, nodes }) => `${id}: ${nodes.map(({ html }) => html).join(" ")}`);
  assert.deepEqual(found, [], `${width} pixels, ${colorScheme}`);
  const isTooWide = await page.evaluate(() => document.documentElement.scrollWidth > innerWidth);
  assert.ok(!isTooWide, `the page is wider than ${width} pixels`);
}

/** The same for a phone, a laptop and a wall, light and dark. */
async function checkAllScreens(page) {
  for (const width of [390, 1280, 1920]) {
    for (const colours of ["light", "dark"]) await checkAccess(page, width, colours);
  }
}

/** Runs `check` with a new page, and with the lists of its errors and requests. Each wait may take `limit` ms. */
async function withPage(limit, check) {
  const browser = await chromium.launch({
    executablePath: "/usr/bin/chromium",
    args: ["--disable-background-networking"],
  });
  try {
    const page = await browser.newPage();
    page.setDefaultTimeout(limit);
    const [errors, asked] = [[], []];
    page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
    page.on("pageerror", (error) => errors.push(error.message));
    page.on("request", (request) => asked.push(request.url()));
    await check(page, errors, asked);
  } finally {
    await browser.close();
  }
}

module.exports = { checkAccess, checkAllScreens, withPage };
