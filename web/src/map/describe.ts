// Describes nodes, cards, and links in words, for labels and for screen readers.
import { plural } from "../lib/format";
import { visible } from "../lib/text";
import { kindLabels, type MeshNode } from "./graph";
import type { Card, Link } from "./scene";

const typeLabels: Record<string, string> = {
  workload: "Workload",
  gateway: "Edge gateway",
  egress: "Egress gateway",
  service: "Service",
  external: "External service",
  plaintext: "Without TLS",
  foreign: "Trust domain",
  unknown: "Not in the spec",
  group: "Workload group",
};

export const typeLabel = (node: MeshNode): string => typeLabels[node.type] ?? node.type;

const protocolLabels: Record<string, string> = { http: "HTTP", http2: "HTTP/2", grpc: "gRPC", tcp: "TCP" };

export const protocolLabel = (protocol: string): string => protocolLabels[protocol] ?? protocol;

/** Returns a readable name for a node ID. */
export function nodeLabel(id: string): string {
  if (id === "*") return "any workload";
  return id.endsWith("/*") ? `all of ${id.slice(0, -2)}` : id;
}

export const cardLabel = (card: Card): string => visible(card.node ? nodeLabel(card.node.id) : card.title);

/** Counts the nodes of a bundle. A group is not a workload, so it is left out. */
export function memberCount(card: Card): string {
  const members = [...card.members.keys()].filter((node) => node.type !== "group");
  const namespaces = new Set(members.map((node) => node.namespace)).size;
  return card.focus && namespaces > 1 ? plural(namespaces, "namespace") : plural(members.length, "workload");
}

/** Returns the words that qualify a link's access, or "" if its kind describes the access fully. */
export function accessWord({ kind, strands }: Link): string {
  if (kind === "denied" || kind === "blocked") return "";
  const edges = strands.map(({ edge }) => edge);
  if (kind === "revoked")
    return edges.some(({ grants, onRequest }) => grants.length > 0 && !onRequest) ? "some ports" : "";
  if (edges.some((edge) => edge.anonymous)) return "anonymous";
  if (edges.some((edge) => edge.blocks?.length)) return "partly blocked";
  if (kind === "requestable") return "";
  if (edges.every((edge) => edge.onRequest)) return "on request";
  return edges.some((edge) => edge.onRequest || edge.moreOnRequest) ? "more on request" : "";
}

/** Names the ends and the kind of a link. Its label provides the figures. */
export function describeLink({ from, to, kind, strands }: Link): string {
  const count = strands.length > 1 ? `, ${plural(strands.length, "edge")}` : "";
  return `${cardLabel(from)} to ${cardLabel(to)}: ${kindLabels[kind].toLowerCase()}${count}`;
}
