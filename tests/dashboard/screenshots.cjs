// Writes pictures of every view into a folder: at both widths, and in the dark theme.

const path = require("node:path");
const { SIZES, launch, open } = require("./browser.cjs");
const { importShell, startDashboard } = require("./cluster.cjs");
const { openShop, tour } = require("./shop.cjs");

async function main(folder) {
  importShell();
  openShop();
  const [dashboard, browser] = await Promise.all([startDashboard(), launch()]);
  try {
    const page = await open(browser, dashboard.link);
    await tour(page, async (name) => {
      for (const [size, colorScheme] of [["desktop", "light"], ["phone", "light"], ["desktop", "dark"]]) {
        await page.setViewportSize(SIZES[size]);
        await page.emulateMedia({ colorScheme });
        await page.screenshot({ path: path.join(folder, `${name}-${size}-${colorScheme}.png`) });
      }
    });
    if (page.faults.length) throw new Error(page.faults.join("\n"));
  } finally {
    dashboard.stop();
    await browser.close();
  }
}

main(process.argv[2]);
