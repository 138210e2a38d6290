import type { Api } from "../api/client";
import { useGet } from "../api/query";
import { formatCount, none } from "../lib/format";
import { links } from "../lib/links";
import { useParam } from "../lib/router";
import { Blocks } from "../map/Blocks";
import { Button, Card, Code, Empty, Loaded, Name, Page, Select, Stat, Stats, Text } from "../ui";
import { Certificates, Hosts } from "./Hosts";
import { AccessRequests, Logins } from "./People";
import { Routes, Tunnels } from "./Routes";
import "./gateways.css";

type Gateway = Api["GetGatewayResponse"];

function Overview({ gateway: { node, routes = [], loginProvider, loginHost, statusUnknown } }: { gateway: Gateway }) {
  const { instances = 0, healthy = 0 } = node ?? {};
  const backends = routes.flatMap((route) => route.rules ?? []).flatMap((rule) => rule.backends ?? []);
  const open = new Set(backends.filter((b) => b.grants?.some((grant) => grant.anonymous)).map((b) => b.service));
  return (
    <Stats>
      <Stat
        label="Healthy instances"
        value={statusUnknown ? none : `${formatCount(healthy)} of ${formatCount(instances)}`}
        tone={!statusUnknown && (healthy < instances || instances === 0) ? "warn" : undefined}
      />
      {node?.kind === "gateway" && (
        <>
          <Stat label="Routes" value={formatCount(routes.length)} />
          <Stat label="Routed services with anonymous access" value={formatCount(open.size)} />
          <Stat
            label="Login"
            value={<Text value={loginProvider || "None"} />}
            hint={<Text value={loginHost || "Users need bearer tokens"} />}
          />
        </>
      )}
    </Stats>
  );
}

function Sections({ gateway, name }: { gateway: Gateway; name: string }) {
  const { listeners = [], certificates = [], routes = [], tunnels = [], forwarded = [] } = gateway;
  return (
    <>
      <Blocks blocks={gateway.node?.blocks} />
      <Overview gateway={gateway} />
      {listeners.length > 0 && (
        <>
          <Routes routes={routes} />
          {tunnels.length > 0 && <Tunnels tunnels={tunnels} />}
          <Hosts listeners={listeners} />
          <Certificates certificates={certificates} unknown={gateway.statusUnknown} />
          <Logins gateway={name} hasLogin={Boolean(gateway.loginProvider)} />
          <AccessRequests gateway={name} />
        </>
      )}
      {forwarded.length > 0 && (
        <Card title="External services" description="The calls to these services leave the mesh through the gateway.">
          <div class="row">
            {forwarded.map((service) => (
              <Name key={service} value={service} />
            ))}
          </div>
        </Card>
      )}
      <Card title="Definition">
        <Code language="yaml" label={`Spec of ${name}`} text={gateway.yaml ?? ""} />
      </Card>
    </>
  );
}

export function GatewaysView() {
  const [chosen, choose] = useParam("name");
  const query = useGet("/console/v1/gateway", { name: chosen }, { every: 10_000, keepPrevious: true });
  const name = query.data?.node?.id;
  const actions = name && (
    <>
      <Select
        label="Gateway"
        hideLabel
        value={name}
        options={(query.data?.names ?? []).map((value) => ({ value, label: value }))}
        onChange={choose}
      />
      <Button icon="service" href={links.service(name)}>
        Traffic and instances
      </Button>
      <Button icon="map" href={links.map({ focus: name })}>
        Show on map
      </Button>
    </>
  );
  return (
    <Page
      title="Gateways"
      description="How people and API clients reach services from outside the mesh."
      actions={actions}
    >
      <Loaded query={query}>
        {(gateway) =>
          name ? (
            <Sections gateway={gateway} name={name} />
          ) : (
            <Empty icon="gateway" title="The mesh has no gateway">
              To let people and API clients in, add an EdgeGateway, an EdgeRoute, and a Grant that names the gateway.
            </Empty>
          )
        }
      </Loaded>
    </Page>
  );
}
