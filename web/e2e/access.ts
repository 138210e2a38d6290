import { assertAccessible, assertFitsNarrowWindow, edge, edgePanel, entry, row } from "./harness/browser";
import { scenario } from "./harness/suite";
import { shows } from "./harness/wait";

// An expiration in the past revokes the grant without an apply of the whole namespace.
const grant = (until: string) =>
  "{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: bank, name: payments-checks-fraud}, spec: " +
  `{from: {workloads: [payments]}, to: {services: [fraud], methods: [bank.Fraud/Score]}, until: "${until}T00:00:00Z"}}`;

scenario("revoked and blocked access is shown until it is restored", async ({ demo, page, visit }) => {
  await demo.succeed("ztctl apply --merge --no-wait -f -", grant("2020-01-01"));
  await demo.succeed("ztctl block logistics/reports --name leak --for 2h --reason 'leaked a <key>' --no-wait");
  const block = ["Block logistics/leak: logistics/reports may call nothing", "Reason: leaked a <key>", /expires in \d/];

  await visit("/map?window=1h");
  await edge(page, "bank/payments", "bank/fraud", "revoked").press("Enter");
  await shows(edgePanel(page, "bank/payments", "bank/fraud"), "Revoked", "the spec no longer allows them");
  await edge(page, "logistics/reports", "bank/ledger", "blocked").press("Enter");
  await shows(edgePanel(page, "logistics/reports", "bank/ledger"), ...block, "Grant bank/year-end-export");
  await shows(page.getByRole("group", { name: "Edges to show" }), /Blocked [1-9]/, /Revoked [1-9]/);
  await assertAccessible(page);

  await visit("/service?name=logistics/reports");
  await shows(page.getByRole("main"), ...block);
  await shows(row(page, "Called services", "bank/ledger"), "Blocked", "Block logistics/leak");
  await assertAccessible(page);
  await assertFitsNarrowWindow(page);

  await demo.succeed("ztctl unblock logistics/leak --no-wait");
  await demo.succeed("ztctl apply --merge --no-wait -f -", grant("2099-01-01"));
  await shows(row(page, "Called services", "bank/ledger"), "Allowed but unused");
  await visit("/map?window=1h");
  await edge(page, "bank/payments", "bank/fraud", "allowed and used").waitFor();
});

scenario("a blocked caller's connections name the Block", async ({ demo, page, visit }) => {
  await demo.succeed("ztctl block bank/payments --name drill --for 1h --reason drill --no-wait");
  await visit("/denials?caller=bank/payments");
  for (const service of ["ledger", "fraud"])
    await shows(entry(page, "Denials", service).filter({ hasText: "Connection" }).first(), "Block bank/drill");
  await demo.succeed("ztctl unblock bank/drill --no-wait");
});

scenario("a renamed port keeps its access", async ({ demo, page, visit }) => {
  await demo.succeed(
    "ztctl get workload shop/catalog -o yaml | sed 's/name: grpc/name: api/' | ztctl apply --merge -f -",
  );
  await visit("/service?name=shop/catalog");
  await shows(page.getByRole("main"), /\bapi\b/);
  await shows(row(page, "Callers", "shop/web"), /^(?!.*Revoked).*Allowed and used/);
});
