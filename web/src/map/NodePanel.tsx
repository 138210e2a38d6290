import { formatCount, formatPercent, formatRate } from "../lib/format";
import { links } from "../lib/links";
import { withParams } from "../lib/router";
import { serviceLink } from "../service/period";
import { Button, Name, Notice } from "../ui";
import { Blocks } from "./Blocks";
import { cardLabel, memberCount, nodeLabel, protocolLabel, typeLabel } from "./describe";
import { KindLabel } from "./Glyph";
import { covers, type Graph, isGateway, type MeshNode, type Strand, successRate, totalsOf } from "./graph";
import { Figures, Panel, StrandList, To, TrafficFigures } from "./Panel";
import type { Card, Link } from "./scene";
import { scopeOf } from "./scope";
import { focusOn, selectReach } from "./selection";

export function NodePanel({ graph, node, window }: { graph: Graph; node: MeshNode; window: string }) {
  const { strands } = scopeOf(graph, node.id);
  const isWorkload = node.type === "workload";
  const health = node.instances > 0 ? `${node.healthy} of ${node.instances} healthy` : "no instances";
  const facts = [
    typeLabel(node),
    node.protocols.map(protocolLabel).join(", "),
    (isWorkload || isGateway(node)) && health,
  ];
  const callers = strands.filter(({ edge }) => covers(edge.service, node.id));
  return (
    <Panel title={<Name value={nodeLabel(node.id)} plain />} subtitle={facts.filter(Boolean).join(" · ")}>
      <div class="row">
        <Button icon="focus" href={withParams(focusOn(node.id))}>
          Focus
        </Button>
        {isGateway(node) && (
          <Button icon="gateway" href={links.gateway(node.id)}>
            Open gateway page
          </Button>
        )}
        {(isWorkload || node.type === "external") && (
          <Button icon="service" href={serviceLink(node.id, window)}>
            Open service page
          </Button>
        )}
        {(isWorkload || isGateway(node)) && (
          <Button icon="arrow" href={withParams(selectReach("from", node.id))}>
            Reach from here
          </Button>
        )}
        {node.protocols.length > 0 && (
          <Button icon="back" href={withParams(selectReach("to", node.id))}>
            Reach to here
          </Button>
        )}
      </div>
      <Blocks blocks={node.blocks} />
      {node.restricted && (
        <Notice tone="info">Your role shows only this workload's traffic from or to your own namespaces.</Notice>
      )}
      {node.protocols.length > 0 && <TrafficFigures traffic={node.traffic} />}
      <StrandList title="Callers" strands={callers} show="caller" />
      <StrandList title="Calls" strands={strands.filter(({ edge }) => covers(edge.caller, node.id))} show="service" />
      {strands.length === 0 && node.type !== "egress" && (
        <p class="muted">No grant names this {isGateway(node) ? "gateway" : "workload"}, and it has no traffic.</p>
      )}
    </Panel>
  );
}

function BundleDetails({ strands }: { strands: Strand[] }) {
  const totals = totalsOf(strands);
  const figures = {
    Allowed: formatRate(totals.allowed),
    Success: formatPercent(successRate(totals)),
    "Unused edges": formatCount(totals.counts.unused),
    Denied: formatRate(totals.denied),
  };
  return (
    <>
      <Figures items={figures} />
      <StrandList title="Edges" strands={strands} show="both" />
    </>
  );
}

/** The details of a card that stands for several nodes. `onExpand` is set if the user has collapsed the card. */
export function BundlePanel({ card, onExpand }: { card: Card; onExpand?: () => void }) {
  return (
    <Panel title={cardLabel(card)} subtitle={memberCount(card)}>
      {card.focus && (
        <div class="row">
          <Button variant="primary" icon="focus" href={withParams(focusOn(card.focus))}>
            Open
          </Button>
          {onExpand && (
            <Button icon="plus" onClick={onExpand}>
              Expand
            </Button>
          )}
        </div>
      )}
      <BundleDetails strands={card.strands} />
    </Panel>
  );
}

/** The details of a line that stands for several edges. */
export function LinkPanel({ link }: { link: Link }) {
  const title = (
    <>
      {cardLabel(link.from)} <To /> {cardLabel(link.to)}
    </>
  );
  return (
    <Panel title={title} subtitle={<KindLabel kind={link.kind} />}>
      <BundleDetails strands={link.strands} />
    </Panel>
  );
}
