// Measures the first paint, and a list of 10,000 pods that is scrolled while pods change, beside a list of 100.

const fs = require("node:fs");
const path = require("node:path");
const zlib = require("node:zlib");
const { SIZES, launch, open } = require("./browser.cjs");
const { apply, hello, kubectl, pod, startDashboard } = require("./cluster.cjs");

const LOADS = 9;
const SCROLL_SECONDS = 10;
const UPDATES_PER_SECOND = 50;

const quantile = (values, share) => values.toSorted((a, b) => a - b)[Math.floor(share * (values.length - 1))];
const row = (name, value) => console.log(`| ${name} | ${value} |`);

/** Milliseconds from the start of a navigation to the first paint, and to the first frame with an element. The cache is not used. */
async function load(page, target, selector) {
  await page.visit(target);
  await page.locator(selector).first().waitFor();
  return page.evaluate(async (selector) => {
    const paint = await new Promise((resolve) => new PerformanceObserver((list) => list.getEntriesByName("first-contentful-paint").forEach(resolve)).observe({ type: "paint", buffered: true }));
    while (!window.appeared[selector]) await new Promise(requestAnimationFrame);
    return [paint.startTime, window.appeared[selector]];
  }, selector);
}

/** The intervals between frames while the list scrolls by two rows in each. */
function scroll(page) {
  return page.evaluate(async (seconds) => {
    const [grid, intervals] = [document.querySelector(".grid"), []];
    for (let last = await new Promise(requestAnimationFrame), end = last + 1000 * seconds; last < end; ) {
      grid.scrollTop = (grid.scrollTop + 76) % (grid.scrollHeight - grid.clientHeight);
      const now = await new Promise(requestAnimationFrame);
      intervals.push(now - last);
      last = now;
    }
    return intervals;
  }, SCROLL_SECONDS);
}

/** Frames a second, and the median, 99th percentile and longest of their intervals. */
function smoothness(intervals) {
  const times = [0.5, 0.99, 1].map((share) => quantile(intervals, share).toFixed(0)).join(", ");
  return `${(intervals.length / SCROLL_SECONDS).toFixed(0)} frames a second; median, p99, longest ${times} ms`;
}

/** What this browser achieves on this machine without any script or style of ours. */
async function scrollPlainTable(browser) {
  const page = await browser.newPage({ viewport: SIZES.desktop });
  const rows = Array.from({ length: 1000 }, (_, number) => `<tr height=38><td>web-${number}<td>0/1<td>Pending<td>0<td>5s`);
  await page.setContent(`<div class=grid style="height: 700px; overflow: auto"><table width=100%>${rows.join("")}</table></div>`);
  row("a static table: scrolling", smoothness(await scroll(page)));
  await page.close();
}

async function main() {
  const [dashboard, browser] = await Promise.all([startDashboard(), launch()]);
  try {
    row(`in Chromium ${browser.version()}`, "result");
    row("---", "---");
    await scrollPlainTable(browser);
    const page = await open(browser, dashboard.link);
    await page.addInitScript(() => {
      window.appeared = {};
      const note = () => [".verdict", ".grid td a"].forEach((one) => document.querySelector(one) && requestAnimationFrame(() => (window.appeared[one] ??= performance.now())));
      new MutationObserver(note).observe(document, { childList: true, subtree: true });
    });
    const authorization = `Bearer ${await page.evaluate(() => localStorage.session)}`;
    const send = async (method, target, type, body) => {
      const response = await fetch(`${dashboard.origin}/-/cluster/api/v1/namespaces/${target}`, { method, headers: { authorization, "content-type": type }, body: JSON.stringify(body) });
      const text = await response.text();
      if (!response.ok) throw new Error(text);
    };
    const medians = async (target, selector) => {
      const loads = [];
      while (loads.length < LOADS) loads.push(await load(page, target, selector));
      return [0, 1].map((index) => `${quantile(loads.map((one) => one[index]), 0.5).toFixed(0)} ms`).join("; ");
    };
    row("overview: first paint; findings", await medians("/", ".verdict"));

    for (const count of [100, 10_000]) {
      const namespace = `pods-${count}`;
      await page.visit("/kinds");
      apply(namespace);
      kubectl("-n", namespace, "wait", "--for=create", "serviceaccount/default");
      // No scheduler has this name, so the pods only exist in the API.
      const numbers = Array(count).keys();
      await Promise.all(Array.from({ length: 16 }, async () => {
        for (const number of numbers) await send("POST", `${namespace}/pods`, "application/json", pod(`web-${number}`, hello, { schedulerName: "none" }));
      }));
      row(`${count} pods: first paint; first rows`, await medians(`/r/pods?ns=${namespace}`, ".grid td a"));
      await page.locator(".heading").getByText(count.toLocaleString("en"), { exact: true }).waitFor();
      row(`${count} pods: all loaded`, `${(await page.evaluate(() => performance.now())).toFixed(0)} ms`);
      row(`${count} pods: scrolling`, smoothness(await scroll(page)));
      let changes = 0;
      const change = () => send("PATCH", `${namespace}/pods/web-${(++changes * 37) % count}/status`, "application/merge-patch+json", { status: { reason: `Change${changes}` } });
      const updates = setInterval(change, 1000 / UPDATES_PER_SECOND);
      const intervals = await scroll(page).finally(() => clearInterval(updates));
      row(`${count} pods: scrolling during ${(changes / SCROLL_SECONDS).toFixed(0)} changes a second`, smoothness(intervals));
    }
    const web = path.join(__dirname, "../../src/client/dashboard/web");
    const files = Buffer.concat(fs.readdirSync(web, { recursive: true }).filter((name) => /\.(js|css|svg|html)$/.test(name)).map((name) => fs.readFileSync(path.join(web, name))));
    row("files; packed by gzip", `${files.length >> 10} KiB; ${zlib.gzipSync(files).length >> 10} KiB`);
    row("memory of `coracle dashboard` afterwards", `${/VmRSS:\s*(\d+)/.exec(fs.readFileSync(`/proc/${dashboard.pid}/status`, "utf8"))[1] >> 10} MiB`);
  } finally {
    dashboard.stop();
    await browser.close();
  }
}

main();
