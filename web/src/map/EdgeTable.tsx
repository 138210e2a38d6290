import { useMemo } from "preact/hooks";
import { formatLatency, formatPercent, formatRate, none } from "../lib/format";
import { useParam, withParams } from "../lib/router";
import { matches } from "../lib/text";
import { type Column, Empty, Name, SearchField, Table } from "../ui";
import { EdgeBadges } from "./AccessBadges";
import { nodeLabel } from "./describe";
import { KindLabel } from "./Glyph";
import { byUrgency, hasEnded, kindLabels, type Strand, successRate } from "./graph";
import { selectEdge } from "./selection";

export const strandKey = ({ edge, kind }: Strand): string => `${edge.caller} ${edge.service} ${kind}`;

const columns: Column<Strand>[] = [
  { header: "Caller", cell: ({ edge }) => <Name value={nodeLabel(edge.caller)} /> },
  { header: "Service", cell: ({ edge }) => <Name value={nodeLabel(edge.service)} /> },
  {
    header: "State",
    cell: ({ edge, kind }) => (
      <span class="row">
        <a
          href={withParams(selectEdge(edge))}
          aria-label={`${kindLabels[kind]}: details of ${nodeLabel(edge.caller)} to ${nodeLabel(edge.service)}`}
        >
          <KindLabel kind={kind} />
        </a>
        {kind !== "denied" && <EdgeBadges edge={edge} />}
      </span>
    ),
  },
  {
    header: "Rate",
    numeric: true,
    cell: ({ kind, rate }) => (rate > 0 ? `${formatRate(rate)}${hasEnded(kind) ? " earlier" : ""}` : none),
  },
  {
    header: "Success",
    numeric: true,
    optional: true,
    cell: ({ edge, kind }) => (kind === "denied" ? none : formatPercent(successRate(edge.traffic))),
  },
  {
    header: "p99",
    numeric: true,
    optional: true,
    cell: ({ edge, kind }) => (kind === "denied" ? none : formatLatency(edge.traffic.p99)),
  },
];

/** The map as a table, which lists every edge, however many there are. */
export function EdgeTable({ strands }: { strands: Strand[] }) {
  const [search, setSearch] = useParam("q");
  const rows = useMemo(
    () => strands.filter(({ edge }) => matches(search, edge.caller, edge.service, ...edge.grants)).sort(byUrgency),
    [strands, search],
  );
  return (
    <div class="map-table">
      <div class="row">
        <SearchField label="Filter by caller, service, or grant" value={search} onChange={setSearch} />
      </div>
      <Table
        label="Edges"
        columns={columns}
        rows={rows}
        rowKey={strandKey}
        empty={<Empty title="No edges match">Change the filter, or show more kinds of edge in the legend.</Empty>}
      />
    </div>
  );
}
