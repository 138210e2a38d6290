import { useState } from "preact/hooks";
import type { Api } from "../api/client";
import { useGet } from "../api/query";
import { denialKey } from "../denials/list";
import { useExplanation } from "../denials/useExplanation";
import { formatCount, formatDuration } from "../lib/format";
import { sentence, shorten, visible } from "../lib/text";
import { personOf } from "../people/names";
import { PersonLink } from "../people/PersonLink";
import type { Period } from "../service/period";
import { TrafficCharts } from "../service/TrafficCharts";
import { Badge, Code, Fix, Loaded, Name, Notes, Notice, Section, Select, Text, Time } from "../ui";
import { Blocks } from "./Blocks";
import { nodeLabel } from "./describe";
import { KindLabel } from "./Glyph";
import { type Edge, hasEnded, strandsOf, toEdge } from "./graph";
import { Panel, To, TrafficFigures } from "./Panel";

interface EdgeProps {
  caller: string;
  service: string;
  /** Whether the caller is an edge gateway. */
  fromGateway: boolean;
  period: Period;
}

const requestOf = ({ method, path }: { method?: string; path?: string }) =>
  method ? `${method} ${path}` : "Connection";

/** Explains one of an edge's denials, and shows the change that would allow it. */
function DenialFix({ denials }: { denials: Api["Denial"][] }) {
  // The denials are sorted by time, so the first one changes with each refresh, unlike the chosen one.
  const [denial, setDenial] = useState(denials[0] ?? ({} as Api["Denial"]));
  const choices = new Map([denial, ...denials].map((choice) => [denialKey(choice), choice]));
  const query = useExplanation(denial);
  return (
    <Section title="Why calls are denied">
      {choices.size === 1 ? (
        <Text mono limit={120} value={requestOf(denial)} />
      ) : (
        <Select
          label="Denied request"
          hideLabel
          value={denialKey(denial)}
          options={[...choices.keys()].sort().map((value) => ({ value, label: optionLabel(choices.get(value)) }))}
          onChange={(key) => setDenial(choices.get(key) ?? denial)}
        />
      )}
      <Loaded query={query}>
        {({ summary, allowedNow, notes, fix, person, missing = [] }) => (
          <>
            <Notice tone={allowedNow ? "ok" : "danger"}>
              {allowedNow ? "The current spec allows this request." : <Text value={sentence(summary ?? "")} />}
            </Notice>
            {person && (
              <p>
                The latest request came from <PersonLink person={person} />.
              </p>
            )}
            <Notes notes={[...missing, ...(notes ?? [])]} />
            {fix && !allowedNow && missing.length === 0 && <Fix fix={fix} />}
          </>
        )}
      </Loaded>
    </Section>
  );
}

const optionLabel = (denial: Api["Denial"] | undefined) => shorten(visible(requestOf(denial ?? {})), 60);

function UnusedFix({ edge, permissions, since }: { edge: Edge; permissions: Api["Permission"][]; since?: string }) {
  const length = since ? ` in the last ${formatDuration((Date.now() - Date.parse(since)) / 1000, 1)}` : "";
  return (
    <Section title="Remove unused access">
      <p class="muted">This edge has had no traffic{length}.</p>
      {permissions
        .filter(({ usage }) => usage !== "requestable")
        .map(({ name, removal, usage }) =>
          removal ? (
            <Fix key={name} fix={removal} />
          ) : (
            <p key={name}>
              Grant <Name value={name} plain /> {usage === "used" ? "is" : "may be"} in use on other edges. Narrow it so
              that it no longer connects {nodeLabel(edge.caller)} to {nodeLabel(edge.service)}.
            </p>
          ),
        )}
    </Section>
  );
}

/** Explains the Blocks, the revocations, and the kinds of gateway access that apply to an edge. */
function AccessNotices({ edge }: { edge: Edge }) {
  const { state, grants, revokedPorts = [] } = edge;
  const ports = grants.length > 0 && revokedPorts.length > 0 ? ` on port ${revokedPorts.join(", ")}` : "";
  return (
    <>
      <Blocks blocks={edge.blocks} />
      {(state === "revoked" || ports) && (
        <Notice tone="info">
          Proxies allowed calls
          <Text value={ports} /> earlier, but the spec no longer allows them. The Changes view shows removed access, and
          access can also expire.
        </Notice>
      )}
      {edge.anonymous && state !== "blocked" && (
        <Notice>A grant allows some requests from anyone who can reach the gateway.</Notice>
      )}
      {(edge.onRequest || edge.moreOnRequest) && (
        <Notice tone="info">
          {edge.moreOnRequest && "Some access needs no approval, and users can request more. "}A grant with onRequest
          allows nothing until another person approves a request.
        </Notice>
      )}
    </>
  );
}

