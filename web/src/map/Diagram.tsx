import { useMemo, useState } from "preact/hooks";
import type { Api } from "../api/client";
import { formatCount } from "../lib/format";
import type { Params } from "../lib/links";
import { setParams, withParams } from "../lib/router";
import { Button, Icon } from "../ui";
import { CardButton, placeAt } from "./CardButton";
import { cardLabel } from "./describe";
import type { Drawing } from "./drawing";
import { hasEnded, mostImportant, type Strand } from "./graph";
import { Line, LineLabel, type LineProps, Pulse } from "./Lines";
import { boundsOf, type Layout } from "./layout";
import { flowRoutes, gridRoutes, type Route } from "./routes";
import type { Card, Link, Scene } from "./scene";
import { namespaceFocus } from "./scope";
import { focusOn, isCardSelected, isLinkSelected, noSelection, selectCard, selectLink } from "./selection";
import { useCamera } from "./useCamera";

/** The number of lines that a grid shows for the whole scope, and for one card. */
const gridLines = { overview: 8, card: 24 };
const maxPulses = 16;
const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");

function NamespaceBox({ box, onCollapse }: { box: Layout["boxes"][number]; onCollapse?: (name: string) => void }) {
  const { namespace } = box;
  return (
    <div class="map-box" style={placeAt(box)}>
      <a href={withParams(focusOn(namespaceFocus(namespace)))} title={`Focus on namespace ${namespace}`}>
        {namespace}
      </a>
      {onCollapse && (
        <button type="button" aria-label={`Collapse namespace ${namespace}`} onClick={() => onCollapse(namespace)}>
          <Icon name="minus" size={14} />
        </button>
      )}
    </div>
  );
}

function gridCaption(shown: number, total: number, card: Card | undefined): string {
  const count =
    shown < total ? `${shown} of ${formatCount(total)} lines` : `${shown} ${shown === 1 ? "line" : "lines"}`;
  return card
    ? `${count} of ${cardLabel(card)}`
    : `${count}. Point at a tile to see its lines, or select it to open it.`;
}

/** Returns the area of a drawing, including the lines that run around the cards. */
const extentOf = (layout: Layout, routes: Route[]) =>
  boundsOf([
    ...layout.cards.values(),
    ...layout.boxes,
    ...routes.flatMap((route) => route.samples.map((point) => ({ ...point, width: 0, height: 0 }))),
  ]);

/** Routes the links of a layered layout. The paths are reused as long as only the rates change. */
function useCurves(links: Link[], layout: Layout): Route[] {
  const structure = links.map(({ id, failed }) => `${id} ${failed > 0}`).join();
  const routes = useMemo(() => flowRoutes(links, layout), [structure, layout]);
  const current = new Map(links.map((link) => [link.id, link]));
  return routes.map((route) => ({ ...route, link: current.get(route.link.id) ?? route.link }));
}

/** Returns the cards and links that contain a part of any chain. */
function reachedIn({ cards, links }: Scene, { nodes = [], edges = [] }: Api["GetReachResponse"] = {}) {
  if (nodes.length === 0) return { cards: new Set<Card>(), links: [] };
  const ids = new Set(nodes);
  const pairs = new Set(edges.map(({ caller, service }) => `${caller} ${service}`));
  const inChain = ({ edge, kind }: Strand) => kind !== "denied" && pairs.has(`${edge.caller} ${edge.service}`);
  return {
    cards: new Set([...cards.values()].filter((card) => [...card.members.keys()].some(({ id }) => ids.has(id)))),
    links: links.filter((link) => link.strands.some(inChain)),
  };
}

interface DiagramProps {
  drawing: Drawing;
  params: Params;
  /** The chains to highlight. */
  reach?: Api["GetReachResponse"];
  /** The ID of the focused node. */
  center?: string;
  live: boolean;
  onCollapse?: (namespace: string) => void;
  onRearrange: () => void;
}

