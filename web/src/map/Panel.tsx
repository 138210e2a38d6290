import type { ComponentChildren } from "preact";
import { useId, useLayoutEffect, useRef, useState } from "preact/hooks";
import { formatLatency, formatPercent, formatRate } from "../lib/format";
import { setParams, withParams } from "../lib/router";
import { matches } from "../lib/text";
import { Button, Icon, Name, SearchField, Section, ShowMore } from "../ui";
import { nodeLabel } from "./describe";
import { strandKey } from "./EdgeTable";
import { Swatch } from "./Glyph";
import { byUrgency, hasEnded, kindLabels, type Strand, successRate, type Traffic } from "./graph";
import { noSelection, selectEdge } from "./selection";

interface PanelProps {
  title: ComponentChildren;
  subtitle: ComponentChildren;
  children: ComponentChildren;
}

/** The details of the selection. The panel takes the keyboard focus, and returns it when it closes. */
export function Panel({ title, subtitle, children }: PanelProps) {
  const id = useId();
  const panel = useRef<HTMLElement>(null);
  useLayoutEffect(() => {
    const opener = document.activeElement;
    panel.current?.focus({ preventScroll: true });
    // In a narrow window, the panel is below the map.
    panel.current?.querySelector("header")?.scrollIntoView({ block: "nearest" });
    return () => {
      if (!panel.current?.contains(document.activeElement)) return;
      const usable = opener instanceof HTMLElement && opener.isConnected && opener !== document.body;
      (usable ? opener : document.querySelector<HTMLElement>(".map-screen"))?.focus({ preventScroll: true });
    };
  }, []);
  return (
    <section ref={panel} class="map-panel" tabIndex={-1} aria-labelledby={id}>
      <header>
        <div>
          <h2 id={id}>{title}</h2>
          <div class="map-panel-subtitle">{subtitle}</div>
        </div>
        <Button variant="quiet" icon="close" label="Close details" onClick={() => setParams(noSelection)} />
      </header>
      <div class="stack">{children}</div>
    </section>
  );
}

export function Figures({ items }: { items: Record<string, string> }) {
  return (
    <dl class="map-figures">
      {Object.entries(items).map(([label, value]) => (
        <div key={label}>
          <dt>{label}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

export const TrafficFigures = ({ traffic, ended }: { traffic: Traffic; ended?: boolean }) => (
  <Figures
    items={{
      [ended ? "Allowed earlier" : "Allowed"]: formatRate(traffic.allowed),
      Success: formatPercent(successRate(traffic)),
      p99: formatLatency(traffic.p99),
      Denied: formatRate(traffic.denied),
    }}
  />
);

const pageSize = 12;

interface StrandListProps {
  title: string;
  strands: Strand[];
  /** The ends of each edge to name. */
  show: "caller" | "service" | "both";
}

/** Names the group at the end of an edge that a list otherwise omits. */
function viaGroup({ edge }: Strand, show: StrandListProps["show"]) {
  const [word, end] = show === "caller" ? ["to", edge.service] : ["from", edge.caller];
  return show !== "both" && end.endsWith("*") && <span class="muted small">{` ${word} ${nodeLabel(end)}`}</span>;
}

/** A list of edges, each of which links to its details. */
export function StrandList({ title, strands, show }: StrandListProps) {
  const [search, setSearch] = useState("");
  const [limit, setLimit] = useState(pageSize);
  if (strands.length === 0) return null;
  const found = strands.filter(({ edge }) => matches(search, edge.caller, edge.service)).sort(byUrgency);
  return (
    <Section title={title}>
      {(strands.length > pageSize || search) && (
        <SearchField label={`Filter ${title.toLowerCase()}`} value={search} onChange={setSearch} />
      )}
      {found.length === 0 && <p class="muted">No edges match.</p>}
      <ul class="map-list">
        {found.slice(0, limit).map((strand) => (
          <li key={strandKey(strand)}>
            <a href={withParams(selectEdge(strand.edge))}>
              <Swatch kind={strand.kind} />
              <span class="map-ends">
                {show !== "service" && <Name value={nodeLabel(strand.edge.caller)} plain />} {show === "both" && <To />}{" "}
                {show !== "caller" && <Name value={nodeLabel(strand.edge.service)} plain />}
                {viaGroup(strand, show)}
              </span>
              <span class="visually-hidden">{kindLabels[strand.kind]}</span>
              <span class="muted nowrap">
                {hasEnded(strand.kind) ? (
                  <span aria-hidden="true">{strand.kind}</span>
                ) : (
                  strand.rate > 0 && formatRate(strand.rate)
                )}
              </span>
            </a>
          </li>
        ))}
      </ul>
      <ShowMore shown={limit} total={found.length} onClick={() => setLimit(limit + 4 * pageSize)} />
    </Section>
  );
}

export const To = () => (
  <span class="map-to">
    <Icon name="arrow" size={13} />
    <span class="visually-hidden">to</span>
  </span>
);
