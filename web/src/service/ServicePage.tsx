import type { Api } from "../api/client";
import { useGet } from "../api/query";
import { formatBytes, formatCount, formatLatency, formatPercent, formatRate, none } from "../lib/format";
import { links } from "../lib/links";
import { useChoice, useRoute } from "../lib/router";
import { Blocks } from "../map/Blocks";
import { protocolLabel, typeLabel } from "../map/describe";
import { isGateway, type MeshNode, successRate, toEdge, toNode } from "../map/graph";
import { namespaceFocus } from "../map/scope";
import { Button, Card, Code, Loaded, Name, Notice, Page, Segmented, Stat, Stats, Text } from "../ui";
import { Callers, Calls } from "./Access";
import { CallRoutes } from "./CallRoutes";
import { ExternalRoute } from "./ExternalRoute";
import { Gaps } from "./Gaps";
import { Instances } from "./Instances";
import { type Period, PeriodPicker, serviceLink, usePeriod } from "./period";
import { Split } from "./Splits";
import { TrafficCharts } from "./TrafficCharts";

type Service = Api["GetServiceResponse"];

function Headline({ node: { type, traffic, protocols, instances, healthy } }: { node: MeshNode }) {
  const success = successRate(traffic);
  return (
    <Stats>
      <Stat label="Allowed traffic" value={formatRate(traffic.allowed)} />
      <Stat label="Success rate" value={formatPercent(success)} tone={success < 0.99 ? "warn" : undefined} />
      {protocols.every((protocol) => protocol === "tcp") ? (
        <Stat label="Throughput" value={`${formatBytes(traffic.bytes)}/s`} />
      ) : (
        <Stat label="p99 latency" value={formatLatency(traffic.p99)} />
      )}
      <Stat
        label="Denied traffic"
        value={formatRate(traffic.denied)}
        tone={traffic.denied > 0 ? "danger" : undefined}
      />
      {type !== "external" && (
        <Stat
          label="Healthy instances"
          value={instances > 0 ? `${formatCount(healthy)} of ${formatCount(instances)}` : none}
          tone={healthy < instances ? "warn" : undefined}
        />
      )}
    </Stats>
  );
}

function Description({ service: { node, ports = [], workloads = [] } }: { service: Service }) {
  const served = ports.map(({ port, protocol = "" }) => `${protocolLabel(protocol)} ${port}`);
  return (
    <>
      <Text value={[node && typeLabel(toNode(node)), ...served, ports[0]?.hosts?.[0]].filter(Boolean).join(" · ")} />
      {workloads.map((workload) => (
        <span key={workload}>
          {" · "}
          <Name value={workload} />
        </span>
      ))}
    </>
  );
}

function Sections({ service, node, period }: { service: Service; node: MeshNode; period: Period }) {
  const { ports = [], permissions = [], callers = [], calls = [], instances = [], workloads } = service;
  const names = ports.length > 1 ? ports.map((port) => port.name ?? "") : [];
  const [port, setPort] = useChoice("port", ["", ...names]);
  const related = new Set([
    node.id,
    ...(workloads ?? []),
    ...[...callers, ...calls].flatMap((edge) => [edge.caller, edge.service]),
  ]);
  const serves = ports.length > 0;
  return (
    <>
      <Gaps gaps={service.coverage?.gaps?.filter(({ workload }) => !workload || related.has(workload))} />
      <Blocks blocks={node.blocks} />
      {node.restricted && (
        <Notice tone="info">Your role shows only this service's traffic from or to your own namespaces.</Notice>
      )}
      {serves && <Headline node={node} />}
      {service.external && <ExternalRoute route={service.external} />}
      {service.splits?.map((split) => (
        <Split key={`${split.kind} ${split.name}`} split={split} />
      ))}
      {names.length > 0 && (
        <div class="row">
          <Segmented
            label="Port"
            value={port}
            options={["", ...names].map((value) => ({ value, label: value || "All ports" }))}
            onChange={setPort}
          />
        </div>
      )}
      {(serves || callers.length > 0) && (
        <Callers name={node.id} edges={callers.map(toEdge)} permissions={permissions} port={port} period={period} />
      )}
      {serves ? (
        <TrafficCharts service={node.id} port={port} period={period} />
      ) : (
        <>
          <p class="muted">
            This {isGateway(node) ? "gateway" : "workload"} serves no ports in the mesh, so the charts show the calls
            that it makes.
          </p>
          <TrafficCharts caller={node.id} period={period} />
        </>
      )}
      {node.type !== "external" && (
        <>
          <Calls name={node.id} edges={calls.map(toEdge)} permissions={permissions} />
          <Instances instances={instances} workload={workloads?.[0] ?? node.id} />
        </>
      )}
      {!!service.routes?.length && <CallRoutes routes={service.routes} />}
      <Card title="Definition">
        <Code language="yaml" label={`Spec of ${node.id}`} text={service.yaml ?? ""} />
      </Card>
    </>
  );
}

export function ServicePage({ name }: { name: string }) {
  const period = usePeriod();
  const { window } = useRoute().params;
  const params = { name, window: period.duration };
  const query = useGet("/console/v1/service", params, { every: period.every, keepPrevious: true });
  const node = query.data?.node ? toNode(query.data.node) : undefined;
  // The map shows a Service's workloads instead of the Service.
  const focus = node?.type === "service" ? namespaceFocus(node.namespace) : name;
  const actions = (
    <>
      <Button icon="back" href={serviceLink("", window)}>
        All services
      </Button>
      {node && (
        <>
          <Button icon="map" href={links.map({ focus, window })}>
            Show on map
          </Button>
          <PeriodPicker period={period} />
        </>
      )}
    </>
  );
  return (
    <Page title={name} description={query.data && <Description service={query.data} />} actions={actions}>
      <Loaded query={query}>{(service) => node && <Sections service={service} node={node} period={period} />}</Loaded>
    </Page>
  );
}
