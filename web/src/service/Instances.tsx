import type { Api } from "../api/client";
import { useCommand } from "../api/context";
import { none, num } from "../lib/format";
import { links } from "../lib/links";
import { sentence } from "../lib/text";
import { Badge, Card, type Column, Empty, Table, Text, Time, type Tone } from "../ui";

type Instance = Api["Instance"];

const tones: Record<string, Tone> = { healthy: "ok", updating: "info", withdrawn: "warn" };

function Health({ health = "", detail }: Instance) {
  return (
    <>
      <Badge dot tone={tones[health] ?? "danger"}>
        {health.charAt(0).toUpperCase() + health.slice(1)}
      </Badge>
      {detail && (
        <div class="muted small">
          <Text value={sentence(detail)} />
        </div>
      )}
    </>
  );
}

function Revision({ proxy }: Instance) {
  const [acked, sent] = [num(proxy?.ackedRevision), num(proxy?.sentRevision)];
  if (acked === 0) return <>{none}</>;
  return (
    <>
      <a href={links.change(String(acked))} aria-label={`Revision ${acked}`}>
        {acked}
      </a>
      {sent > acked && <div class="muted small">{sent} is pending</div>}
    </>
  );
}

function Certificate({ certificateExpires: expires, spiffeId }: Instance) {
  if (!expires) return <span class="muted">Expiration unknown</span>;
  const expired = Date.parse(expires) < Date.now();
  return (
    <span class={expired ? "toned tone-danger" : undefined} title={spiffeId}>
      {expired ? "Expired" : "Expires"} <Time value={expires} />
    </span>
  );
}

const columns: Column<Instance>[] = [
  {
    header: "Instance",
    cell: ({ proxy }) => (
      <>
        <Text mono value={proxy?.instance} limit={16} />
        {proxy?.subsets?.map((subset) => (
          <span key={subset}>
            {" "}
            <Badge tone="info">
              <Text value={subset} />
            </Badge>
          </span>
        ))}
        <div class="muted small">
          <Text value={[proxy?.address, proxy?.zone, proxy?.pod].filter(Boolean).join(" · ")} />
        </div>
      </>
    ),
  },
  { header: "Health", cell: (instance) => <Health {...instance} /> },
  { header: "Revision", cell: (instance) => <Revision {...instance} /> },
  { header: "Certificate", cell: (instance) => <Certificate {...instance} /> },
  { header: "Server", optional: true, cell: ({ proxy }) => <Text mono value={proxy?.server?.slice(0, 8) || none} /> },
];

/** Lists instances. `workload` names the workload that a new instance would belong to. */
export function Instances({ instances, workload }: { instances: Instance[]; workload: string }) {
  const createToken = useCommand("token", "create", "--workload", workload);
  return (
    <Card flush title="Instances">
      <Table
        label="Instances"
        columns={columns}
        rows={instances}
        rowKey={({ proxy }) => proxy?.instance ?? ""}
        pageSize={15}
        empty={
          <Empty title="No instance is enrolled" icon="server" command={createToken}>
            Create a join token, and start an agent with it next to the application.
          </Empty>
        }
      />
    </Card>
  );
}
