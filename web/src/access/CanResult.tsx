import type { Api } from "../api/client";
import { links, type Params } from "../lib/links";
import { describeReason, parseReason } from "../lib/reasons";
import { withParams } from "../lib/router";
import { Button, Card, Facts, Name, Notes, Notice, Section, Text, Verdict } from "../ui";

function describeRoute({ name, rule, backends = [] }: Api["CallRoute"]): string {
  const shares = backends.map(({ service, subset, percent = 0, allowed, reason = "" }) => {
    if (!service) return `${Number(percent.toPrecision(4))}% answered with status ${parseReason(reason).name}`;
    const backend = subset ? `${service} subset ${subset}` : service;
    return `${Number(percent.toPrecision(4))}% to ${backend} (${allowed ? "allowed" : "denied"})`;
  });
  return `${name}, ${rule ? `rule ${rule}` : "no matching rule"}: ${shares.join(", ")}`;
}

export function CanResult({ result, params }: { result: Api["CanResponse"]; params: Params }) {
  const { allowed, unknown, reason, grants = [], hints = [], asks, route, revision = "" } = result;
  return (
    <Card>
      {unknown ? (
        <Verdict tone="warn" icon="alert" title="Unknown">
          The verdict depends on claims that are unknown, or that your role may not read.
        </Verdict>
      ) : (
        <Verdict tone={allowed ? "ok" : "danger"} icon={allowed ? "ok" : "ban"} title={allowed ? "Allowed" : "Denied"}>
          {describeReason(reason)}
        </Verdict>
      )}
      {asks && (
        <Notice tone="info">
          The external authorizer of <Name value={asks} plain /> must also allow the request.
        </Notice>
      )}
      <Facts
        items={{
          Caller: <Name value={params.caller} />,
          Request: <Text value={params.request} mono />,
          "Matching grants": grants.length > 1 && <Text value={grants.join(", ")} />,
          Route: route && <Text value={describeRoute(route)} />,
          Policy: <a href={links.change(revision)}>Revision {revision}</a>,
        }}
      />
      {hints.length > 0 && (
        <Section title="What would allow it">
          <Notes notes={hints} />
        </Section>
      )}
      <div class="row">
        <Button href={withParams({ mode: "who-can" })}>List allowed callers</Button>
        <Button href={withParams({ mode: "why" })}>Diagnose the call</Button>
      </div>
    </Card>
  );
}
