import { assertAccessible, assertFitsNarrowWindow, edge, edgePanel, entry, go, region, row } from "./harness/browser";
import { scenario } from "./harness/suite";
import { shows } from "./harness/wait";

const key = {
  kty: "EC",
  x: "IbpgiLpzk9pSvydeEapzm_cHazifJE3PTcBgLvNtxO4",
  y: "371i3hD-aUanu7cps4KwxVUHTXp7LA44X3L0tjcNgK8",
  crv: "P-256",
  kid: "1",
  alg: "ES256",
};

// The test has its own namespace and provider, so it does not depend on the demo's gateways. No instance runs.
const documents = [
  [
    "IdentityProvider",
    "mesh",
    "lobby",
    `issuer: "https://id.lobby.example", audiences: [api], jwks: {inline: '${JSON.stringify({ keys: [key] })}'}`,
  ],
  ["Credential", "lobby", "site", 'hosts: ["*.lobby.example"], certificate: {}'],
  [
    "EdgeGateway",
    "lobby",
    "door",
    'listeners: [{host: "*.lobby.example", certificate: site}], login: {provider: lobby, host: login.lobby.example, client: lobby}',
  ],
  ["Workload", "lobby", "pages", "serves: [{name: http, port: 8080, protocol: http}]"],
  ["Workload", "lobby", "guests", "serves: [{name: pg, port: 5432, protocol: tcp}]"],
  [
    "EdgeRoute",
    "lobby",
    "www",
    "gateways: [door], hosts: [www.lobby.example], rules: [{paths: [/old], redirect: {path: /new}}, {to: [{service: pages}]}]",
  ],
  ["Grant", "lobby", "visitors", "from: {gateways: [door], anonymous: true}, to: {services: [pages], methods: [GET]}"],
  [
    "Grant",
    "lobby",
    "dba",
    "from: {gateways: [door], users: {provider: lobby, subjects: [ada]}}, to: {services: [guests]}, onRequest: {approvers: {provider: lobby, subjects: [bob]}}",
  ],
].map(
  ([kind, namespace, name, spec]) =>
    `{apiVersion: ztmesh.dev/v1alpha1, kind: ${kind}, metadata: {namespace: ${namespace}, name: ${name}}, spec: {${spec}}}`,
);

scenario("a gateway appears on its page, on the map, and in the access check", async ({ demo, page, visit }) => {
  await demo.succeed("ztctl apply --merge -m 'open the lobby' -f -", documents.join("\n---\n"));
  await visit("/gateways?name=lobby/door");
  await shows(
    row(page, "Routes", "lobby/www"),
    "www.lobby.example",
    "Redirect 302 to /new",
    /lobby\/visitors Anonymous/,
  );
  await shows(row(page, "TCP services", "lobby/guests"), "lobby/dba On request", "with sub ada", "with sub bob");
  await shows(row(page, "Hosts", "*.lobby.example"), "443");
  await shows(row(page, "Certificates", "*.lobby.example"), "Missing");
  await shows(region(page, "Logins"), "Nobody is logged in");
  await shows(region(page, "Access requests"), "No recent requests");
  await assertAccessible(page);
  await assertFitsNarrowWindow(page);

  await page.getByRole("link", { name: "Show on map" }).click();
  await shows(page.getByRole("button", { name: /^door/ }), "Edge gateway");
  await shows(edge(page, "lobby/door", "lobby/pages", "allowed but unused"), "anonymous");
  await edge(page, "lobby/door", "lobby/guests", "on request").press("Enter");
  await shows(edgePanel(page, "lobby/door", "lobby/guests"), "allows nothing until", "Grant lobby/dba");
  await assertAccessible(page);

  await go(page, "Changes");
  await entry(page, "Revisions", "open the lobby").press("Enter");
  await shows(region(page, /^Revision \d+$/), "EdgeRoute lobby/www", "www.lobby.example");
  await visit("/access?caller=lobby/door&request=GET+lobby/pages+/");
  await shows(region(page, "Result"), "Allowed Grant lobby/visitors");

  const standing = documents
    .at(-1)
    ?.replace("name: dba", "name: staff")
    .replace(/, onRequest: .*/, "}}");
  await demo.succeed("ztctl apply --merge -f -", standing);
  await visit("/map?focus=lobby/door");
  await shows(edge(page, "lobby/door", "lobby/guests", "allowed but unused"), "more on request");
});
