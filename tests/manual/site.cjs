// The built site in Chromium, at both widths. It leaves pictures of some pages in target/site/screenshots.
// PAGES='index.html guide/quick-start.html' selects the pages that are inspected.

const assert = require("node:assert/strict");
const fs = require("node:fs");
const http = require("node:http");
const path = require("node:path");
const { after, before, test } = require("node:test");
const { SIZES, launch } = require("../dashboard/browser.cjs");

const SITE = path.join(__dirname, "../../target/site");
const HTML = path.join(SITE, "html");
const TYPES = { ".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml" };
// GitHub Pages serves a site below the name of its repository.
const PREFIX = "/coracle/";
const PICTURED = ["index.html", "guide/how-it-works.html", "guide/backup.html", "findings.html"];
const SEARCHES = { "restore a snapshot": "guide/backup.html", "docker compose": "guide/deploy.html", "secret-missing": "findings.html" };

const pages = fs.readdirSync(HTML, { recursive: true }).filter((name) => name.endsWith(".html") && name !== "404.html");
const server = http.createServer((request, response) => {
  const file = path.join(HTML, new URL(request.url, "http://site").pathname.slice(PREFIX.length));
  fs.readFile(file, (error, content) => response.writeHead(error ? 404 : 200, { "Content-Type": TYPES[path.extname(file)] ?? "text/plain" }).end(content));
});
let browser, root;

before(async () => {
  await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
  root = `http://127.0.0.1:${server.address().port}${PREFIX}`;
  browser = await launch();
});

after(async () => {
  await browser?.close();
  server.close();
});

/** A tab that collects script errors, missing files and requests to other hosts in `faults`. */
async function open(viewport) {
  const page = await browser.newPage({ viewport });
  page.setDefaultTimeout(120_000);
  page.faults = [];
  page.on("pageerror", (error) => page.faults.push(`${page.url()}: ${error.message}`));
  page.on("request", (request) => /^https?:/.test(request.url()) && !request.url().startsWith(root) && page.faults.push(`requested ${request.url()}`));
  page.on("response", (response) => response.status() >= 400 && page.faults.push(`missing ${response.url()}`));
  return page;
}

/** Runs in the page. Markdown that only GitHub understands stays in the text as it was typed. */
function inspect() {
  const prose = document.querySelector("article").cloneNode(true);
  prose.querySelectorAll("code").forEach((code) => code.remove());
  return {
    excess: document.documentElement.scrollWidth - document.documentElement.clientWidth,
    markup: prose.textContent.match(/.*(```|\| --- \||\]\(|\*\*|\n *(-|\d+\.) \S).*/g) ?? [],
    links: [...document.querySelectorAll("article a[href]")].map((link) => link.href),
    anchors: [...document.querySelectorAll("[id]")].map((element) => element.id),
  };
}

for (const [size, viewport] of Object.entries(SIZES)) {
  test(`${size}: every page is rendered, fits the window, and links to what exists`, async () => {
    const page = await open(viewport);
    const found = new Map();
    for (const name of process.env.PAGES?.split(" ") ?? pages) {
      await page.goto(root + name);
      found.set(name, await page.evaluate(inspect));
      if (PICTURED.includes(name)) await page.screenshot({ path: path.join(SITE, "screenshots", `${path.basename(name, ".html")}-${size}.png`) });
    }
    assert.ok(found.has("guide/quick-start.html"));
    for (const [name, { excess, markup, links }] of found) {
      if (excess > 0) page.faults.push(`${name} is ${excess} pixels too wide`);
      page.faults.push(...markup.map((text) => `${name} shows Markdown: ${text}`));
      for (const link of links.filter((address) => address.startsWith(root))) {
        const [target, anchor] = decodeURIComponent(link.slice(root.length)).split("#");
        const isLeftOut = pages.includes(target) && !found.has(target);
        const exists = anchor && !isLeftOut ? found.get(target)?.anchors.includes(anchor) : fs.existsSync(path.join(HTML, target));
        if (!exists) page.faults.push(`${name} links to ${link}`);
      }
    }
    assert.deepEqual(page.faults, []);
  });

  test(`${size}: a search leads to the page for the task`, async () => {
    const page = await open(viewport);
    for (const [words, target] of Object.entries(SEARCHES)) {
      await page.goto(`${root}index.html`);
      await page.locator(".md-search__button, [data-md-component=search-toggle]").locator("visible=true").first().click();
      await page.getByPlaceholder("Search").fill(words);
      const result = page.locator(`ol a[href*="${target}"]`).first();
      await result.waitFor();
      await page.screenshot({ path: path.join(SITE, "screenshots", `search-${size}.png`) });
      await result.click();
      await page.waitForURL((address) => address.pathname === PREFIX + target);
    }
    assert.deepEqual(page.faults, []);
  });
}
