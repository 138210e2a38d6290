import { visible } from "../lib/text";
import { Badge } from "../ui";
import type { Edge } from "./graph";

/** Marks access through a gateway that needs no user, or that needs an approval. */
export function AccessBadges({ anonymous, onRequest }: { anonymous?: boolean; onRequest?: boolean }) {
  return (
    <>
      {anonymous && <Badge tone="warn">Anonymous</Badge>}
      {onRequest && <Badge tone="info">On request</Badge>}
    </>
  );
}

/** States the facts about an edge's access that its state omits. */
export function EdgeBadges({ edge }: { edge: Edge }) {
  const { state, grants, blocks = [], revokedPorts = [] } = edge;
  if (state === "blocked" || grants.length === 0) return null;
  return (
    <>
      <AccessBadges anonymous={edge.anonymous} onRequest={edge.onRequest && state !== "requestable"} />
      {edge.moreOnRequest && <Badge tone="info">More on request</Badge>}
      {blocks.length > 0 && <Badge tone="danger">Partly blocked</Badge>}
      {state === "revoked" && !edge.onRequest && <Badge tone="warn">Other ports allowed</Badge>}
      {state !== "revoked" && revokedPorts.length > 0 && <Badge>Revoked on {visible(revokedPorts.join(", "))}</Badge>}
    </>
  );
}
