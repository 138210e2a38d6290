import type { ComponentChildren } from "preact";
import type { Api } from "../api/client";
import { useGet } from "../api/query";
import { formatCount, formatLatency, formatPercent, formatRate, plural } from "../lib/format";
import { links } from "../lib/links";
import { useParam, useRoute } from "../lib/router";
import { matches } from "../lib/text";
import { EdgeBadges } from "../map/AccessBadges";
import { nodeLabel } from "../map/describe";
import { KindLabel } from "../map/Glyph";
import { type Edge, hasEnded, type Kind, kindLabels, strandsOf, successRate, toEdge, totalsOf } from "../map/graph";
import { Badge, Card, type Column, Empty, Loaded, Name, SearchField, Table, Text } from "../ui";
import type { Period } from "./period";

export interface AccessProps {
  /** The service whose page this is. */
  name: string;
  edges: Edge[];
  permissions: Api["Permission"][];
}

/** The rows that need a decision come first. */
const order: Kind[] = ["denied", "blocked", "revoked", "plaintext", "unused", "used", "requestable", "unknown"];
const urgencyOf = (edge: Edge) => (edge.denials > 0 ? 0 : order.indexOf(edge.state));
const maxGrants = 3;

function Grants({ names, permissions }: { names: string[]; permissions: Map<string | undefined, Api["Permission"]> }) {
  if (names.length === 0) return <span class="muted">No grant</span>;
  return (
    <ul class="grants">
      {names.slice(0, maxGrants).map((name) => (
        <li key={name}>
          <span class="row">
            <Name value={name} plain />
            {permissions.get(name)?.usage === "unused" && <Badge tone="warn">Unused</Badge>}
          </span>
          <span class="muted small">
            <Text value={permissions.get(name)?.summary} />
          </span>
        </li>
      ))}
      {names.length > maxGrants && <li class="muted small">and {formatCount(names.length - maxGrants)} more</li>}
    </ul>
  );
}

function Usage({ edge, href }: { edge: Edge; href: string }) {
  const ends = `${nodeLabel(edge.caller)} to ${nodeLabel(edge.service)}`;
  return (
    <div class="usage">
      {strandsOf(edge).map(({ kind, rate }) => (
        <div key={kind}>
          <a href={href} aria-label={`${kindLabels[kind]}: details of ${ends}`}>
            <KindLabel kind={kind} />
          </a>{" "}
          {rate > 0 && (
            <span class="muted">
              {formatRate(rate)}
              {hasEnded(kind) && " earlier"}
            </span>
          )}
        </div>
      ))}
      <div class="row">
        <EdgeBadges edge={edge} />
      </div>
      {edge.blocks?.map(({ name }) => (
        <div key={name} class="muted small">
          Block <Name value={name} plain />
        </div>
      ))}
    </div>
  );
}

interface AccessTableProps extends AccessProps {
  /** The end of the edges that is not the page's service. */
  peer: "caller" | "service";
  empty: ComponentChildren;
}

function AccessTable({ name, edges, permissions, peer, empty }: AccessTableProps) {
  const { window } = useRoute().params;
  const [search, setSearch] = useParam(`${peer}s`);
  if (edges.length === 0) return <>{empty}</>;
  const byName = new Map(permissions.map((permission) => [permission.name, permission]));
  const own = peer === "caller" ? "service" : "caller";
  const onMap = ({ caller, service }: Edge) =>
    links.map({ focus: service === name || caller === name ? name : service, caller, service, window });
  const columns: Column<Edge>[] = [
    {
      header: peer === "caller" ? "Caller" : "Service",
      cell: (edge) => (
        <>
          <Name value={nodeLabel(edge[peer])} />
          {edge[own] !== name && (
            <div class="muted small">
              {own === "service" ? "to" : "from"} {nodeLabel(edge[own])}
            </div>
          )}
        </>
      ),
    },
    { header: "Granted by", optional: true, cell: (edge) => <Grants names={edge.grants} permissions={byName} /> },
    { header: "Usage", cell: (edge) => <Usage edge={edge} href={onMap(edge)} /> },
    { header: "Success", numeric: true, optional: true, cell: (edge) => formatPercent(successRate(edge.traffic)) },
    { header: "p99", numeric: true, optional: true, cell: (edge) => formatLatency(edge.traffic.p99) },
  ];
  const { counts } = totalsOf(edges.flatMap(strandsOf));
  const rows = edges
    .filter((edge) => matches(search, edge[peer], ...edge.grants))
    .sort((a, b) => urgencyOf(a) - urgencyOf(b));
  return (
    <>
      <div class="row access-bar">
        {counts.used > 0 && <Badge tone="accent">{formatCount(counts.used)} in use</Badge>}
        {counts.unused > 0 && <Badge tone="warn">{formatCount(counts.unused)} unused</Badge>}
        {counts.denied > 0 && <Badge tone="danger">{formatCount(counts.denied)} with denials</Badge>}
        {counts.blocked > 0 && <Badge tone="danger">{formatCount(counts.blocked)} blocked</Badge>}
        {counts.revoked > 0 && <Badge>{formatCount(counts.revoked)} revoked</Badge>}
        {counts.plaintext > 0 && <Badge tone="warn">Plaintext</Badge>}
        {counts.unknown > 0 && <Badge>{formatCount(counts.unknown)} with unknown usage</Badge>}
        {(edges.length > 10 || search) && (
          <SearchField label={`Filter ${plural(edges.length, peer)}`} value={search} onChange={setSearch} />
        )}
      </div>
      <Table
        label={peer === "caller" ? "Callers" : "Called services"}
        columns={columns}
        rows={rows}
        rowKey={(edge) => `${edge.caller} ${edge.service}`}
        pageSize={15}
        empty={<Empty title="Nothing matches the filter" />}
      />
    </>
  );
}

/** Shows who may call a service, or one of its ports, next to who does. */
export function Callers({ port, period, ...props }: AccessProps & { port: string; period: Period }) {
  const params = { name: props.name, port, window: period.duration };
  const query = useGet("/console/v1/service", params, { enabled: port !== "", every: period.every });
  const table = (edges: Edge[]) => (
    <AccessTable
      {...props}
      edges={edges}
      peer="caller"
      empty={
        <Empty title={`Nobody may call this ${port ? "port" : "service"}`} icon="lock">
          No grant allows a call, and no caller was denied in the last {period.label}.
        </Empty>
      }
    />
  );
  return (
    <Card
      flush
      title={port ? `Who may call port ${port}, and who does` : "Who may call it, and who does"}
      description="Select a usage to see the grants, recent requests, and the fix."
    >
      {port ? <Loaded query={query}>{({ callers = [] }) => table(callers.map(toEdge))}</Loaded> : table(props.edges)}
    </Card>
  );
}

export function Calls(props: AccessProps) {
  const empty = (
    <p class="muted card-note">No grant allows this workload to call a service, and it has not tried to.</p>
  );
  return (
    <Card flush title="What it may call, and what it does call">
      <AccessTable {...props} peer="service" empty={empty} />
    </Card>
  );
}
