import { useEffect, useRef } from "preact/hooks";
import { formatCount, formatPercent, formatRate } from "../lib/format";
import { accessWord, describeLink } from "./describe";
import { Glyph } from "./Glyph";
import { hasEnded } from "./graph";
import type { Route } from "./routes";
import type { Link } from "./scene";

export interface LineProps {
  route: Route;
  selected: boolean;
  dimmed: boolean;
  onSelect: () => void;
}

/** Returns the width of a line. The scale is logarithmic and fixed, so that widths are comparable between drawings. */
function widthOf({ kind, rate }: Link, limit: number): number {
  const growth = Math.log10(1 + rate);
  return Math.min(
    limit,
    kind === "used"
      ? 1.4 + 1.2 * growth
      : kind === "plaintext"
        ? 1.2 + growth / 2
        : (kind === "unused" ? 2.3 : 1.8) + growth / 3,
  );
}

export function Line({ route: { link, path, arrow, label }, selected, dimmed, onSelect }: LineProps) {
  return (
    // biome-ignore lint/a11y/noStaticElementInteractions: The label or the panel offers the same action as a button.
    <g
      class={`map-link kind-${link.kind} ${selected ? "selected" : ""} ${dimmed ? "dimmed" : ""}`}
      style={{ "--width": `${widthOf(link, label ? 5 : 2.2).toFixed(1)}px` }}
      onClick={onSelect}
    >
      <title>{describeLink(link)}</title>
      <path class="map-halo" d={path} />
      <path class="map-line" d={path} />
      {link.kind === "plaintext" && <path class="map-core" d={path} />}
      <path class="map-arrow" d={arrow} />
    </g>
  );
}

function labelText({ kind, rate, strands }: Link): string {
  if (rate > 0 && !hasEnded(kind)) return formatRate(rate);
  // The traffic of a group is counted on the edges of its workloads.
  if (kind === "used" && strands.some(({ edge }) => `${edge.caller} ${edge.service}`.includes("*"))) return "in use";
  const word = {
    denied: "denied",
    blocked: "blocked",
    plaintext: "idle",
    revoked: "revoked",
    used: "idle",
    unused: "unused",
    requestable: "on request",
    unknown: "allowed",
  }[kind];
  return strands.length > 1 ? `${formatCount(strands.length)} ${word}` : word;
}

export function LineLabel({ route: { link, label }, selected, dimmed, onSelect }: LineProps) {
  if (!label) return null;
  return (
    <button
      type="button"
      class={`map-label kind-${link.kind} ${dimmed ? "dimmed" : ""}`}
      style={{ left: `${label.x}px`, top: `${label.y}px` }}
      data-link={link.id}
      aria-pressed={selected}
      onClick={onSelect}
    >
      <span class="visually-hidden">{describeLink(link)}, </span>
      {["denied", "blocked", "plaintext"].includes(link.kind) && <Glyph name={link.kind} size={11} />}
      {labelText(link)}
      {accessWord(link) && <span class="map-label-access">{accessWord(link)}</span>}
      {link.failed > 0 && !hasEnded(link.kind) && (
        <span class="map-label-errors">
          {formatPercent(Math.min(1, link.failed / link.rate))}
          <span class="visually-hidden"> errors</span>
        </span>
      )}
    </button>
  );
}

/**
 * A dot that travels along a line. It animates only `transform` and `opacity`, which the compositor does without
 * painting. Animating the line's dashes instead would repaint the whole drawing in every frame.
 */
export function Pulse({ route: { link, path, samples } }: { route: Route }) {
  const dot = useRef<HTMLElement>(null);
  useEffect(() => {
    let length = 0;
    const distances = samples.map((point, index) => {
      const before = samples[index - 1] ?? point;
      length += Math.hypot(point.x - before.x, point.y - before.y);
      return length;
    });
    if (length === 0) return;
    const frames = samples.map(({ x, y }, index) => ({
      offset: (distances[index] ?? 0) / length,
      transform: `translate(${x}px, ${y}px)`,
      opacity: index === 0 || index === samples.length - 1 ? 0 : 1,
    }));
    const timing = { duration: 1400 + length * 7, iterations: Number.POSITIVE_INFINITY, iterationStart: Math.random() };
    const animation = dot.current?.animate(frames, timing);
    return () => animation?.cancel();
  }, [path]);
  return <i ref={dot} class={`map-pulse kind-${link.kind}`} />;
}
