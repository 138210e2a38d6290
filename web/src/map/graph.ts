// Models the access and the traffic of a mesh. Every other part of the map works on these types.
import type { Api } from "../api/client";

/** The kinds of line, from the most urgent to the least urgent. */
export const kinds = ["denied", "blocked", "plaintext", "revoked", "used", "unused", "requestable", "unknown"] as const;
export type Kind = (typeof kinds)[number];

/** Reports whether a kind of line shows access that has ended. The line's rate is then that of earlier calls. */
export const hasEnded = (kind: Kind): boolean => kind === "blocked" || kind === "revoked";

export const kindLabels: Record<Kind, string> = {
  denied: "Denied",
  blocked: "Blocked",
  plaintext: "Plaintext",
  revoked: "Revoked",
  used: "Allowed and used",
  unused: "Allowed but unused",
  requestable: "On request",
  unknown: "Allowed, usage unknown",
};

/** Rates per second. A call is a request or a new TCP connection. */
export interface Traffic {
  allowed: number;
  /** The allowed calls that failed with a server error or did not reach the application. */
  failed: number;
  denied: number;
  bytes: number;
  /** The 99th percentile of the latency in seconds, or zero. */
  p99: number;
}

export interface MeshNode {
  id: string;
  /** "workload", "gateway", "egress", "external", "plaintext", "foreign", "unknown", "group", or "service". */
  type: string;
  namespace: string;
  name: string;
  instances: number;
  healthy: number;
  protocols: string[];
  restricted: boolean;
  /** The Blocks that name the node. */
  blocks?: Api["ActiveBlock"][];
  /** Whether a Block denies all calls from the node. */
  callsBlocked?: boolean;
  /** Whether a Block denies all calls to the node. */
  callersBlocked?: boolean;
  traffic: Traffic;
}

export interface Edge {
  caller: string;
  service: string;
  state: Kind;
  grants: string[];
  /** The number of denied calls in the window. */
  denials: number;
  /** Whether a grant lets requests through a gateway without a user. */
  anonymous?: boolean;
  /** Whether all access needs an approval. */
  onRequest?: boolean;
  /** Whether users can request a grant in addition to the standing access. */
  moreOnRequest?: boolean;
  /** The Blocks that deny all or some of the calls. */
  blocks?: Api["ActiveBlock"][];
  /** The ports that allowed traffic in the window, and that the caller may no longer call. */
  revokedPorts?: string[];
  traffic: Traffic;
}

/** One line of an edge. An edge that has both allowed and denied calls has a second strand for its denials. */
export interface Strand {
  edge: Edge;
  kind: Kind;
  rate: number;
  failed: number;
}

export interface Graph {
  /** The nodes, sorted by ID. */
  nodes: Map<string, MeshNode>;
  strands: Strand[];
}

export const compare = (a: string, b: string): number => (a < b ? -1 : a > b ? 1 : 0);

export function toTraffic(rates: Api["Rates"] | undefined): Traffic {
  const denied = rates?.denied ?? 0;
  const rest = (rates?.requests ?? 0) + (rates?.connections ?? 0) - denied;
  // The subtraction can leave a rounding error, which must not count as allowed traffic.
  const allowed = rest > 1e-9 ? rest : 0;
  return { allowed, failed: rates?.errors ?? 0, denied, bytes: rates?.bytes ?? 0, p99: rates?.p99Seconds ?? 0 };
}

export const toNode = (node: Api["Node"]): MeshNode => ({
  id: node.id ?? "",
  type: node.kind ?? "",
  namespace: node.namespace ?? "",
  name: node.name ?? "",
  instances: node.instances ?? 0,
  healthy: node.healthy ?? 0,
  protocols: node.protocols ?? [],
  restricted: node.restricted ?? false,
  blocks: node.blocks,
  callsBlocked: node.callsBlocked,
  callersBlocked: node.callersBlocked,
  traffic: toTraffic(node.rates),
});

