import assert from "node:assert/strict";
import { test } from "node:test";
import { type Choices, type Drawing, draw } from "./drawing";
import { buildGraph, covers, type Edge, type Graph, type Kind, type MeshNode, toTraffic } from "./graph";
import type { Point, Rect } from "./layout";
import { largest } from "./plan";
import { flowRoutes, gridRoutes } from "./routes";
import { scopeOf } from "./scope";

function node(id: string): MeshNode {
  const [namespace = "", name] = id.split("/");
  const type = id.endsWith("*") ? "group" : name ? "workload" : id;
  const rest = { instances: 1, healthy: 1, protocols: ["http"], restricted: false, traffic: toTraffic(undefined) };
  return { id, type, namespace: name ? namespace : "", name: name ?? id, ...rest };
}

function edge(caller: string, service: string, state: Kind = "used", allowed = 1, denials = 0): Edge {
  return { caller, service, state, grants: [], denials, traffic: { ...toTraffic(undefined), allowed } };
}

function mesh(edges: Edge[], more: string[] = []): Graph {
  const ids = new Set([...edges.flatMap(({ caller, service }) => [caller, service]), ...more]);
  return buildGraph([...ids].map(node), edges);
}

function show(graph: Graph, changes: Partial<Choices> = {}, previous?: Drawing): Drawing {
  const choices = { focus: "", hidden: [], collapsed: [], width: 1200, revision: 0, ...changes };
  return draw(graph, scopeOf(graph, choices.focus), choices, previous);
}

function randomMesh(workloads: number, namespaces: number, count: number, hubCallers = 0, seed = 1): Graph {
  const ids = Array.from({ length: workloads }, (_, index) => `ns${index % namespaces}/app${index}`);
  let state = seed;
  const pick = <T>(items: T[]): T => {
    state = (state * 48_271) % 2_147_483_647;
    return items[state % items.length] as T;
  };
  const pairs = new Set(ids.slice(1, hubCallers + 1).map((id) => `${id} ns0/app0`));
  while (pairs.size < count) pairs.add(`${pick(ids)} ${pick(ids)}`);
  const edges = [...pairs].map((pair) => {
    const [caller = "", service = ""] = pair.split(" ");
    return edge(caller, service, pick<Kind>(["used", "used", "used", "unused", "unused", "denied"]));
  });
  return mesh(edges, ids);
}

const shop = [
  edge("shop/web", "shop/orders", "used", 10, 3),
  edge("shop/web", "shop/catalog", "unused", 0),
  edge("shop/web", "bank/ledger", "denied", 0, 1),
  edge("shop/orders", "bank/payments"),
  edge("bank/payments", "bank/ledger"),
  edge("plaintext", "shop/web", "plaintext"),
];

const inside = ({ x, y }: Point, rect: Rect) =>
  x > rect.x + 1 && x < rect.x + rect.width - 1 && y > rect.y + 1 && y < rect.y + rect.height - 1;

function assertApart(rects: Rect[]): void {
  for (const [index, a] of rects.entries())
    for (const b of rects.slice(0, index)) {
      const apart = a.x >= b.x + b.width || b.x >= a.x + a.width || a.y >= b.y + b.height || b.y >= a.y + a.height;
      assert.ok(apart, `${JSON.stringify(a)} overlaps ${JSON.stringify(b)}`);
    }
}

/** Checks that a drawing is small, has no overlaps, and still contains every strand of its scope. */
function assertReadable(graph: Graph, focus: string): Drawing {
  const drawing = show(graph, { focus });
  const { scene, layout } = drawing;
  assert.ok(scene.cards.size <= largest.cards, `${focus} has ${scene.cards.size} cards`);
  assert.ok(layout.style === "grid" || scene.links.length <= largest.links, `${focus} has too many lines`);
  assert.equal(layout.style, drawing.plan.style);
  assertApart([...layout.cards.values()]);
  assertApart(layout.boxes);
  const drawn = new Set([...scene.cards.values()].flatMap((card) => card.strands));
  assert.equal(drawn.size, scopeOf(graph, focus).strands.length);
  return drawing;
}

test("a small mesh flows from left to right, with a line for each kind of an edge", () => {
  const { scene, layout } = assertReadable(mesh(shop), "");
  assert.equal(scene.cards.size, 6);
  assert.deepEqual(layout.boxes.map((box) => box.namespace).sort(), ["bank", "shop"]);
  const toOrders = scene.links.filter((link) => link.to.id === "shop/orders");
  assert.deepEqual(
    toOrders.map((link) => link.kind),
    ["used", "denied"],
  );
  for (const { from, to } of scene.links)
    assert.ok(Number(layout.cards.get(from.id)?.x) < Number(layout.cards.get(to.id)?.x));
});

test("no line passes through a card", () => {
  for (let seed = 1; seed <= 3; seed++) {
    const { scene, layout } = assertReadable(randomMesh(14, 3, 20, 0, seed), "");
    for (const { link, samples } of flowRoutes(scene.links, layout))
      for (const rect of layout.cards.values()) assert.ok(!samples.some((point) => inside(point, rect)), link.id);
  }
  const { scene, layout } = show(randomMesh(200, 40, 600));
  assert.equal(layout.style, "grid");
  for (const { link, samples } of gridRoutes(scene.links, layout, false))
    for (const [index, to] of samples.entries()) {
      const from = samples[index - 1] ?? to;
      assert.ok(from.x === to.x || from.y === to.y, link.id);
      const middle = { x: (from.x + to.x) / 2, y: (from.y + to.y) / 2 };
      assert.ok(![...layout.cards.values()].some((rect) => inside(middle, rect)), link.id);
    }
});

