import assert from "node:assert/strict";
import { region } from "./harness/browser";
import { scenario } from "./harness/suite";
import { eventually, shows } from "./harness/wait";

scenario("the map highlights what an attacker could reach", async ({ page, visit }) => {
  const card = (id: string, state: string) => page.locator(`.map-card[title="${id}"]${state}`);
  await visit("/map?node=shop/orders");
  await page.getByRole("link", { name: "Reach from here" }).click();
  const panel = region(page, /^Reach from shop\/ ?orders$/);
  await shows(panel, /bank\/ledger.* 2 hops/, "ztctl what-can shop/orders --hops all");
  await card("bank/ledger", ".reached").waitFor();
  await eventually(async () => {
    const [ledger, details] = [await card("bank/ledger", "").boundingBox(), await panel.boundingBox()];
    assert.ok(ledger && details && ledger.x + ledger.width <= details.x, "the panel covers the end of a chain");
  });
  await card("shop/web", ".dimmed").waitFor();
  assert.equal(await page.locator('.map-label:not(.dimmed)[data-link^="shop/web "]').count(), 0);
  await panel.locator("summary", { hasText: "bank/ledger" }).click();
  await shows(panel, /Grant bank\/\S+ bank\/payments to bank\/ledger Grant bank\//);

  await visit("/map?node=bank/ledger");
  await page.getByRole("link", { name: "Reach to here" }).click();
  await shows(
    region(page, /^Reach to bank\/ ?ledger$/),
    /logistics\/reports unused grant 1 hop/,
    /shop\/orders.* 2 hops/,
  );
  await card("shop/web", ".reached").waitFor();

  await page.getByRole("link", { name: "Anonymous reach" }).click();
  await shows(region(page, "Reach from anonymous callers"), "logistics/warehouse needs a listed address 1 hop");
  await card("plaintext", ".reached").waitFor();
  await page.keyboard.press("Escape");
  await page.locator(".map-card.reached").first().waitFor({ state: "detached" });
});
