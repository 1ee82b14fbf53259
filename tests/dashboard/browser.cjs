// Debian's Chromium. With FROM_CHECKOUT=1 the page's files come from the checkout, so a change needs no build.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const path = require("node:path");
const axe = require("axe-core");
const { chromium } = require("playwright-core");

const WEB = path.join(__dirname, "../../src/client/dashboard/web");
const SIZES = { desktop: { width: 1360, height: 860 }, phone: { width: 375, height: 740 } };
const TIMEOUT = 60_000;

function launch() {
  const executablePath = execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic", "--no-proxy-server"] });
}

/** A tab in a profile of its own. Script errors, violations of the content security policy and native dialogs are collected in `faults`. */
async function open(browser, url, options) {
  const context = await browser.newContext({ viewport: SIZES.desktop, ...options });
  context.setDefaultTimeout(TIMEOUT);
  if (process.env.FROM_CHECKOUT) await context.route("**/assets/**", (route) => route.fulfill({ path: path.join(WEB, route.request().url().split("/assets/")[1]) }));
  const page = await context.newPage();
  page.faults = [];
  page.on("pageerror", (error) => page.faults.push(error.stack));
  page.on("console", (message) => /Content Security Policy|Trusted/.test(message.text()) && page.faults.push(message.text()));
  page.on("dialog", (dialog) => {
    if (dialog.type() !== "beforeunload") page.faults.push(`dialog: ${dialog.message()}`);
    return dialog.accept();
  });
  await page.goto(url);
  await page.locator("#navigation, .sign-in").waitFor({ state: "attached" });
  page.visit = (target) => page.goto(new URL(target, url).href);
  page.sees = (text) => page.getByText(text).locator("visible=true").first().waitFor();
  page.push = (name) => page.getByRole("button", { name, exact: true }).last().click();
  page.follow = (name) => page.getByRole("main").getByRole("link", { name, exact: typeof name === "string" }).first().click();
  return page;
}

/** Retries an assertion until it holds or the time `deadline` has passed. */
async function eventually(assertion, deadline = Date.now() + TIMEOUT, interval = 200) {
  for (;;) {
    try {
      return await assertion();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, interval));
  }
}

/** Fails on violations of WCAG 2.2 AA, and if the page is wider than the window. */
async function assertAccessible(page, what) {
  if (await page.evaluate(() => !window.axe)) await page.evaluate(axe.source);
  const tags = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"];
  const { violations, passes } = await page.evaluate((values) => window.axe.run({ runOnly: { type: "tag", values }, preload: false, resultTypes: ["violations"] }), tags);
  assert.deepEqual(violations.flatMap(({ id, nodes }) => nodes.slice(0, 2).map(({ html, failureSummary }) => `${what}: ${id}: ${html.slice(0, 200)}: ${failureSummary}`)), []);
  assert.ok(passes.length > 5, what);
  assert.doesNotMatch(await page.innerText("body"), /NaN|undefined|\[object/, what);
  const excess = await page.evaluate(() => Math.max(...[document.documentElement, document.querySelector("main")].map((one) => one.scrollWidth - one.clientWidth)));
  assert.ok(excess <= 0, `${what} is ${excess} pixels too wide`);
}

module.exports = { SIZES, assertAccessible, eventually, launch, open };
