import { formatCount, formatLatency, formatPercent, formatRate } from "../lib/format";
import { visible } from "../lib/text";
import { memberCount, protocolLabel, typeLabel } from "./describe";
import { Glyph } from "./Glyph";
import { isGateway, kinds, type MeshNode, successRate } from "./graph";
import type { Rect } from "./layout";
import type { Card } from "./scene";

export const placeAt = ({ x, y, width, height }: Rect) => ({
  left: `${x}px`,
  top: `${y}px`,
  width: `${width}px`,
  height: `${height}px`,
});

function glyphOf({ type, protocols }: MeshNode): string {
  if (type !== "workload") return type;
  if (protocols.length === 0) return "client";
  return protocols.every((protocol) => protocol === "tcp") ? "tcp" : "service";
}

function detailOf(node: MeshNode, showNamespace: boolean): string {
  if (showNamespace && node.namespace)
    return isGateway(node) ? `${typeLabel(node)} in ${node.namespace}` : node.namespace;
  const { allowed, p99 } = node.traffic;
  if (allowed > 0) {
    const second = p99 > 0 ? formatLatency(p99) : protocolLabel(node.protocols[0] ?? "");
    return [formatRate(allowed), second].filter(Boolean).join(" · ");
  }
  if (node.type !== "workload") return typeLabel(node);
  return node.protocols.map(protocolLabel).join(", ") || "Client";
}

/** Returns what is wrong with a node, if anything. */
function troubleOf({ instances, healthy, traffic, callsBlocked, callersBlocked }: MeshNode): string | undefined {
  if (callsBlocked || callersBlocked) return "blocked";
  if (healthy < instances) return `${healthy} of ${instances} healthy`;
  const success = successRate(traffic);
  return success < 0.99 ? `${formatPercent(1 - success)} errors` : undefined;
}

const marksPerRow = 14;

/** One mark for each node of a bundle, or for each equal share of them. Its shape shows how the node is called. */
function Marks({ card, rows }: { card: Card; rows: number }) {
  const maxMarks = rows * marksPerRow;
  const states = [...card.members].filter(([node]) => node.type !== "group").map(([, kind]) => kind ?? "none");
  const share = Math.min(1, maxMarks / states.length);
  const marks = [...kinds, "none"].flatMap((kind) =>
    Array<string>(Math.ceil(states.filter((state) => state === kind).length * share)).fill(kind),
  );
  return (
    <span class="map-marks" aria-hidden="true">
      {marks.slice(0, maxMarks).map((kind, index) => (
        <i key={index} class={`kind-${kind}`} />
      ))}
    </span>
  );
}

/** A line of text that loses its middle if it does not fit, because long names often differ only at the end. */
function Clipped({ text, class: className }: { text: string; class: string }) {
  if (text.length < 14) return <span class={className}>{text}</span>;
  return (
    <span class={`${className} map-clipped`}>
      <span>{text.slice(0, -4)}</span>
      {text.slice(-4)}
    </span>
  );
}

function Contents({ card, tile, showNamespace }: { card: Card; tile: boolean; showNamespace: boolean }) {
  const { node } = card;
  const title = <Clipped class="map-card-title" text={visible(card.title)} />;
  if (card.range)
    return (
      <span class="map-card-text">
        <Clipped class="map-card-title" text={card.range.first} />{" "}
        <Clipped class="map-card-detail" text={`to ${card.range.last}`} />
        <Marks card={card} rows={1} />
      </span>
    );
  if (!node && tile)
    return (
      <span class="map-card-text">
        <span class="map-card-heading">
          {title}
          <span class="map-card-detail" title={memberCount(card)}>
            {formatCount(card.members.size)}
          </span>
        </span>
        <Marks card={card} rows={2} />
      </span>
    );
  const trouble = node && troubleOf(node);
  return (
    <>
      <span class="map-card-icon">
        <Glyph name={node ? glyphOf(node) : "group"} size={17} />
      </span>
      <span class="map-card-text">
        {title} <span class="map-card-detail">{node ? detailOf(node, showNamespace) : memberCount(card)}</span>
      </span>
      {trouble && <span class="map-card-flag">{trouble}</span>}
    </>
  );
}

interface CardButtonProps {
  card: Card;
  rect: Rect;
  tile: boolean;
  /** Whether the card must name its namespace, because no box does. */
  showNamespace: boolean;
  selected: boolean;
  /** Whether the card is part of a highlighted chain. */
  reached: boolean;
  dimmed: boolean;
  onSelect: () => void;
  /** Called when the pointer or the keyboard focus enters or leaves the card. */
  onPoint: (inside: boolean) => void;
}

export function CardButton({ rect, selected, reached, dimmed, onSelect, onPoint, ...contents }: CardButtonProps) {
  const { card, tile } = contents;
  const type = card.node?.type ?? "bundle";
  return (
    <button
      type="button"
      class={`map-card type-${type} ${tile ? "tile" : ""} ${reached ? "reached" : ""} ${dimmed ? "dimmed" : ""}`}
      style={placeAt(rect)}
      title={visible(card.node?.id ?? `${card.title}: ${memberCount(card)}`)}
      aria-description={card.node?.namespace ? `In namespace ${card.node.namespace}` : undefined}
      data-card={card.id}
      aria-pressed={selected}
      onClick={onSelect}
      onPointerEnter={() => onPoint(true)}
      onPointerLeave={() => onPoint(false)}
      onFocus={() => onPoint(true)}
      onBlur={() => onPoint(false)}
    >
      <Contents {...contents} />
    </button>
  );
}
