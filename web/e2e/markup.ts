import assert from "node:assert/strict";
import crypto from "node:crypto";
import fs from "node:fs";
import path from "node:path";
import type { Page } from "playwright-core";
import type { Api } from "../src/api/client";
import { command } from "../src/lib/text";
import { assertFitsNarrowWindow, copy, copyFix, edgePanel, entry, region } from "./harness/browser";
import type { Demo } from "./harness/demo";
import { scratch } from "./harness/processes";
import { scenario } from "./harness/suite";
import { shows } from "./harness/wait";

// A shell that interprets any of these texts creates the file "injected" in its working directory.
const markup = `"'><script>alert(1)</script><img src=x onerror=alert(2)><svg onload=alert(3)>$(>injected)\`>injected\`';>injected;'`;
const bidi = "\u202Egnp.exe";

/** Fails if markup became an element, or if the page has a character that reorders text. */
async function assertOnlyText(page: Page): Promise<void> {
  assert.equal(await page.locator("body script, main img, [onerror], [onload]").count(), 0);
  assert.doesNotMatch(`${await page.title()} ${await page.locator("body").innerText()}`, /\p{Bidi_Control}/u);
}

/** Runs a copied command, and fails if the shell interpreted a part of an argument. */
async function paste(demo: Demo, text: string): Promise<string> {
  assert.doesNotMatch(text, /\n$|\p{Bidi_Control}/u);
  const output = await demo.succeed(text);
  assert.ok(!fs.existsSync(path.join(scratch, "injected")), `the shell ran a part of an argument of: ${text}`);
  return output;
}

const spec = (...documents: object[]) =>
  documents.map((document) => JSON.stringify({ apiVersion: "ztmesh.dev/v1alpha1", ...document })).join("\n---\n");

/** Adds an identity provider for end users and admins, and returns a function that issues a JWT for a subject. */
async function addProvider(demo: Demo): Promise<(subject: string) => string> {
  const { publicKey, privateKey } = crypto.generateKeyPairSync("ec", { namedCurve: "P-256" });
  const inline = JSON.stringify({ keys: [{ ...publicKey.export({ format: "jwk" }), kid: "1", alg: "ES256" }] });
  const documents = spec(
    {
      kind: "IdentityProvider",
      metadata: { namespace: "mesh", name: "corp" },
      spec: { issuer: "corp", audiences: ["demo"], jwks: { inline }, claims: [{ name: "team" }] },
    },
    {
      kind: "Mesh",
      metadata: { namespace: "mesh", name: "mesh" },
      spec: {
        trustDomain: "demo.example",
        outageTarget: "30m",
        decisions: { samplePercent: 100 },
        adminLogins: [
          { users: { provider: "corp", claims: { team: ["shop"] } }, role: "editor", namespaces: ["shop"] },
        ],
      },
    },
  );
  await demo.succeed("ztctl apply --merge --yes -f -", documents);
  return (subject) => {
    const iat = Math.floor(Date.now() / 1000);
    const signed = [
      { alg: "ES256", kid: "1" },
      { iss: "corp", aud: "demo", sub: subject, team: "shop", iat, exp: iat + 3600 },
    ]
      .map((part) => Buffer.from(JSON.stringify(part)).toString("base64url"))
      .join(".");
    const signature = crypto.sign("sha256", Buffer.from(signed), { key: privateKey, dsaEncoding: "ieee-p1363" });
    return `${signed}.${signature.toString("base64url")}`;
  };
}

scenario("markup in paths and hosts stays text", async ({ demo, page, visit }) => {
  // A request line cannot contain spaces, and the proxy rejects characters outside of ASCII before it checks grants.
  const marked = `/x${markup.replaceAll(" ", "/")}`;
  const host = "x'$(id);&lt.example";
  const request = { from: "shop/web", host: "cart.shop.mesh", method: "GET", path: marked };
  await demo.send({ ...request, path: `/carts${marked}` }, 200);
  await demo.send(request, 403);
  await demo.send({ ...request, host, path: "/by-host" }, 403);

  await visit("/denials?q=by-host");
  await shows(region(page, "Explanation"), `Host ${host}`);
  await assertOnlyText(page);
  await visit("/map?caller=shop/web&service=shop/cart");
  await shows(edgePanel(page, "shop/web", "shop/cart"), "GET /x", "alert(1)");
  await assertOnlyText(page);
  await visit("/denials?q=alert");
  await shows(region(page, "Explanation"), "Request GET /x", "alert(1)", "injected");
  await shows(page.getByRole("main"), "only a wildcard could match");
  await assertOnlyText(page);

  // A grant can list this path literally, so the console proposes one.
  const literal = { ...request, path: "/pasted'$(id)&alert(1)'" };
  await demo.send(literal, 403);
  await visit("/denials?q=pasted");
  await paste(demo, (await copyFix(page)).command);
  await demo.send(literal, 200);
  await page.getByRole("link", { name: "Check access" }).click();
  await shows(region(page, "Result"), "Allowed Grant shop/", "alert(1)");
  assert.match(await paste(demo, await copy(region(page, "Result"), "check command")), /^allow/i);
  await assertOnlyText(page);
  await assertFitsNarrowWindow(page);
});

