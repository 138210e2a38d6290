// Summarizes the result of a check, and finds the place that each problem concerns.
import type { Api } from "../api/client";
import { plural } from "../lib/format";
import type { Params } from "../lib/links";
import { covers, type Graph } from "./graph";
import { selectEdge, selectNode } from "./selection";

export type Problem = Api["Diagnosis"];

const incomplete = { tone: "info", label: "Incomplete", noun: "incomplete check" } as const;
const error = { tone: "danger", label: "Error", noun: "error" } as const;
const warning = { tone: "warn", label: "Warning", noun: "warning" } as const;

/** Returns the look of a problem. A severity from a newer server counts as an incomplete check. */
export const severityOf = ({ severity }: Problem) =>
  severity === "error" ? error : severity === "warning" ? warning : incomplete;

/** Counts the problems as ztctl check does, for example as "1 error, 2 incomplete checks". */
export const countProblems = (problems: Problem[]): string =>
  [error, warning, incomplete]
    .flatMap((kind) => {
      const count = problems.filter((problem) => severityOf(problem) === kind).length;
      return count > 0 ? plural(count, kind.noun) : [];
    })
    .join(", ");

/** Returns the parameters that select a problem's edge, or else its workload, if the map has one of them. */
export function placeOf({ caller = "", service = "", subject = "" }: Problem, graph: Graph): Params | undefined {
  // The map can know the service of a denied call even if the traffic metrics do not.
  for (const end of caller ? [service === "unknown" && subject !== caller ? subject : service, service] : []) {
    const onMap = graph.strands.some(({ edge }) => covers(edge.caller, caller) && covers(edge.service, end));
    if (onMap && graph.nodes.has(end)) return { ...selectEdge({ caller, service: end }), focus: caller };
  }
  const node = [subject, caller].find((id) => id.includes("/") && graph.nodes.has(id));
  return node ? { ...selectNode(node), focus: node } : undefined;
}
