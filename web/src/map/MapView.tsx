import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { useGet } from "../api/query";
import type { Params } from "../lib/links";
import { setParams, useChoice, useRoute, withParams } from "../lib/router";
import { visible } from "../lib/text";
import { Gaps } from "../service/Gaps";
import { type Period, PeriodPicker, usePeriod } from "../service/period";
import { Button, Combobox, Empty, Icon, Loaded, Page, Segmented } from "../ui";
import { Diagram } from "./Diagram";
import { type Drawing, draw } from "./drawing";
import { EdgePanel } from "./EdgePanel";
import { EdgeTable } from "./EdgeTable";
import { type Graph, kinds, toGraph, totalsOf } from "./graph";
import { Legend } from "./Legend";
import { BundlePanel, LinkPanel, NodePanel } from "./NodePanel";
import { ProblemList } from "./ProblemList";
import { ReachPanel } from "./ReachPanel";
import { Summary } from "./Summary";
import type { Scene } from "./scene";
import { namespaceFocus, type Scope, scopeOf } from "./scope";
import { anonymous, focusOn, noSelection, selectReach } from "./selection";
import "./map.css";

const listOf = (param: string | undefined): string[] => (param ? param.split(",") : []);

/** Adds an item to a parameter that holds a list, or removes it. */
function toggled(param: string | undefined, item: string): string {
  const items = listOf(param);
  return (items.includes(item) ? items.filter((other) => other !== item) : [...items, item]).join(",");
}

function Search({ graph }: { graph: Graph | undefined }) {
  const [text, setText] = useState("");
  const options = useMemo(() => {
    const nodes = [...(graph?.nodes.values() ?? [])].filter((node) => node.type !== "group");
    const namespaces = new Set(nodes.flatMap((node) => (node.namespace ? namespaceFocus(node.namespace) : [])));
    return [...namespaces, ...nodes.map((node) => node.id)];
  }, [graph]);
  function pick(focus: string) {
    setText("");
    setParams(focusOn(focus));
  }
  const label = "Find a workload or namespace";
  return (
    <div class="map-search search">
      <Combobox
        label={label}
        hideLabel
        placeholder={label}
        options={options}
        value={text}
        onChange={setText}
        onPick={pick}
      />
      <Icon name="search" />
    </div>
  );
}

function Trail({ scope }: { scope: Scope }) {
  const steps = [{ title: "Whole mesh", focus: "" }];
  if (scope.namespace && (scope.center || scope.title !== scope.namespace))
    steps.push({ title: scope.namespace, focus: namespaceFocus(scope.namespace) });
  return (
    <nav class="map-trail" aria-label="Focus">
      {scope.title &&
        steps.map(({ title, focus }) => (
          <span key={focus}>
            <a href={withParams(focusOn(focus))}>{title}</a>
            <Icon name="chevron" size={12} />
          </span>
        ))}
      <strong aria-live="polite">{visible(scope.title || "Whole mesh")}</strong>
    </nav>
  );
}

function Details({ graph, scene, params, period }: { graph: Graph; scene: Scene; params: Params; period: Period }) {
  const { caller, service, bundle = "", collapsed } = params;
  if (caller && service) {
    const fromGateway = graph.nodes.get(caller)?.type === "gateway";
    return <EdgePanel key={`${caller} ${service}`} {...{ caller, service, fromGateway, period }} />;
  }
  const node = graph.nodes.get(params.node ?? "");
  if (node) return <NodePanel key={node.id} graph={graph} node={node} window={params.window ?? ""} />;
  const link = scene.links.find(({ id }) => id === bundle);
  if (link) return <LinkPanel key={link.id} link={link} />;
  const card = scene.cards.get(bundle);
  if (!card) return null;
  const expand = () => setParams({ ...noSelection, collapsed: toggled(collapsed, card.title) });
  return (
    <BundlePanel key={card.id} card={card} onExpand={listOf(collapsed).includes(card.title) ? expand : undefined} />
  );
}

