import type { Api } from "../api/client";
import { none, plural } from "../lib/format";
import { sentence } from "../lib/text";
import { Badge, Card, Empty, Table, Text, Time } from "../ui";
import { certificateState } from "./states";

type Listener = Api["GatewayListener"];

function clientAddress({ proxyProtocol, trustedHops }: Listener): string {
  if (trustedHops) return `X-Forwarded-For, behind ${plural(trustedHops, "load balancer")}`;
  return proxyProtocol ? "PROXY protocol" : "Connection";
}

function Source({ listener: { scheme, acme, certificate } }: { listener: Listener }) {
  if (scheme === "http") return <Badge tone="warn">Plain HTTP</Badge>;
  return <>{acme ? "ACME" : certificate}</>;
}

export function Hosts({ listeners }: { listeners: Listener[] }) {
  return (
    <Card flush title="Hosts" description="The gateway's own namespace may use every host.">
      <Table
        label="Hosts"
        rows={listeners}
        rowKey={({ host, port, scheme }) => `${host} ${port} ${scheme}`}
        pageSize={15}
        columns={[
          { header: "Host", cell: ({ host }) => <Text mono value={host} /> },
          { header: "Port", cell: ({ port, scheme }) => port || (scheme === "http" ? 80 : 443) },
          {
            header: "Other namespaces",
            cell: ({ namespaces = [] }) => (
              <Text limit={120} value={namespaces.includes("*") ? "All" : namespaces.join(", ") || none} />
            ),
          },
          { header: "Certificate", optional: true, cell: (listener) => <Source listener={listener} /> },
          { header: "Client address from", optional: true, cell: clientAddress },
        ]}
      />
    </Card>
  );
}

function State({ certificate }: { certificate: Api["GatewayCertificate"] }) {
  const [tone, label] = certificateState(certificate);
  return (
    <div>
      <Badge tone={tone} dot>
        {label}
      </Badge>
      {certificate.problem && (
        <p class="muted small">
          <Text value={`${sentence(certificate.problem)} ${sentence(certificate.hint ?? "")}`} />
        </p>
      )}
    </div>
  );
}

export function Certificates({
  certificates,
  unknown,
}: {
  certificates: Api["GatewayCertificate"][];
  unknown?: boolean;
}) {
  const troubledFirst = [...certificates].sort((a, b) => Number(!a.problem) - Number(!b.problem));
  return (
    <Card flush title="Certificates">
      <Table
        label="Certificates"
        rows={troubledFirst}
        rowKey={({ source, name }) => `${source} ${name}`}
        pageSize={15}
        columns={[
          { header: "Hosts", cell: ({ hosts = [] }) => <Text mono limit={120} value={hosts.join(", ")} /> },
          {
            header: "Source",
            optional: true,
            cell: ({ source, name }) => <Text value={source === "acme" ? "ACME" : `Credential ${name}`} />,
          },
          { header: "State", cell: (certificate) => <State certificate={certificate} /> },
          { header: "Issuer", optional: true, cell: ({ issuer }) => <Text limit={60} value={issuer || none} /> },
          { header: "Renewal", numeric: true, optional: true, cell: ({ renewAt }) => <Time value={renewAt} /> },
          { header: "Expires", numeric: true, cell: ({ notAfter }) => <Time value={notAfter} /> },
        ]}
        empty={
          <Empty icon="lock" title={unknown ? "The servers' status is not available" : "No certificate is needed yet"}>
            {unknown ? "Run ztctl status to see why." : "A wildcard listener with ACME gets one for each routed host."}
          </Empty>
        }
      />
    </Card>
  );
}
