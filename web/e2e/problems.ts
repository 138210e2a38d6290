import assert from "node:assert/strict";
import type { Api } from "../src/api/client";
import { assertAccessible, assertFitsNarrowWindow, edge, edgePanel, go, region } from "./harness/browser";
import { scenario } from "./harness/suite";
import { eventually, shows } from "./harness/wait";

const grant = (until: string) =>
  "{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: bank, name: orders-pays}, spec: " +
  `{from: {workloads: [shop/orders]}, to: {services: [payments], methods: [POST], paths: [/payments]}, until: "${until}T00:00:00Z"}}`;

scenario("a problem on the first page has its fix, and leads to its edge", async ({ demo, page, visit }) => {
  const problems = region(page, "Problems");
  const item = (hasText: string) => problems.getByRole("listitem").filter({ hasText });
  /** Waits until ztctl check finds a problem with a text, or none, and then repeats the page's check. */
  async function recheck(text: string, found: boolean) {
    const problem = await eventually(async () => {
      const check = demo.shell("ztctl check -o json");
      await check.exited;
      const { problems = [] }: Api["CheckResponse"] = JSON.parse(check.stdout);
      const problem = problems.find(({ message }) => message?.includes(text));
      assert.equal(Boolean(problem), found, check.log);
      return problem;
    });
    await problems.getByRole("button", { name: "Check again" }).click();
    return problem;
  }

  await visit("/");
  await shows(item("application of bank/fraud"), "Incomplete", "it has no connected agent");
  // The map makes room for the list.
  await eventually(async () => {
    const card = await page.getByRole("button", { name: /^(bank\/)?fraud/ }).boundingBox();
    assert.ok(card && card.y + card.height < (page.viewportSize()?.height ?? 0), "the map is cut off");
  });
  await item("application of bank/fraud").getByRole("link", { name: "bank/fraud" }).click();
  await shows(region(page, /^bank\/ ?fraud$/), "Open service page");

  // The application behind the proxy of shop/orders is no longer where the spec says.
  const moveOrders = (from: number, to: number) =>
    demo.succeed(
      `ztctl get workload shop/orders -o yaml | sed '/target:/s/:${from}/:${to}/' | ztctl apply --merge --no-wait -f -`,
    );
  await moveOrders(8080, 8089);
  const down = await recheck(":8089", true);
  await shows(item(":8089").first(), "Error", `Fix: ${down?.hint}`);
  await moveOrders(8089, 8080);

  await demo.succeed("ztctl apply --merge --yes --no-wait -f -", grant("2020-01-01"));
  const text = "shop/orders has lost access";
  await recheck(text, true);
  await shows(item(text), "Error", "[access-lost]", /Fix: grant bank\/orders-pays expired .* until field/);
  await shows(problems.getByRole("heading"), /\d errors?, .*incomplete checks/);
  await item(text).getByRole("link", { name: "shop/orders to bank/payments" }).click();
  await shows(edgePanel(page, "shop/orders", "bank/payments"), "Revoked", "Why calls are denied");
  await assertAccessible(page);
  await assertFitsNarrowWindow(page);

  await demo.succeed("ztctl apply --merge --yes --no-wait -f -", grant("2099-01-01"));
  await recheck(text, false);
  await item(text).waitFor({ state: "detached" });
});

scenario("markup in a problem stays text", async ({ demo, page, visit }) => {
  const path = "/<img/src=x/onerror=alert(1)>";
  await demo.send({ from: "logistics/shipping", host: "cart.shop.mesh", method: "GET", path }, 403);
  await visit("/");
  await shows(region(page, "Problems"), path);
  assert.equal(await region(page, "Problems").locator("img").count(), 0);
});

scenario("a pending or failed check is not shown as a result", async ({ page, visit, expectFailedCalls }) => {
  expectFailedCalls(/net::ERR_/);
  const problems = region(page, "Problems");
  let calls = 0;
  let fail = () => {};
  await page.route("**/v1alpha1/check", (route) => {
    fail = () => route.abort();
    if (++calls > 1) route.continue();
  });
  await page.clock.install();
  await visit("/");
  await edge(page, "shop/web", "shop/cart", "allowed and used").waitFor();
  await shows(problems.getByRole("heading"), "Checking the mesh");
  fail();
  await shows(problems.getByRole("heading"), "The check failed");
  await page.clock.fastForward(60_000);
  await shows(problems.getByRole("heading"), "incomplete checks");

  // Returning to the page does not start another check.
  await go(page, "Cluster");
  await go(page, "Map");
  await edge(page, "shop/web", "shop/cart", "allowed and used").waitFor();
  await shows(problems, "incomplete checks", "Check again");
  assert.equal(calls, 2);
});