scenario("markup in names and descriptions stays text", async ({ demo, page, visit }) => {
  const issue = await addProvider(demo);
  const { roots = [] } = await demo.get<Api["GetCAResponse"]>("/v1alpha1/ca");
  const login = `ZTCTL_SERVER=${demo.facts.servers[0]?.admin} ZTCTL_PIN=${roots[0]?.id} ZTCTL_TOKEN=${issue(markup + bidi)}`;
  const grant = spec({
    kind: "Grant",
    metadata: { namespace: "shop", name: "marked" },
    spec: {
      from: { namespaces: ["bank"], users: { provider: "corp" } },
      to: { services: ["cart"], methods: ["GET"], paths: ["/wishlist"] },
      owner: markup,
      reason: markup,
    },
  });
  await demo.succeed(`${login} ${command("ztctl", "apply", "--merge", "-f", "-", "--message", markup)}`, grant);
  const request = { from: "bank/fraud", host: "cart.shop.mesh", method: "GET", path: "/by-user", jwt: issue(markup) };
  await demo.send(request, 403);
  await demo.send({ ...request, path: "/reordered", jwt: issue(`ada${bidi}`) }, 403);

  await visit("/changes?q=marked");
  await shows(entry(page, "Revisions", "alert(1)"), "<script>alert(1)</script>");
  await shows(region(page, /^Revision \d+$/), markup, /Author \S*script/, /owner: .*<svg onload=alert\(3\)>/);
  await assertOnlyText(page);
  await assertFitsNarrowWindow(page);
  await visit("/trust?rule=endless-grant&q=marked");
  await shows(region(page, "1 finding"), "Grant shop/marked", `Owner: "'><script>`);
  await assertOnlyText(page);
  await visit("/map?caller=bank/*&service=shop/cart");
  await shows(page.getByRole("main"), "Grant shop/marked", /reason: .*<img src=x onerror=alert\(2\)>/);
  await assertOnlyText(page);

  await visit("/denials?q=reordered");
  await shows(region(page, "Explanation"), /User corp:ada\S+gnp\.exe/);
  await assertOnlyText(page);
  await visit("/denials?q=by-user");
  await shows(region(page, "Explanation"), `User corp:${markup}`);
  await assertOnlyText(page);
  await assertFitsNarrowWindow(page);
  await paste(demo, (await copyFix(page)).command);
  await demo.send(request, 200);
  await page.getByRole("link", { name: "Check access" }).click();
  await shows(region(page, "Result"), "Allowed Grant shop/");
  assert.match(await paste(demo, await copy(region(page, "Result"), "check command")), /^allow/i);
  await assertOnlyText(page);
});

scenario("markup in a link stays text", async ({ page, visit, expectFailedCalls }) => {
  expectFailedCalls(/status of 40[04]/);
  const value = encodeURIComponent(markup + bidi);
  for (const link of [
    `/map?focus=${value}&caller=${value}&service=${value}`,
    `/service?name=${value}`,
    `/denials?caller=${value}&namespace=${value}`,
    `/denials?d.caller=shop/web&d.service=shop/cart&d.method=GET&d.reason=${value}&d.path=/${value}`,
    `/access?caller=${value}&request=GET+shop/cart+/`,
  ]) {
    await visit(link);
    await shows(page.getByRole("main"), "alert(1)");
    await page.getByRole("main").locator(".loading").first().waitFor({ state: "detached" });
    await assertOnlyText(page);
    await assertFitsNarrowWindow(page);
  }
});