for (const [name, namespaces, hubCallers] of [
  ["50 namespaces", 50, 0],
  ["one namespace", 1, 0],
  ["two namespaces", 2, 0],
  ["a namespace for each workload", 1000, 0],
  ["a hub", 50, 900],
] as const) {
  test(`opening bundles leads to a workload in a large mesh with ${name}`, () => {
    const graph = randomMesh(1000, namespaces, 5000, hubCallers);
    let focus = "";
    for (let steps = 0; focus !== "ns0/app0"; steps++) {
      assert.ok(steps < 3, `the focus is still ${focus}`);
      const cards = [...assertReadable(graph, focus).scene.cards.values()];
      focus = cards.find((card) => [...card.members.keys()].some(({ id }) => id === "ns0/app0"))?.focus ?? "";
    }
    assertReadable(graph, focus);
  });
}

test("a hub shows callers of every kind, and bundles the rest by kind", () => {
  const callers = Array.from({ length: 900 }, (_, index) => edge(`a/c${index}`, "b/hub", index ? "denied" : "unused"));
  const { scene } = show(mesh([...callers, edge("a/busy", "b/hub", "used", 500)]), { focus: "b/hub" });
  const shown = [...scene.cards.values()].map((card) => card.node?.id);
  assert.ok(shown.includes("a/busy") && shown.includes("a/c0"));
  assert.equal(scene.cards.get("+callers:denied")?.members.size, 895);
});

test("the edge of a group is blocked around a blocked member", () => {
  const nodes = [node("shop/*"), node("bank/ledger"), node("shop/cart"), { ...node("shop/web"), callsBlocked: true }];
  const graph = buildGraph(nodes, [edge("shop/*", "bank/ledger")]);
  const kindAround = (focus: string) => scopeOf(graph, focus).strands[0]?.kind;
  assert.deepEqual([kindAround("shop/web"), kindAround("shop/cart")], ["blocked", "used"]);
});

test("a focused workload has the edges of its groups", () => {
  const graph = mesh([edge("shop/*", "bank/ledger", "unused"), edge("ops/probe", "*", "unused")], ["shop/web"]);
  const ends = show(graph, { focus: "shop/web" }).scene.links.map(({ from, to }) => [from.node?.id, to.node?.id]);
  assert.deepEqual(ends, [
    ["shop/web", "bank/ledger"],
    ["ops/probe", "shop/web"],
  ]);
  assert.ok(!covers("*", "plaintext") && !covers("*", "spiffe://other.example") && !covers("shop/*", "shop2/web"));
});

test("new rates, edges, and nodes move no card", () => {
  const before = show(mesh(shop));
  const changed = [
    ...shop.slice(1).map((old) => ({ ...old, traffic: { ...old.traffic, allowed: 99 } })),
    edge("bank/ledger", "shop/web", "denied"),
    edge("shop/admin", "shop/orders", "denied"),
  ].reverse();
  const after = show(mesh(changed), {}, before);
  for (const [id, rect] of before.layout.cards) assert.deepEqual(after.layout.cards.get(id), rect);
  assert.equal(after.serial, before.serial);
  const routes = flowRoutes(after.scene.links, after.layout);
  assert.equal(routes.length, changed.length);
  for (const { link, samples } of routes.filter(({ link }) => link.from.id !== "shop/admin"))
    for (const rect of after.layout.cards.values()) assert.ok(!samples.some((point) => inside(point, rect)), link.id);
  assertApart([...after.layout.cards.values()]);
  assertApart(after.layout.boxes);
  assert.equal(show(mesh(changed), { revision: 1 }, after).layout.late, 0);
});

test("a mesh that outgrows its drawing gets a new one", () => {
  assert.equal(show(randomMesh(1000, 50, 5000), {}, show(mesh(shop))).scene.cards.size, 50);
});

test("hiding a kind keeps a small drawing, and reveals the details of a large one", () => {
  const before = show(mesh(shop));
  const after = show(mesh(shop), { hidden: ["used"] }, before);
  assert.equal(after.layout, before.layout);
  assert.ok(after.scene.links.every((link) => link.kind !== "used"));

  const edges = Array.from({ length: 999 }, (_, i) => edge(`n${i % 50}/a${i}`, `n${(i + 1) % 50}/a${i + 1}`));
  const large = mesh([...edges, edge("n7/a7", "n0/a500", "denied")]);
  const denials = show(large, { hidden: ["used"] }, show(large));
  assert.deepEqual([...denials.scene.cards.keys()].sort(), ["n0/a500", "n7/a7"]);
});

test("a collapsed namespace has the sum of its edges", () => {
  const { scene } = show(mesh([...shop, edge("shop/catalog", "bank/payments", "used", 4)]), { collapsed: ["shop"] });
  const link = scene.links.find(({ id }) => id === "shop/ bank/payments used");
  assert.deepEqual([link?.rate, link?.strands.length], [5, 2]);
});

test("names cannot be confused with other nodes or with object properties", () => {
  const graph = mesh([edge("plaintext", "constructor/a"), edge("plaintext/a", "constructor/a")]);
  assertReadable(graph, "");
  assert.equal(scopeOf(graph, "plaintext").center?.type, "plaintext");
  assert.deepEqual(
    scopeOf(graph, "plaintext/").nodes.map(({ id }) => id),
    ["plaintext/a"],
  );
  assert.equal(show(graph, { focus: "gone/web" }).scene.cards.size, 0);
});
