import assert from "node:assert/strict";
import type { Api } from "../src/api/client";
import { assertAccessible, edge, entry, go, region, row } from "./harness/browser";
import { scenario } from "./harness/suite";
import { shows } from "./harness/wait";

scenario("the console keeps working while servers go down", async ({ demo, page, visit }) => {
  const main = page.getByRole("main");
  /** Kills the server that the console is using, and returns the server's address. */
  async function killServer(): Promise<string> {
    const { server: id } = await demo.get<Api["GetSessionResponse"]>("/console/v1/session");
    const { members = [] } = await demo.get<Api["ListMembersResponse"]>("/v1alpha1/members");
    const address = members.find((member) => member.id === id)?.adminAddress;
    const server = demo.facts.servers.find(({ admin }) => admin === address);
    assert.ok(server, `the demo has no server ${id}`);
    process.kill(server.pid, "SIGKILL");
    return server.admin;
  }

  await visit("/cluster");
  await shows(main, "3 of 3 servers reachable");
  const first = await killServer();
  await shows(row(page, "Servers", first), "Unreachable");
  await shows(main, "Degraded Tolerates no server failure", "2 of 3 servers reachable", "Reachable Leader");
  await go(page, "Map");
  await shows(main, "Some traffic is missing.");
  await shows(region(page, "Problems"), `(${first}) is not reachable`, "Fix: start ztd there");
  await edge(page, "shop/web", "shop/cart", "allowed and used").waitFor();
  await go(page, "Denials");
  await shows(main, "Some denials may be missing. 1 server did not respond.");
  await demo.send({ from: "shop/web", host: "orders.shop.mesh", method: "PUT", path: "/during-outage" }, 403);
  await entry(page, "Denials", "/during-outage").waitFor();

  await killServer();
  await shows(main, "The cluster has no leader.");
  await visit("/access?caller=shop/web&request=GET+shop/orders+/orders/7");
  await shows(region(page, "Result"), "Allowed Grant shop/web-uses-orders");
  await go(page, "Cluster");
  await shows(main, "The cluster has no leader.", "No quorum", "1 of 3 servers reachable");
  await assertAccessible(page);

  await killServer();
  await shows(main, "The servers cannot respond right now", "This data was loaded", "1 of 3 servers reachable");
  await shows(page.getByRole("banner"), "Not connected");
  await go(page, "Map");
  await page.getByRole("button", { name: "Check again" }).click();
  await shows(region(page, "Problems"), "The check failed");
});
