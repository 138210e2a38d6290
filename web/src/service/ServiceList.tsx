import { useMemo } from "preact/hooks";
import type { Api } from "../api/client";
import { useGet } from "../api/query";
import { formatCount, formatLatency, formatPercent, formatRate, none } from "../lib/format";
import { useChoice, useParam, useRoute } from "../lib/router";
import { matches } from "../lib/text";
import { protocolLabel, typeLabel } from "../map/describe";
import { compare, groupBy, type Kind, type MeshNode, successRate, toGraph, toNode, totalsOf } from "../map/graph";
import { Badge, Card, type Column, Empty, Loaded, Name, Page, SearchField, Select, Table } from "../ui";
import { Gaps } from "./Gaps";
import { PeriodPicker, serviceLink, usePeriod } from "./period";

interface Row extends MeshNode {
  /** The number of edges of each kind that end at the service. */
  callers: Record<Kind, number>;
}

/** Returns the workloads, external services, and Services. The map lacks the Services, which `names` provides. */
function rowsOf(map: Api["GetMapResponse"], names: Api["Callee"][]): Row[] {
  const { nodes, strands } = toGraph(map);
  const incoming = groupBy(strands, ({ edge }) => edge.service);
  const listed = [...nodes.values()].filter((node) => node.type === "workload" || node.type === "external");
  for (const { name = "", ports = [] } of names) {
    if (nodes.has(name)) continue;
    const protocols = [...new Set(ports.map((port) => port.protocol ?? ""))];
    listed.push({ ...toNode({} as Api["Node"]), id: name, type: "service", protocols });
  }
  return listed.map((node) => ({ ...node, callers: totalsOf(incoming.get(node.id) ?? []).counts }));
}

const sorts = {
  name: { label: "Sort by name", by: () => 0 },
  rate: { label: "Busiest first", by: ({ traffic }: Row) => traffic.allowed },
  errors: { label: "Lowest success first", by: ({ traffic }: Row) => 2 - successRate(traffic) || 0 },
  latency: { label: "Slowest first", by: ({ traffic }: Row) => traffic.p99 },
  unused: { label: "Most unused access first", by: ({ callers }: Row) => callers.unused },
  denied: { label: "Most denials first", by: ({ traffic }: Row) => traffic.denied },
};
type Sort = keyof typeof sorts;
const sortNames = Object.keys(sorts) as [Sort, ...Sort[]];

function CallerCounts({ callers: { used, unused, denied, blocked, revoked, plaintext }, restricted }: Row) {
  return (
    <span class="row">
      {used > 0 && <Badge tone="accent">{formatCount(used)} in use</Badge>}
      {unused > 0 && <Badge>{formatCount(unused)} unused</Badge>}
      {denied > 0 && <Badge tone="danger">{formatCount(denied)} denied</Badge>}
      {blocked > 0 && <Badge tone="danger">{formatCount(blocked)} blocked</Badge>}
      {revoked > 0 && <Badge>{formatCount(revoked)} revoked</Badge>}
      {plaintext > 0 && <Badge tone="warn">Plaintext</Badge>}
      {restricted && <span class="muted small">Limited by your role</span>}
    </span>
  );
}

const toned = (text: string, warn: boolean) => <span class={warn ? "toned tone-warn" : undefined}>{text}</span>;

const columnsFor = (window: string | undefined): Column<Row>[] => [
  {
    header: "Service",
    cell: (row) => (
      <>
        <a href={serviceLink(row.id, window)}>
          <Name value={row.id} plain />
        </a>{" "}
        {(row.callsBlocked || row.callersBlocked) && <Badge tone="danger">Blocked</Badge>}
        <div class="muted small">
          {typeLabel(row)} · {row.protocols.map(protocolLabel).join(", ") || "no ports"}
        </div>
      </>
    ),
  },
  { header: "Callers", optional: true, cell: (row) => <CallerCounts {...row} /> },
  {
    header: "Healthy",
    numeric: true,
    optional: true,
    cell: ({ instances, healthy }) => toned(instances > 0 ? `${healthy} of ${instances}` : none, healthy < instances),
  },
  { header: "Rate", numeric: true, cell: ({ traffic }) => (traffic.allowed > 0 ? formatRate(traffic.allowed) : none) },
  {
    header: "Success",
    numeric: true,
    cell: ({ traffic }) => toned(formatPercent(successRate(traffic)), successRate(traffic) < 0.99),
  },
  { header: "p99", numeric: true, optional: true, cell: ({ traffic }) => formatLatency(traffic.p99) },
];

export function ServiceList() {
  const period = usePeriod();
  const { window } = useRoute().params;
  const [search, setSearch] = useParam("q");
  const [sort, setSort] = useChoice("sort", sortNames);
  const map = useGet("/console/v1/map", { window: period.duration }, { every: period.every, keepPrevious: true });
  const names = useGet("/console/v1/names", {}, { every: period.every && 6 * period.every });
  const all = useMemo(() => (map.data ? rowsOf(map.data, names.data?.services ?? []) : []), [map.data, names.data]);
  const { by } = sorts[sort];
  const rows = all.filter((row) => matches(search, row.id)).sort((a, b) => by(b) - by(a) || compare(a.id, b.id));

  const empty =
    all.length > 0 ? (
      <Empty title="No service matches">Check the spelling, or search for a part of the name or namespace.</Empty>
    ) : (
      <Empty title="The mesh has no services yet" icon="service" command="ztctl init">
        Write a spec and apply it. Its workloads and services appear here at once.
      </Empty>
    );
  return (
    <Page
      title="Services"
      description="Traffic, health, and access for each service."
      actions={<PeriodPicker period={period} />}
    >
      <Loaded query={map}>
        {({ coverage }) => (
          <>
            <Gaps gaps={coverage?.gaps} />
            <div class="row">
              <SearchField label="Search services" value={search} onChange={setSearch} />
              <Select
                label="Order"
                hideLabel
                value={sort}
                options={sortNames.map((value) => ({ value, label: sorts[value].label }))}
                onChange={(value) => setSort(value as Sort)}
              />
              <span class="muted push" role="status">
                {formatCount(rows.length)} of {formatCount(all.length)}
              </span>
            </div>
            <Card flush>
              <Table label="Services" columns={columnsFor(window)} rows={rows} rowKey={(row) => row.id} empty={empty} />
            </Card>
          </>
        )}
      </Loaded>
    </Page>
  );
}
