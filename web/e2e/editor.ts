import assert from "node:assert/strict";
import type { Api } from "../src/api/client";
import { assertAccessible, edge, edgePanel, entry, open, region, row } from "./harness/browser";
import { call } from "./harness/demo";
import { scenario } from "./harness/suite";
import { eventually, shows } from "./harness/wait";
import { pattern, rate } from "./screens";

// These paths occur in the traffic of the shop and of logistics, and in no document.
const foreignPaths = /SetPrice|\/orders\/(export|confidential|10\d\d)|\/carts\/10\d\d|\/picks|\/stock|\/scans\//;
// The bank calls no other namespace, so any traffic to these services is hidden from its editor.
const isForeign = (service: unknown) => typeof service === "string" && /^(shop|logistics)\//.test(service);

const hasNumber = (value: unknown): boolean =>
  typeof value === "object" ? Object.values(value ?? {}).some(hasNumber) : Number(value) > 0;

/** Finds the nodes, edges, rows, denials, and records in a response that count traffic to a foreign service. */
function foreignTraffic(value: unknown): unknown[] {
  if (typeof value !== "object" || value === null) return [];
  const { id, service, rates, counts, count, denials, state } = value as Record<string, unknown>;
  const revealing = hasNumber([rates, counts, count, denials]) || ["used", "unused", "denied"].includes(String(state));
  return isForeign(service ?? id) && revealing ? [value] : Object.values(value).flatMap(foreignTraffic);
}

scenario("an editor sees no traffic of other namespaces", async ({ demo, page, expectFailedCalls }) => {
  expectFailedCalls(/status of 403/);
  const request = { from: "shop/web", host: "orders.shop.mesh", method: "PATCH", path: "/orders/confidential" };
  const id = /\b\d+-[\da-f-]{36}\b/.exec(await demo.send(request, 403))?.[0];
  const traffic = "/v1alpha1/traffic?query.window=3600s&query.groupBy=TRAFFIC_LABEL_SERVICE";
  const routes = [
    traffic,
    `${traffic}&query.caller=shop/web&query.groupBy=TRAFFIC_LABEL_GRANT`,
    "/v1alpha1/denied?namespace=shop",
    "/console/v1/map",
    "/console/v1/service?name=shop/orders",
    "/console/v1/edge?caller=shop/web&service=shop/orders",
    "/console/v1/requests?caller=logistics/shipping&service=logistics/warehouse",
    `/console/v1/explanation?id=${id}`,
  ];
  // The admin gets foreign traffic from each route, which shows that the checks below would notice it.
  for (const route of routes)
    await eventually(async () =>
      assert.ok(foreignTraffic(await demo.get(route)).length > 0, `${route} has no traffic`),
    );

  const bank = await demo.startConsole(demo.facts.contexts.bank);
  const responses: [url: string, body: Promise<string>][] = [];
  page.on("response", (response) => {
    // The browser discards a body when it leaves the page.
    if (response.request().resourceType() === "fetch")
      responses.push([response.url(), response.text().catch(() => "{}")]);
  });
  const main = page.getByRole("main");

  await open(page, bank, "/map?caller=shop/web&service=shop/orders");
  await shows(page.getByRole("banner"), "bob Role: editor in bank");
  await shows(edge(page, "shop/orders", "bank/payments", "allowed and used"), pattern`${rate}`);
  await edge(page, "shop/web", "shop/cart", "allowed, usage unknown").waitFor();
  await shows(edgePanel(page, "shop/web", "shop/orders"), "Allowed, usage unknown", "Grant shop/web-uses-orders");
  await shows(region(page, "Problems"), /Checked .* in bank/, "Calls from shop/cart to bank/payments are denied");
  await assertAccessible(page);
  await open(page, bank, "/service?name=shop/orders");
  await shows(main, "Your role shows only this service's traffic from or to your own namespaces");
  await shows(row(page, "Callers", "shop/web"), "Allowed, usage unknown");
  await open(page, bank, "/denials");
  await shows(entry(page, "Denials", "POST /payments"), /shop\/cart.* bank\/payments/);
  await region(page, "Smallest change that allows it").waitFor();
  await open(page, bank, "/access?mode=why&caller=shop/web&request=PATCH+shop/orders+/orders/7");
  await shows(region(page, "Result"), /\d problems? found/);
  for (const [path, text] of [
    ["/service", "shop/catalog"],
    ["/changes", "Author"],
    ["/trust", "High severity"],
    ["/cluster", "bank/payments"],
  ] as const) {
    await open(page, bank, path);
    await shows(main, text);
  }

  for (const route of [
    ...routes,
    "/v1alpha1/plaintext",
    "/v1alpha1/status",
    "/v1alpha1/check",
    "/console/v1/findings",
  ]) {
    const body = await eventually(async () => {
      const response = await call(bank, route);
      assert.ok([200, 403, 404].includes(response.status), `${route} has status ${response.status}`);
      return response.text();
    });
    responses.push([route, Promise.resolve(body)]);
  }
  for (const [url, pending] of [...responses]) {
    const body = await pending;
    assert.doesNotMatch(body, foreignPaths, `${url} reveals the path ${foreignPaths.exec(body)?.[0]}`);
    assert.deepEqual(foreignTraffic(JSON.parse(body)), [], `${url} reveals traffic`);
  }
  // Without the service label, a total could still include foreign traffic.
  const total = await eventually(async () => {
    const response = await call(bank, "/v1alpha1/traffic?query.window=3600s&query.caller=logistics/shipping");
    assert.equal(response.status, 200);
    return (await response.json()) as Api["GetTrafficResponse"];
  });
  assert.ok(!hasNumber(total.rows), `the total reveals traffic: ${JSON.stringify(total)}`);
  await bank.program.kill();
});
