import assert from "node:assert/strict";
import { test } from "node:test";
import { toGraph } from "./graph";
import { countProblems, type Problem, placeOf } from "./problems";

test("only errors and warnings are complete checks", () => {
  const problems = ["error", "warning", "warning", "unknown", "new"].map((severity) => ({ severity }));
  assert.equal(countProblems(problems), "1 error, 2 warnings, 2 incomplete checks");
});

test("a problem links only to what the map has", () => {
  const graph = toGraph({
    nodes: ["a/web", "a/db", "a/*", "b/api", "unknown"].map((id) => ({ id })),
    edges: [
      { caller: "a/web", service: "a/db" },
      { caller: "a/*", service: "b/api" },
      { caller: "a/web", service: "unknown" },
    ],
  });
  const cases: [Problem, string | undefined][] = [
    [{ caller: "a/web", service: "a/db", subject: "a/db" }, "a/web a/db"],
    [{ caller: "a/db", service: "b/api" }, "a/db b/api"],
    [{ caller: "a/web", service: "unknown", subject: "a/web" }, "a/web unknown"],
    [{ caller: "a/web", service: "unknown", subject: "a/db" }, "a/web a/db"],
    [{ caller: "b/api", service: "a/db", subject: "b/api" }, "b/api"],
    [{ subject: "a/db" }, "a/db"],
    [{ subject: "a/credential" }, undefined],
    [{ subject: "unknown" }, undefined],
    [{}, undefined],
  ];
  for (const [problem, want] of cases) {
    const place = placeOf(problem, graph);
    assert.equal(place && (place.node || `${place.caller} ${place.service}`), want, JSON.stringify(problem));
  }
});
