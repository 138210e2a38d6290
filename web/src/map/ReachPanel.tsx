import { useState } from "preact/hooks";
import type { Api } from "../api/client";
import type { Query } from "../api/query";
import { formatCount, plural } from "../lib/format";
import { matches } from "../lib/text";
import { Badge, Code, Loaded, Name, Notice, SearchField, ShowMore } from "../ui";
import { Panel, To } from "./Panel";
import { anonymous } from "./selection";

const needLabels: Record<string, string> = {
  token: "needs a user's token",
  approval: "needs an approval",
  address: "needs a listed address",
  "egress-gateway": "use only",
};

const pageSize = 12;

function Needs({ needs = [] }: { needs: string[] | undefined }) {
  return (
    <>
      {needs.map((need) => (
        <Badge key={need} tone="info">
          {needLabels[need] ?? need}
        </Badge>
      ))}
    </>
  );
}

function reasonOf({ grant, exception, gateway, toCredential }: Api["ReachHop"]): string {
  if (toCredential) return gateway ? `Gateway ${gateway} holds the value` : "The value is readable";
  const reason = grant ? `Grant ${grant}` : exception ? `Exception ${exception}` : "The gateway forwards the calls";
  return gateway ? `${reason}, through ${gateway}` : reason;
}

function Chain({ chain }: { chain: Api["ReachChain"] }) {
  const { name = "", kind, length = 0, needs, hops = [], omittedHops = 0 } = chain;
  return (
    <details class="map-chain">
      <summary>
        <span class="map-ends">
          {kind === "credential" && "Credential "}
          <Name value={name} plain /> <Needs needs={needs} />{" "}
          {hops.some((hop) => hop.usage === "unused") && <Badge tone="warn">unused grant</Badge>}
        </span>
        <span class="muted nowrap">{plural(length, "hop")}</span>
      </summary>
      <ol>
        {hops.map((hop, index) => (
          <li key={index}>
            <Name value={hop.from ?? ""} plain /> <To /> <Name value={hop.to ?? ""} plain />
            <div class="muted small">
              {reasonOf(hop)} <Needs needs={hop.needs} /> {hop.usage === "unused" && <Badge tone="warn">unused</Badge>}
              {hop.usage === "unknown" && <Badge>usage unknown</Badge>}
            </div>
          </li>
        ))}
      </ol>
      {omittedHops > 0 && <p class="muted small">The chain has {plural(omittedHops, "more hop")}.</p>}
    </details>
  );
}

function Chains({ reach, empty }: { reach: Api["GetReachResponse"]; empty: string }) {
  const [search, setSearch] = useState("");
  const [limit, setLimit] = useState(pageSize);
  const { chains = [], total = 0, blocks = [], command = "" } = reach;
  const found = chains.filter(({ name = "" }) => matches(search, name));
  return (
    <>
      {blocks.length > 0 && <Notice tone="info">Blocks stop further chains: {blocks.join(", ")}.</Notice>}
      {(chains.length > pageSize || search) && (
        <SearchField label="Filter chains" value={search} onChange={setSearch} />
      )}
      {found.length === 0 && <p class="muted">{search ? "No chains match." : empty}</p>}
      <ul class="map-list" aria-label="Chains">
        {found.slice(0, limit).map((chain) => (
          <li key={`${chain.kind} ${chain.name} ${chain.needs}`}>
            <Chain chain={chain} />
          </li>
        ))}
      </ul>
      <ShowMore shown={limit} total={found.length} onClick={() => setLimit(limit + 4 * pageSize)} />
      {total > chains.length && (
        <p class="muted small">
          The list has the first {formatCount(chains.length)} of {formatCount(total)} chains. The command shows all.
        </p>
      )}
      <Code label="command" text={command} />
    </>
  );
}

/** The chains of grants that start or end at a node, as the map highlights them. */
export function ReachPanel({ from, to, query }: { from: string; to: string; query: Query<Api["GetReachResponse"]> }) {
  const title = (
    <>
      {from ? "Reach from " : "Reach to "}
      {from === anonymous ? "anonymous callers" : <Name value={from || to} plain />}
    </>
  );
  return (
    <Panel title={title} subtitle="Shortest chains, if an attacker takes over each workload on the way">
      <Loaded query={query}>
        {(reach) => <Chains reach={reach} empty={from ? "Nothing is within reach." : "No caller can get here."} />}
      </Loaded>
    </Panel>
  );
}
