import { formatCount } from "../lib/format";
import { Swatch } from "./Glyph";
import { type Kind, kindLabels } from "./graph";

const order: Kind[] = ["used", "unused", "denied", "blocked", "revoked", "plaintext", "requestable", "unknown"];
/** The kinds that the legend lists only if the map has them. */
const rare: Kind[] = ["blocked", "revoked", "requestable", "unknown"];

interface LegendProps {
  counts: Record<Kind, number>;
  hidden: readonly Kind[];
  onToggle: (kind: Kind) => void;
}

/** Explains the kinds of line. Each entry shows or hides its kind. */
export function Legend({ counts, hidden, onToggle }: LegendProps) {
  const shown = order.filter((kind) => !rare.includes(kind) || counts[kind] > 0 || hidden.includes(kind));
  return (
    <fieldset class="map-legend" aria-label="Edges to show">
      {shown.map((kind) => (
        <button key={kind} type="button" aria-pressed={!hidden.includes(kind)} onClick={() => onToggle(kind)}>
          <Swatch kind={kind} />
          <span>{kindLabels[kind]}</span> <span class="map-legend-count">{formatCount(counts[kind])}</span>
        </button>
      ))}
    </fieldset>
  );
}
