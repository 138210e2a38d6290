// Takes the README's screenshot. With the argument "all", it saves every view for review instead.
import assert from "node:assert/strict";
import fs from "node:fs";
import path from "node:path";
import type { BrowserContext, Page } from "playwright-core";
import type { Api } from "../src/api/client";
import { edgePanel, launch, narrow, open, openWindow, region, setTheme } from "./harness/browser";
import { Demo } from "./harness/demo";
import { killAll, repository } from "./harness/processes";
import { eventually, patienceMs, shows } from "./harness/wait";
import { screens } from "./screens";

const maxBytes = 300_000;

async function save(page: Page, file: string, fullPage = false): Promise<number> {
  // Fonts load on demand, and the charts and the map adapt to a new size or theme in a later frame.
  await page.evaluate(() => document.fonts.ready.then(() => {}));
  let previous: Buffer | undefined;
  const image = await eventually(async () => {
    const current = await page.screenshot({ fullPage });
    const stable = previous?.equals(current);
    previous = current;
    assert.ok(stable, "the page keeps changing");
    return current;
  });
  fs.mkdirSync(path.dirname(path.join(repository, file)), { recursive: true });
  fs.writeFileSync(path.join(repository, file), image);
  console.log(`${file} (${Math.round(image.length / 1000)} KB)`);
  return image.length;
}

async function saveAll(context: BrowserContext, demo: Demo): Promise<void> {
  for (const { name, path, check } of screens) {
    const page = await context.newPage();
    await open(page, demo.facts.console, path);
    await check(page);
    for (const theme of ["dark", "light"] as const) {
      await setTheme(page, theme);
      await save(page, `.bin/screenshots/${name}-${theme}.png`, true);
    }
    await page.setViewportSize(narrow);
    await page.reload();
    await page.waitForLoadState("networkidle");
    await save(page, `.bin/screenshots/${name}-narrow.png`, true);
    await page.close();
  }
}

async function saveReadme(context: BrowserContext, demo: Demo): Promise<void> {
  console.log("waiting until the demo has five minutes of traffic for the chart");
  await eventually(async () => {
    const route = "/v1alpha1/traffic?query.window=320s&query.step=10s&query.service=shop/orders";
    const { rows } = await demo.get<Api["GetTrafficResponse"]>(route);
    assert.ok((rows?.[0]?.points?.length ?? 0) >= 32, "the demo has too little traffic");
  }, 320_000 + patienceMs);
  const page = await context.newPage();
  await page.setViewportSize({ width: 1760, height: 1040 });
  await open(page, demo.facts.console, "/map?caller=shop/orders&service=bank/payments");
  const panel = edgePanel(page, "shop/orders", "bank/payments");
  await shows(panel, "kind: Grant", /Recent requests.* Allowed/);
  await panel.locator("canvas").waitFor();
  await shows(region(page, "Problems"), "Fix:", "Check again");
  const bytes = await save(page, "docs/images/console.png");
  assert.ok(bytes <= maxBytes, `the screenshot is larger than ${maxBytes / 1000} KB`);
}

const [browser, demo] = await Promise.all([launch(), Demo.start()]);
try {
  await (process.argv.includes("all") ? saveAll : saveReadme)(await openWindow(browser), demo);
} finally {
  killAll();
  await browser.close();
}