function Permissions({ edge, permissions }: { edge: Edge; permissions: Api["Permission"][] }) {
  return (
    <Section title={edge.caller === "plaintext" ? "Exceptions" : "Grants"}>
      {permissions.length === 0 && (
        <p class="muted">No {edge.caller === "plaintext" ? "Exception" : "grant"} currently allows these calls.</p>
      )}
      {permissions.map(({ kind, name, yaml, usage }) => (
        <Code
          key={name}
          language="yaml"
          label={`${kind} ${name}${usage === "unused" ? " (unused)" : ""}`}
          text={yaml ?? ""}
        />
      ))}
    </Section>
  );
}

function RecentRequests({ caller, service, fromGateway, period }: EdgeProps) {
  const params = { caller, service, window: period.duration, limit: 10 };
  const query = useGet("/console/v1/requests", params, { every: period.every, keepPrevious: true });
  return (
    <Section title="Recent requests">
      <Loaded query={query}>
        {({ records = [], notes }) => (
          <>
            {records.length === 0 && <p class="muted">No requests were recorded in the last {period.label}.</p>}
            <ul class="map-list">
              {records.map((record, index) => (
                <li key={index}>
                  <div>
                    {record.person?.noVerdict ? (
                      <Badge>No verdict</Badge>
                    ) : fromGateway && record.byCaller && record.reason === "token" ? (
                      <Badge>Login required</Badge>
                    ) : (
                      <Badge tone={record.allowed ? "ok" : "danger"}>{record.allowed ? "Allowed" : "Denied"}</Badge>
                    )}
                    <span class="map-ends">
                      {(record.method || !record.person) && <Text mono limit={80} value={requestOf(record)} />}{" "}
                      {record.provider && <PersonLink person={personOf(record)} />}
                    </span>
                    <span class="muted small nowrap">
                      {formatCount(record.count)}× · <Time value={record.last} />
                    </span>
                  </div>
                </li>
              ))}
            </ul>
            <Notes notes={notes} />
          </>
        )}
      </Loaded>
    </Section>
  );
}

export function EdgePanel({ caller, service, fromGateway, period }: EdgeProps) {
  const params = { caller, service, window: period.duration };
  const query = useGet("/console/v1/edge", params, { every: period.every, keepPrevious: true });
  const edge = query.data?.edge ? toEdge(query.data.edge) : undefined;
  // Traffic is counted between workloads, so the edge of a group has none of its own.
  const ofGroup = caller.endsWith("*") || service.endsWith("*");
  const title = (
    <>
      <Name value={nodeLabel(caller)} /> <To /> <Name value={nodeLabel(service)} />
    </>
  );
  return (
    <Panel title={title} subtitle={edge && strandsOf(edge).map(({ kind }) => <KindLabel key={kind} kind={kind} />)}>
      <Loaded query={query}>
        {({ permissions = [], denials = [], coverage }) => {
          if (!edge) return null;
          const idle =
            ofGroup ||
            edge.state === "unused" ||
            edge.state === "requestable" ||
            (edge.state === "blocked" && edge.denials + edge.traffic.allowed + edge.traffic.bytes === 0);
          return (
            <>
              {ofGroup && <p class="muted">The traffic of a group appears on the edges of its individual workloads.</p>}
              <AccessNotices edge={edge} />
              {!idle && <TrafficFigures traffic={edge.traffic} ended={hasEnded(edge.state)} />}
              {!idle && <TrafficCharts compact caller={caller} service={service} period={period} />}
              {denials.length > 0 && <DenialFix denials={denials} />}
              {edge.state === "unused" && (
                <UnusedFix edge={edge} permissions={permissions} since={coverage?.usageSince} />
              )}
              <Permissions edge={edge} permissions={permissions} />
              {!idle && <RecentRequests caller={caller} service={service} fromGateway={fromGateway} period={period} />}
            </>
          );
        }}
      </Loaded>
    </Panel>
  );
}
