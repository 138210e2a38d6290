import { useCommand, useSession } from "../api/context";
import { useGet } from "../api/query";
import { formatDuration, none, seconds } from "../lib/format";
import { useParam } from "../lib/router";
import { matches, sentence } from "../lib/text";
import { PersonLink } from "../people/PersonLink";
import { Badge, Card, Empty, Loaded, Name, Notice, SearchField, Table, Text, Time } from "../ui";
import { requestState } from "./states";

const every = 15_000;

/** Lists the logins at a gateway. The servers return them to an editor only for the editor's own namespaces. */
export function Logins({ gateway, hasLogin }: { gateway: string; hasLogin: boolean }) {
  const { role, namespaces = [] } = useSession();
  const hidden = role === "editor" && !namespaces.includes(gateway.split("/")[0] ?? "");
  const [search, setSearch] = useParam("user");
  const enabled = hasLogin && Boolean(role) && !hidden;
  const query = useGet("/v1alpha1/sessions", { gateway }, { every, enabled });
  const list = useCommand("session", "list", "--gateway", gateway);
  if (!hasLogin) return null;
  if (hidden)
    return (
      <Card title="Logins">
        <Notice tone="info">Your role shows only the logins at gateways in your own namespaces.</Notice>
      </Card>
    );
  return (
    <Card flush title="Logins" actions={<SearchField label="Filter by user" value={search} onChange={setSearch} />}>
      <Loaded query={query}>
        {({ sessions = [], unreachable = [], replicated, truncated }) => (
          <>
            {unreachable.length > 0 && !replicated && (
              <Notice>
                <Text value={`The logins that ${unreachable.join(", ")} issued are missing from the list.`} />
              </Notice>
            )}
            {truncated && <Notice tone="info">The list has only the newest logins. To find others, run {list}.</Notice>}
            <Table
              label="Logins"
              rows={sessions.filter(({ subject = "", email = "", username = "" }) =>
                matches(search, subject, email, username),
              )}
              rowKey={({ id = "" }) => id}
              pageSize={15}
              columns={[
                {
                  header: "User",
                  cell: ({ email, username, provider, subject, problem }) => (
                    <div>
                      <PersonLink person={{ provider, subject }} label={email || username || subject} />
                      {problem && (
                        <p class="small toned tone-warn">
                          <Text value={sentence(problem)} />
                        </p>
                      )}
                    </div>
                  ),
                },
                {
                  header: "Hosts",
                  optional: true,
                  cell: ({ hosts = [] }) => <Text limit={80} value={hosts.join(", ")} />,
                },
                { header: "Address", optional: true, cell: ({ address }) => <Text value={address || none} /> },
                { header: "Started", numeric: true, cell: ({ started }) => <Time value={started} /> },
                { header: "Confirmed", numeric: true, optional: true, cell: ({ checked }) => <Time value={checked} /> },
                { header: "Expires", numeric: true, cell: ({ expires }) => <Time value={expires} /> },
              ]}
              empty={
                <Empty icon="user" title={search ? "No logins match the filter" : "Nobody is logged in"}>
                  A login appears when a person opens one of the gateway's hosts and signs in.
                </Empty>
              }
            />
          </>
        )}
      </Loaded>
    </Card>
  );
}

export function AccessRequests({ gateway }: { gateway: string }) {
  const query = useGet("/v1alpha1/access-requests", {}, { every });
  return (
    <Card
      flush
      title="Access requests"
      description="Approvers decide with ztctl access, or on the gateway's login host."
    >
      <Loaded query={query}>
        {({ requests = [] }) => (
          <Table
            label="Access requests"
            rows={requests.filter((request) => request.gateway === gateway)}
            rowKey={({ id = "" }) => id}
            pageSize={15}
            columns={[
              {
                header: "User",
                cell: ({ name, provider, subject }) => (
                  <PersonLink person={{ provider, subject }} label={name || subject} />
                ),
              },
              { header: "Grant", cell: ({ grant }) => <Name value={grant} plain /> },
              { header: "Reason", optional: true, cell: ({ reason }) => <Text limit={160} value={reason} /> },
              { header: "Duration", optional: true, cell: ({ duration }) => formatDuration(seconds(duration)) },
              {
                header: "State",
                cell: ({ state, decidedBy }) => (
                  <div>
                    <Badge tone={requestState(state)[0]}>{requestState(state)[1]}</Badge>
                    {decidedBy && (
                      <p class="muted small">
                        <Text limit={80} value={`Decided by ${decidedBy}`} />
                      </p>
                    )}
                  </div>
                ),
              },
              {
                header: "Requested",
                numeric: true,
                optional: true,
                cell: ({ requested }) => <Time value={requested} />,
              },
              {
                header: "Expires",
                numeric: true,
                optional: true,
                cell: ({ state, until }) =>
                  state === "pending" || state === "approved" ? <Time value={until} /> : none,
              },
            ]}
            empty={
              <Empty icon="clock" title="No recent requests">
                People request a grant that has onRequest with ztctl access request. Editors see only the requests in
                their own namespaces.
              </Empty>
            }
          />
        )}
      </Loaded>
    </Card>
  );
}
