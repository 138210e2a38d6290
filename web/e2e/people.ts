import assert from "node:assert/strict";
import fs from "node:fs";
import http, { type IncomingMessage } from "node:http";
import https from "node:https";
import path from "node:path";
import type { Api } from "../src/api/client";
import { assertAccessible, assertFitsNarrowWindow, edgePanel, entry, region, row } from "./harness/browser";
import type { Demo } from "./harness/demo";
import { scenario } from "./harness/suite";
import { eventually, shows } from "./harness/wait";

/** Logs in at the demo's website, and returns the page's status. The browser of the tests cannot reach that host. */
async function logIn(demo: Demo, username: string): Promise<number | undefined> {
  const { listeners } = await demo.get<Api["GetGatewayResponse"]>("/console/v1/gateway?name=shop/gateway");
  const ca = fs.readFileSync(path.join(demo.facts.dir, "site.pem"));
  const cookies = new Map<string, string>();
  let url = new URL(`https://shop.localhost:${listeners?.[0]?.port}/`);
  let form: string | undefined;
  for (let step = 0; step < 20; step++) {
    const headers = {
      Host: url.host,
      Accept: "text/html",
      Cookie: [...cookies].map((pair) => pair.join("=")).join("; "),
      ...(form && { "Content-Type": "application/x-www-form-urlencoded" }),
    };
    const host = url.hostname === "shop.localhost" ? "127.0.0.1" : url.hostname; // the provider has its own loopback address
    const target = { host, port: url.port, path: url.pathname + url.search, servername: "shop.localhost" };
    const options = { ...target, ca, headers, method: form ? "POST" : "GET", agent: false };
    const response = await new Promise<IncomingMessage>((resolve, reject) =>
      (url.protocol === "https:" ? https : http).request(options, resolve).on("error", reject).end(form),
    );
    for (const line of response.headers["set-cookie"] ?? []) {
      const [, name = "", value = ""] = /^([^=]+)=([^;]*)/.exec(line) ?? [];
      cookies.set(name, value);
    }
    let body = "";
    for await (const text of response.setEncoding("utf8")) body += text;
    form = body.includes('name="password"') ? `username=${username}&password=demo` : undefined;
    if (response.headers.location) url = new URL(response.headers.location, url);
    else if (!form) return response.statusCode;
  }
  assert.fail(`the login of ${username} does not end`);
}

const strong = `{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: staff-edits-web}, spec: {
  from: {gateways: [gateway], users: {provider: demo, claims: {groups: [staff]}, acr: [mfa]}},
  to: {services: [web], methods: [POST], paths: ["/admin/**"]}, when: {sourceCIDRs: [192.0.2.0/24]}}}`;

scenario("a redirect to the login is not a denial", async ({ demo, page, visit }) => {
  await eventually(async () => assert.equal(await logIn(demo, "anna"), 200));
  await visit("/map?caller=shop/gateway&service=shop/web");
  const panel = edgePanel(page, "shop/gateway", "shop/web");
  await shows(panel, "Allowed and used", "Denied 0/s", /Recent requests.* Login required GET \//);
  assert.doesNotMatch(await panel.innerText(), /Denied\s+GET/);
});

scenario("a person's page is linked from the other views", async ({ demo, page, visit }) => {
  await demo.succeed("ztctl apply --merge -f -", strong);
  await eventually(async () => assert.deepEqual([await logIn(demo, "anna"), await logIn(demo, "ben")], [200, 403]));
  await demo.succeed(
    "ztctl denied --user ben@demo.example | grep staff && ztctl decisions --user anna | grep requests",
  );
  const lacked = "requires the group staff, which the person lacked";

  await visit("/gateways?name=shop/gateway");
  await row(page, "Logins", "anna@demo.example").getByRole("link").first().click();
  await shows(region(page, "Identity"), "anna@demo.example", "Logged in", "groups staff");
  await shows(row(page, "Reach", "shop/staff-uses-web"), "shop.localhost", "Allowed");
  await shows(row(page, "Reach", "shop/staff-edits-web"), "After a step-up", "acr mfa", "192.0.2.0/24");
  await shows(row(page, "Use", "shop/web"), /\d+ requests?/);
  await assertAccessible(page);
  await assertFitsNarrowWindow(page);
  await page.getByLabel("Period of the activity").selectOption("custom");
  await page.getByLabel("Until").fill("2020-01-02T06:00");
  await shows(page.getByRole("main"), "The period ends before it starts");
  await page.getByLabel("From").fill("2020-01-01T22:00");
  await shows(region(page, "Use"), "Nothing was used in this period");

  await page.getByRole("button", { name: "Search" }).click();
  await page.getByRole("combobox", { name: "Search" }).fill("ben");
  await page.getByRole("option", { name: "ben@demo.example" }).click();
  await shows(row(page, "Denials", "GET /").first(), lacked);
  await shows(region(page, "Reach"), /No grant names this person|Needs no login/); // another scenario opens a site to anyone
  assert.doesNotMatch(await region(page, "Reach").innerText(), /shop\/web/);
  await page.getByRole("link", { name: "Full explanation" }).first().click();
  await shows(region(page, "Explanation"), lacked, "groups contractors");
  await assertAccessible(page);

  await visit("/denials?q=ben@demo");
  await shows(entry(page, "Denials", "ben@demo.example").first(), "shop/web");
  await shows(region(page, "Explanation"), lacked);
  await visit("/map?caller=shop/gateway&service=shop/web");
  await shows(edgePanel(page, "shop/gateway", "shop/web"), /Recent requests.* anna@demo\.example/);
  await visit("/access?caller=shop/gateway&request=GET+shop/web+/&user=anna@demo.example");
  await shows(region(page, "Result"), "Allowed Grant shop/staff-uses-web", "come from the login at shop/gateway");
  await visit("/people");
  await shows(row(page, "People", "anna@demo.example"), "demo:");
  await assertAccessible(page);
});
