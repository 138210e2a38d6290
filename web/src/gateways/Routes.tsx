import type { Api } from "../api/client";
import { formatPercent } from "../lib/format";
import { useParam } from "../lib/router";
import { matches } from "../lib/text";
import { AccessBadges } from "../map/AccessBadges";
import { Badge, Card, Code, Disclosure, Empty, Name, SearchField, Table, Text } from "../ui";

type Backend = Api["GatewayBackend"];
type Route = Api["GatewayRoute"];

function Grants({ backend: { grants = [], blocks = [], blocked } }: { backend: Backend }) {
  if (grants.length === 0) return <Badge tone="danger">No grant</Badge>;
  return (
    <ul class="gateway-list">
      {blocks.length > 0 && (
        <li class="row">
          <Badge tone="danger">{blocked ? "Blocked" : "Partly blocked"}</Badge>
          <span class="muted small">{blocks.map(({ name }) => `Block ${name}`).join(", ")}</span>
        </li>
      )}
      {grants.map((grant) => (
        <li key={grant.name}>
          <span class="row">
            <Name value={grant.name} plain />
            <AccessBadges {...grant} />
            {grant.approved && <Badge tone="ok">Approved</Badge>}
          </span>
          <span class="muted small">
            <Text value={grant.summary} />
          </span>
        </li>
      ))}
    </ul>
  );
}

function Rule({ rule: { match, redirect, backends = [] } }: { rule: Api["GatewayRule"] }) {
  const total = backends.reduce((sum, backend) => sum + (backend.weight ?? 0), 0);
  return (
    <li>
      <Text mono value={match || "All requests"} />
      <div class="gateway-list gateway-action">
        {redirect && <Text value={`Redirect ${redirect}`} />}
        {backends.map((backend) => (
          <div key={`${backend.service} ${backend.port} ${backend.subset}`}>
            <div class="row">
              <Name value={backend.service} />
              {backend.subset && <Text value={`subset ${backend.subset}`} />}
              {backends.length > 1 && <span class="muted">{formatPercent((backend.weight ?? 0) / total)}</span>}
            </div>
            <div class="gateway-action">
              <Grants backend={backend} />
            </div>
          </div>
        ))}
      </div>
    </li>
  );
}

function RouteHosts({ route: { name, hosts = [], unservedHosts = [] } }: { route: Route }) {
  return (
    <div class="gateway-list">
      <Name value={name} plain />
      {[...hosts, ...unservedHosts].map((host) => (
        <span key={host} class="row">
          <Text mono value={host} />
          {unservedHosts.includes(host) && <Badge tone="danger">Not served</Badge>}
        </span>
      ))}
    </div>
  );
}

function RouteRules({ route: { name, rules = [], unservedHosts = [], yaml = "" } }: { route: Route }) {
  return (
    <div class="gateway-list">
      {unservedHosts.length > 0 && (
        <p class="muted">
          A host is served only if a listener admits the namespace and no other route claims the host.
        </p>
      )}
      <ul class="gateway-list">
        {rules.map((rule, index) => (
          <Rule key={index} rule={rule} />
        ))}
      </ul>
      <Disclosure summary="Definition">
        <Code language="yaml" label={`EdgeRoute ${name}`} text={yaml} />
      </Disclosure>
    </div>
  );
}

export function Routes({ routes }: { routes: Route[] }) {
  const [search, setSearch] = useParam("q");
  const rows = routes.filter(({ name = "", hosts = [], unservedHosts = [] }) =>
    matches(search, name, ...hosts, ...unservedHosts),
  );
  return (
    <Card
      flush
      title="Routes"
      description="The first matching rule selects a service. Only a grant allows the request."
      actions={
        (routes.length > 10 || search) && <SearchField label="Filter routes" value={search} onChange={setSearch} />
      }
    >
      <Table
        label="Routes"
        rows={rows}
        rowKey={(route) => route.name ?? ""}
        pageSize={15}
        columns={[
          { header: "Route and hosts", cell: (route) => <RouteHosts route={route} /> },
          { header: "Rules, services, and grants", cell: (route) => <RouteRules route={route} /> },
        ]}
        empty={
          <Empty title={search ? "No routes match the filter" : "The gateway has no routes"}>
            {search ? "Change the filter." : "To publish a service, add an EdgeRoute to its namespace."}
          </Empty>
        }
      />
    </Card>
  );
}

export function Tunnels({ tunnels }: { tunnels: Backend[] }) {
  return (
    <Card flush title="TCP services" description="People reach these ports with ztctl connect.">
      <Table
        label="TCP services"
        rows={tunnels}
        rowKey={({ service, port }) => `${service} ${port}`}
        pageSize={15}
        columns={[
          { header: "Service", cell: ({ service }) => <Name value={service} /> },
          { header: "Port", optional: true, cell: ({ port }) => port },
          { header: "Grants", cell: (backend) => <Grants backend={backend} /> },
        ]}
      />
    </Card>
  );
}
