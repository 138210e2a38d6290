// Selects the part of the mesh that the `focus` parameter names.
import { covers, type Graph, type MeshNode, type Strand } from "./graph";

export interface Scope {
  title: string;
  /** The focused node, if the scope is one node with its neighbors. */
  center?: MeshNode;
  /** The namespace that contains the whole scope, if there is one. */
  namespace: string;
  /** The nodes in the scope. Their neighbors are not included. */
  nodes: MeshNode[];
  /** The strands that start or end in the scope. */
  strands: Strand[];
  contains(node: MeshNode): boolean;
}

/** The slash distinguishes a namespace from nodes such as "plaintext", which are valid namespace names too. */
export const namespaceFocus = (namespace: string): string => `${namespace}/`;

/** Returns the focus for all nodes whose IDs sort between two IDs. */
export const rangeFocus = (first: string, last: string): string => `${first}~${last}`;

function aroundNode(graph: Graph, center: MeshNode): Scope {
  const isWorkload = center.type === "workload";
  const isService = isWorkload && center.protocols.length > 0;
  const touches = (end: string, inGroups: boolean) => (inGroups ? covers(end, center.id) : end === center.id);
  // A group's access does not apply to a blocked member.
  const forCenter = (strand: Strand): Strand => {
    const { caller, service } = strand.edge;
    const blocked =
      (center.callsBlocked && caller.endsWith("*") && touches(caller, isWorkload)) ||
      (center.callersBlocked && service.endsWith("*") && touches(service, isService));
    return blocked ? { ...strand, kind: "blocked" } : strand;
  };
  return {
    title: center.name,
    center,
    namespace: center.namespace,
    nodes: [center],
    strands: graph.strands
      .filter(({ edge }) => touches(edge.caller, isWorkload) || touches(edge.service, isService))
      .map(forCenter),
    contains: (node) => node.id === center.id,
  };
}

/** Returns the scope of a node ID, a namespace, or a range. An empty focus selects the whole mesh. */
export function scopeOf(graph: Graph, focus: string): Scope {
  const all = [...graph.nodes.values()];
  if (!focus) return { title: "", namespace: "", nodes: all, strands: graph.strands, contains: () => true };
  const center = graph.nodes.get(focus);
  if (center) return aroundNode(graph, center);

  const [first = "", last] = focus.replace(/\/$/, "").split("~");
  const contains = (node: MeshNode) =>
    last === undefined ? node.namespace === first : node.namespace !== "" && first <= node.id && node.id <= last;
  const nodes = all.filter(contains);
  const ids = new Set(nodes.map((node) => node.id));
  const strands = graph.strands.filter(({ edge }) => ids.has(edge.caller) || ids.has(edge.service));
  const [start, end] = [nodes[0], nodes.at(-1)];
  const namespace = start && start.namespace === end?.namespace ? start.namespace : "";
  const part = namespace ? "name" : "namespace";
  const title = last === undefined || !start || !end ? first : `${start[part]} to ${end[part]}`;
  return { title, namespace, nodes, strands, contains };
}
