// Stores the selected node, edge, bundle, or reach in the URL.
import type { Params } from "../lib/links";
import type { Card, Link } from "./scene";

export const noSelection: Params = { node: "", caller: "", service: "", bundle: "", from: "", to: "" };

export const selectNode = (node: string): Params => ({ ...noSelection, node });

export const selectEdge = ({ caller, service }: { caller: string; service: string }): Params => ({
  ...noSelection,
  caller,
  service,
});

/** The start of the chains of callers that have no mesh identity. */
export const anonymous = "anonymous";

/** Returns the parameters that highlight the chains from or to a node. They can lead anywhere, so the focus is reset. */
export const selectReach = (end: "from" | "to", id: string): Params => ({ ...noSelection, focus: "", [end]: id });

export const selectCard = (card: Card): Params =>
  card.node ? selectNode(card.node.id) : { ...noSelection, bundle: card.id };

export function selectLink({ id, strands: [first, second] }: Link): Params {
  return first && !second ? selectEdge(first.edge) : { ...noSelection, bundle: id };
}

/** Returns the parameters that change the focus. The old selection would usually be out of sight. */
export const focusOn = (focus: string): Params => ({ ...noSelection, focus });

export const isCardSelected = (card: Card, { node, bundle }: Params): boolean =>
  card.node ? card.node.id === node : card.id === bundle;

export const isLinkSelected = (link: Link, { caller, service, bundle }: Params): boolean =>
  link.id === bundle ||
  (Boolean(caller) && link.strands.some(({ edge }) => edge.caller === caller && edge.service === service));
