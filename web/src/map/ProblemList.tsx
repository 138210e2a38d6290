import { useEffect, useState } from "preact/hooks";
import { type Api, get } from "../api/client";
import { useNames } from "../api/context";
import { ApiError } from "../api/errors";
import { plural } from "../lib/format";
import { links } from "../lib/links";
import { useParam, withParams } from "../lib/router";
import { createStore, useStore } from "../lib/store";
import { sentence } from "../lib/text";
import { Badge, Button, Icon, ShowMore, Text, Time } from "../ui";
import type { Graph } from "./graph";
import { To } from "./Panel";
import { countProblems, type Problem, placeOf, severityOf } from "./problems";

// A check queries every agent. Its result therefore outlives the view, and even a failed check is not repeated sooner.
const checkEveryMs = 60_000;
const latest = createStore<{ running?: boolean; ended?: string; result?: Api["CheckResponse"]; error?: ApiError }>({});

async function check() {
  if (latest.get().running) return;
  latest.set({ ...latest.get(), running: true });
  const outcome = await get("/v1alpha1/check", {}).then(
    (result) => ({ result }),
    (error) => ({ error: ApiError.from(error) }),
  );
  latest.set({ ...outcome, ended: new Date().toISOString() });
}

function checkIfDue() {
  const { ended } = latest.get();
  if (!document.hidden && (!ended || Date.now() - Date.parse(ended) >= checkEveryMs)) check();
}

function Place({ problem, graph, services }: { problem: Problem; graph?: Graph; services: Api["Callee"][] }) {
  const { subject = "" } = problem;
  const place = graph && placeOf(problem, graph);
  // A Service that groups workloads is not on the map, so its own page lists its edges.
  if (!place?.caller && !graph?.nodes.has(subject) && services.some(({ name }) => name === subject))
    return <a href={links.service(subject)}>{subject}</a>;
  if (!place) return <Text value={subject} />;
  return (
    <a href={withParams({ ...place, hide: "" })}>
      {place.caller && (
        <>
          <Text value={place.caller} /> <To />{" "}
        </>
      )}
      <Text value={place.service || place.node} />
    </a>
  );
}

/** Shows the problems that ztctl check finds, with their fixes. */
export function ProblemList({ graph, live }: { graph: Graph | undefined; live: boolean }) {
  const { running, ended, result, error } = useStore(latest);
  const { services = [] } = useNames();
  const [folded, setFolded] = useParam("folded");
  const [limit, setLimit] = useState(20);
  useEffect(() => {
    if (!result) check();
  }, []);
  useEffect(() => {
    if (!live) return;
    checkIfDue();
    const timer = setInterval(checkIfDue, 1000);
    return () => clearInterval(timer);
  }, [live]);

  const { problems = [], idlePorts = [], namespaces = [] } = result ?? {};
  const [tone, icon, title] = problems[0]
    ? ([severityOf(problems[0]).tone, "alert", countProblems(problems)] as const)
    : running || !ended
      ? (["neutral", "clock", "Checking the mesh…"] as const)
      : error
        ? (["warn", "alert", "The check failed, so problems may be missing"] as const)
        : (["ok", "ok", "No problem found"] as const);
  return (
    <section class="problems card" aria-label="Problems">
      <header class="row">
        <h2 class={`row tone-${tone}`} aria-live="polite">
          <Icon name={icon} />
          {title}
        </h2>
        {result && (
          <span class="muted small">
            Checked {plural(result.servers, "server")}, {plural(result.instances, "instance")}, and{" "}
            {plural(result.connections, "connection")}
            <Text limit={80} value={namespaces.length > 0 ? ` in ${namespaces.join(", ")}` : ""} />{" "}
            <Time value={ended} />
          </span>
        )}
        <span class="row push">
          {problems.length + idlePorts.length > 0 && (
            <Button variant="quiet" onClick={() => setFolded(folded ? "" : "1")}>
              {folded ? "Show list" : "Hide list"}
            </Button>
          )}
          <Button onClick={check}>{running ? "Checking…" : "Check again"}</Button>
        </span>
      </header>
      {error && (
        <p class="problem">
          <Text value={`${sentence(error.message || "ztctl ui does not respond")} ${sentence(error.hint)}`} />
        </p>
      )}
      {!folded && (
        <div class="problem-list" tabIndex={problems.length > 0 ? 0 : undefined}>
          <ul>
            {problems.slice(0, limit).map((problem, index) => (
              <li key={index} class="problem">
                <Badge tone={severityOf(problem).tone}>{severityOf(problem).label}</Badge>
                <div>
                  <Place problem={problem} graph={graph} services={services} />
                </div>
                <div>
                  <Text value={sentence(problem.message ?? "")} />{" "}
                  <span class="muted">
                    [<Text value={problem.code} />]
                  </span>
                  {/* A hint can end with a command or a document, so it gets no period. */}
                  {problem.hint && (
                    <p class="muted">
                      <strong>Fix:</strong> <Text value={problem.hint} />
                    </p>
                  )}
                </div>
              </li>
            ))}
          </ul>
          <ShowMore shown={limit} total={problems.length} onClick={() => setLimit(limit + 100)} />
          {idlePorts.length > 0 && (
            <p class="problem muted">
              <Text
                limit={300}
                value={`The responses of ports without recent calls were not checked: ${idlePorts.join(", ")}`}
              />
            </p>
          )}
        </div>
      )}
    </section>
  );
}
