import type { Api } from "../api/client";
import { formatCount, formatLatency, formatPercent, formatRate, none } from "../lib/format";
import { Badge, Card, type Column, Name, Table, Text } from "../ui";

type Backend = Api["SplitBackend"];

const allowed = ({ rates }: Backend) => Math.max(0, (rates?.requests ?? 0) - (rates?.denied ?? 0));

function Weights({ backend: { weights = [] }, conditional }: { backend: Backend; conditional: boolean }) {
  return weights.map(({ match, share = 0 }) => (
    <div key={match}>
      {formatPercent(share)}
      {conditional && (
        <span class="muted small">
          {" of "}
          <Text value={match ? match.replace(/^with /, "requests with ") : "other requests"} />
        </span>
      )}
    </div>
  ));
}

function Ready({ ready, weights = [] }: Backend) {
  if (ready === undefined) return <>{none}</>;
  if (ready === 0 && weights.some(({ share }) => share)) return <Badge tone="danger">None</Badge>;
  return <>{formatCount(ready)}</>;
}

function Errors(backend: Backend) {
  if (allowed(backend) === 0) return <>{none}</>;
  const failed = (backend.rates?.errors ?? 0) / allowed(backend);
  return <span class={failed > 0.01 ? "toned tone-warn" : undefined}>{formatPercent(failed)}</span>;
}

/** Compares the backends of a route, such as a canary and the stable version. */
export function Split({ split: { kind, name, backends = [] } }: { split: Api["Split"] }) {
  const conditional = backends.some(({ weights = [] }) => weights.some(({ match }) => match));
  const subsets = new Set(backends.filter(({ subset }) => subset).map(({ service }) => service));
  const columns: Column<Backend>[] = [
    {
      header: "Backend",
      cell: ({ service, subset }) => (
        <>
          <Name value={service} />
          {subsets.has(service) && (
            <div class="muted small">
              <Text value={subset ? `Subset ${subset}` : "Other instances"} />
            </div>
          )}
        </>
      ),
    },
    { header: "Weight", cell: (backend) => <Weights backend={backend} conditional={conditional} /> },
    { header: "Ready instances", numeric: true, optional: true, cell: (backend) => <Ready {...backend} /> },
    { header: "Requests", numeric: true, cell: (backend) => formatRate(allowed(backend)) },
    { header: "Errors", numeric: true, cell: (backend) => <Errors {...backend} /> },
    { header: "p50", numeric: true, optional: true, cell: ({ rates }) => formatLatency(rates?.p50Seconds) },
    { header: "p99", numeric: true, cell: ({ rates }) => formatLatency(rates?.p99Seconds) },
  ];
  const title = `Backends of ${kind} ${name}`;
  return (
    <Card flush title={title}>
      <Table label={title} columns={columns} rows={backends} rowKey={(backend) => String(backends.indexOf(backend))} />
    </Card>
  );
}