function Mesh({ graph, period, table, measured }: { graph: Graph; period: Period; table: boolean; measured: boolean }) {
  const { params } = useRoute();
  const { focus = "", hide, collapsed, from = "", to = "" } = params;
  const showsReach = Boolean(from || to);
  const reach = useGet("/console/v1/reach", from ? { from } : { to }, { enabled: showsReach, every: period.every });
  const hidden = kinds.filter((kind) => listOf(hide).includes(kind));
  const [revision, setRevision] = useState(0);
  const scope = useMemo(() => scopeOf(graph, focus), [graph, focus]);
  const totals = useMemo(() => totalsOf(scope.strands), [scope]);
  const strands = useMemo(() => scope.strands.filter(({ kind }) => !hidden.includes(kind)), [scope, hide]);
  const previous = useRef<Drawing | undefined>(undefined);
  const drawing = useMemo(() => {
    const width = document.querySelector("main")?.clientWidth ?? innerWidth;
    return draw(graph, scope, { focus, hidden, collapsed: listOf(collapsed), width, revision }, previous.current);
  }, [scope, hide, collapsed, revision]);
  previous.current = drawing;

  useEffect(() => {
    const onKeyDown = (event: KeyboardEvent) =>
      event.key === "Escape" && !event.defaultPrevented && setParams(noSelection);
    addEventListener("keydown", onKeyDown);
    return () => removeEventListener("keydown", onKeyDown);
  }, []);

  function content() {
    if (scope.nodes.length === 0)
      return (
        <Empty
          title="The map has nothing with this name"
          action={<Button href={withParams(focusOn(""))}>Show the whole mesh</Button>}
        >
          It may have been removed from the spec. A Service that groups workloads appears as those workloads.
        </Empty>
      );
    if (table) return <EdgeTable strands={strands} />;
    if (drawing.scene.cards.size === 0)
      return (
        <Empty
          title="The legend hides every edge"
          action={<Button href={withParams({ hide: "" })}>Show all edges</Button>}
        />
      );
    const collapse = (namespace: string) => setParams({ collapsed: toggled(collapsed, namespace) });
    return (
      <Diagram
        drawing={drawing}
        params={params}
        reach={showsReach ? reach.data : undefined}
        center={scope.center?.id}
        live={period.live}
        onCollapse={scope.namespace ? undefined : collapse}
        onRearrange={() => setRevision(revision + 1)}
      />
    );
  }

  return (
    <div class="map-frame card">
      <Summary scope={scope} totals={totals} measured={measured} />
      <div class="map-body">
        <div class="map-main">
          <div class="map-toolbar">
            <Trail scope={scope} />
            <Legend
              counts={totals.counts}
              hidden={hidden}
              onToggle={(kind) => setParams({ hide: toggled(hide, kind) }, { replace: true })}
            />
          </div>
          {content()}
        </div>
        {showsReach ? (
          <ReachPanel key={`${from} ${to}`} from={from} to={to} query={reach} />
        ) : (
          <Details graph={graph} scene={drawing.scene} params={params} period={period} />
        )}
      </div>
    </div>
  );
}

const displays = [
  { value: "map", label: "Map" },
  { value: "table", label: "Table" },
] as const;

export function MapView() {
  const period = usePeriod();
  const [display, setDisplay] = useChoice("view", ["map", "table"]);
  const query = useGet("/console/v1/map", { window: period.duration }, { every: period.every, keepPrevious: true });
  const graph = useMemo(() => query.data && toGraph(query.data), [query.data]);
  const actions = (
    <>
      <Search graph={graph} />
      <Button icon="user" href={withParams(selectReach("from", anonymous))}>
        Anonymous reach
      </Button>
      <Segmented label="Display" value={display} options={displays} onChange={setDisplay} />
      <PeriodPicker period={period} />
    </>
  );
  return (
    <Page title="Map" description="What is allowed, next to what is used." actions={actions} fill>
      <ProblemList graph={graph} live={period.live} />
      <Loaded query={query}>
        {({ coverage }) => (
          <>
            <Gaps gaps={coverage?.gaps} />
            {graph?.nodes.size ? (
              <Mesh graph={graph} period={period} table={display === "table"} measured={Boolean(coverage?.until)} />
            ) : (
              <Empty title="The mesh has no workloads yet" icon="map" command="ztctl init">
                Write a spec and apply it. Its workloads and grants appear here at once, and their traffic follows.
              </Empty>
            )}
          </>
        )}
      </Loaded>
    </Page>
  );
}