export const toEdge = (edge: Api["Edge"]): Edge => ({
  caller: edge.caller ?? "",
  service: edge.service ?? "",
  state: kinds.find((kind) => kind === edge.state) ?? "unknown",
  grants: edge.grants ?? [],
  denials: edge.denials ?? 0,
  anonymous: edge.anonymous,
  onRequest: edge.onRequest,
  moreOnRequest: edge.moreOnRequest,
  blocks: edge.blocks,
  revokedPorts: edge.revokedPorts,
  traffic: toTraffic(edge.rates),
});

export function strandsOf(edge: Edge): Strand[] {
  const denied: Strand = { edge, kind: "denied", rate: edge.traffic.denied, failed: 0 };
  if (edge.state === "denied") return [denied];
  const allowed: Strand = { edge, kind: edge.state, rate: edge.traffic.allowed, failed: edge.traffic.failed };
  return edge.denials > 0 ? [allowed, denied] : [allowed];
}

export const buildGraph = (nodes: MeshNode[], edges: Edge[]): Graph => ({
  nodes: new Map([...nodes].sort((a, b) => compare(a.id, b.id)).map((node) => [node.id, node])),
  strands: edges.flatMap(strandsOf),
});

export const toGraph = (map: Api["GetMapResponse"]): Graph =>
  buildGraph((map.nodes ?? []).map(toNode), (map.edges ?? []).map(toEdge));

export const isGateway = ({ type }: MeshNode): boolean => type === "gateway" || type === "egress";

/** Returns the share of allowed calls that did not fail, or NaN if there were no calls. */
export const successRate = ({ allowed, failed }: Pick<Traffic, "allowed" | "failed">): number =>
  allowed > 0 ? Math.max(0, 1 - failed / allowed) : Number.NaN;

/** Reports whether an end of an edge is a workload, or a group such as "shop/*" that contains the workload. */
export const covers = (end: string, workload: string): boolean =>
  end === workload || (end.endsWith("*") && /^[^:]+\/[^*]/.test(workload) && workload.startsWith(end.slice(0, -1)));

/** Orders lines by kind, and then by failures and rate. Similar rates compare equal, so lists rarely reorder. */
export function byUrgency(a: Omit<Strand, "edge">, b: Omit<Strand, "edge">): number {
  const magnitude = (rate: number) => (rate > 0 ? Math.round(Math.log2(rate)) : -99);
  return (
    kinds.indexOf(a.kind) - kinds.indexOf(b.kind) ||
    Number(b.failed > 0) - Number(a.failed > 0) ||
    magnitude(b.rate) - magnitude(a.rate)
  );
}

export function groupBy<T, K>(items: Iterable<T>, keyOf: (item: T) => K): Map<K, T[]> {
  const groups = new Map<K, T[]>();
  for (const item of items) {
    const key = keyOf(item);
    const group = groups.get(key);
    if (group) group.push(item);
    else groups.set(key, [item]);
  }
  return groups;
}

/** Returns up to `limit` lines, taking the most urgent line of each kind in turn so that no kind crowds out another. */
export function mostImportant<T extends Omit<Strand, "edge">>(lines: readonly T[], limit: number): T[] {
  const queues = [...groupBy([...lines].sort(byUrgency), (line) => line.kind).values()];
  const chosen: T[] = [];
  for (let round = 0; round < limit; round++) chosen.push(...queues.flatMap((queue) => queue[round] ?? []));
  return chosen.slice(0, limit);
}

export interface Totals extends Pick<Traffic, "allowed" | "failed" | "denied"> {
  counts: Record<Kind, number>;
}

export function totalsOf(strands: readonly Strand[]): Totals {
  const counts = { denied: 0, blocked: 0, plaintext: 0, revoked: 0, used: 0, unused: 0, requestable: 0, unknown: 0 };
  const totals = { allowed: 0, failed: 0, denied: 0, counts };
  for (const { kind, rate, failed } of strands) {
    counts[kind]++;
    totals[kind === "denied" ? "denied" : "allowed"] += rate;
    totals.failed += failed;
  }
  return totals;
}