export function Diagram({ drawing, params, reach, center, live, onCollapse, onRearrange }: DiagramProps) {
  const { scene, layout, serial } = drawing;
  const grid = layout.style === "grid";
  const [pointed, setPointed] = useState("");
  const cards = [...layout.cards].flatMap(([id, rect]) => {
    const card = scene.cards.get(id);
    return card ? [{ card, rect, selected: isCardSelected(card, params) }] : [];
  });
  const selectedCards = cards.filter(({ selected }) => selected).map(({ card }) => card);
  const selectedLinks = scene.links.filter((link) => isLinkSelected(link, params));
  const reached = useMemo(() => reachedIn(scene, reach), [scene, reach]);

  // The card under the pointer takes precedence over the selection, so that users can look around.
  const pointedCard = scene.cards.get(pointed);
  const active = pointedCard ? [pointedCard] : selectedCards;
  const touching = (link: Link) => active.includes(link.from) || active.includes(link.to);
  const lit = active.length > 0 ? scene.links.filter(touching) : reach ? reached.links : selectedLinks;
  const highlighting = active.length > 0 || lit.length > 0 || Boolean(reach);
  // Among equally urgent lines, a grid prefers those that stand for more edges.
  const candidates = [...(highlighting ? lit : scene.links)].sort((a, b) => b.strands.length - a.strands.length);

  const curves = useCurves(grid ? [] : scene.links, layout);
  const limit = highlighting ? gridLines.card : gridLines.overview;
  const routes = grid ? gridRoutes(mostImportant(candidates, limit), layout, highlighting) : curves;
  const litCards = new Set([...active, ...(grid ? routes.map(({ link }) => link) : lit).flatMap(endsOf)]);
  const lines = routes.map(
    (route): LineProps => ({
      route,
      selected: selectedLinks.includes(route.link),
      dimmed: highlighting && !lit.includes(route.link),
      onSelect: () => setParams(selectLink(route.link)),
    }),
  );
  const flowing = lines.filter(
    ({ route: { link }, dimmed }) => !dimmed && link.rate > 0 && link.kind !== "denied" && !hasEnded(link.kind),
  );

  const interesting = [...selectedCards, ...selectedLinks.flatMap(endsOf)].map((card) => card.id);
  const rects = (interesting.length > 0 ? interesting : [center ?? ""]).flatMap((id) => layout.cards.get(id) ?? []);
  const reachedRects = [...reached.cards].flatMap(({ id }) => layout.cards.get(id) ?? []);
  const whole = reachedRects.length > 0;
  const subject = {
    bounds: whole ? boundsOf(reachedRects) : extentOf(layout, curves),
    interest: rects.length > 0 ? boundsOf(rects) : undefined,
    whole,
  };
  const { screen, world, control } = useCamera(subject, `${serial} ${whole && reach?.command}`, interesting.join());

  return (
    <div class="map-diagram" data-style={layout.style}>
      {/* biome-ignore lint/a11y: The area pans with the keyboard, and Escape clears the selection like a click. */}
      <div
        ref={screen}
        class="map-screen"
        role="group"
        aria-label="Map. Use the arrow keys to pan, plus and minus to zoom, and Tab to visit cards and lines."
        // biome-ignore lint/a11y/noNoninteractiveTabindex: The area pans with the keyboard.
        tabIndex={0}
        onClick={(event) => event.target === event.currentTarget && setParams(noSelection)}
      >
        <div ref={world} class="map-world">
          {layout.boxes.map((box, index) => (
            <NamespaceBox key={index} box={box} onCollapse={onCollapse} />
          ))}
          <svg class="map-lines" aria-hidden="true">
            {lines.map((line) => (
              <Line key={line.route.link.id} {...line} />
            ))}
          </svg>
          {cards.map(({ card, rect, selected }) => (
            <CardButton
              key={card.id}
              card={card}
              rect={rect}
              tile={grid}
              showNamespace={Boolean(center) && card.id !== center}
              selected={selected}
              reached={reached.cards.has(card)}
              dimmed={highlighting && !litCards.has(card) && (active.length > 0 || !reached.cards.has(card))}
              onSelect={() => setParams(selectCard(card))}
              onPoint={(inside) => setPointed(inside ? card.id : "")}
            />
          ))}
          {live &&
            !grid &&
            !reducedMotion.matches &&
            flowing.slice(0, maxPulses).map(({ route }) => <Pulse key={route.link.id} route={route} />)}
          {lines.map((line) => (
            <LineLabel key={line.route.link.id} {...line} />
          ))}
        </div>
      </div>
      <div class="map-footer">
        <p class="muted small">{grid && gridCaption(routes.length, candidates.length, active[0])}</p>
        {layout.late > 0 && <Button onClick={onRearrange}>Rearrange</Button>}
        <Button variant="quiet" icon="minus" label="Zoom out" onClick={() => control.current?.zoomBy(0.8)} />
        <Button variant="quiet" icon="plus" label="Zoom in" onClick={() => control.current?.zoomBy(1.25)} />
        <Button variant="quiet" icon="fit" label="Fit to window" onClick={() => control.current?.showAll()} />
      </div>
    </div>
  );
}

const endsOf = (link: Link) => [link.from, link.to];
