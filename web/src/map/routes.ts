// Computes the path of each link, and the position of its label.
import { accessWord } from "./describe";
import { groupBy, kinds } from "./graph";
import { cardSize, rowGap } from "./layers";
import { type Layout, type Point, pairOf, type Rect, street } from "./layout";
import type { Link } from "./scene";

export interface Route {
  link: Link;
  /** The SVG path of the line, which stops where the arrowhead starts. */
  path: string;
  /** The SVG path of the arrowhead. */
  arrow: string;
  /** Points along the line. */
  samples: Point[];
  /** The center of the label. Lines in a grid have no labels. */
  label?: Point;
}

const arrowLength = 8;
const format = ({ x, y }: Point) => `${x.toFixed(1)} ${y.toFixed(1)}`;
const middle = (rect: Rect) => rect.y + rect.height / 2;

/** Returns an arrowhead whose base is at a point. The direction is 1 for right and -1 for left. */
const arrowAt = ({ x, y }: Point, direction: number) =>
  `M${format({ x, y: y - 4.5 })}l${direction * arrowLength} 4.5l${-direction * arrowLength} 4.5z`;

/** The point at which a line meets the left (-1) or right (1) side of a card. */
interface Port extends Point {
  rect: Rect;
  side: number;
  /** The height that the line continues to. Ports are sorted by it, so that lines do not cross next to a card. */
  toward: number;
}

const portAt = (rect: Rect, side: number, toward: number): Port => ({
  x: side > 0 ? rect.x + rect.width : rect.x,
  y: middle(rect),
  rect,
  side,
  toward,
});

function spread(ports: Port[]): void {
  for (const group of groupBy(ports, (port) => `${port.x} ${port.rect.y}`).values()) {
    group.sort((a, b) => a.toward - b.toward);
    group.forEach((port, index) => {
      const step = Math.min(22, (port.rect.height - 14) / Math.max(1, group.length - 1));
      port.y += (index - (group.length - 1) / 2) * step;
    });
  }
}

/** Joins points with curves that are horizontal at every point. `leave` and `arrive` are the directions at the ends. */
function curve(points: Point[], leave: number, arrive: number): Pick<Route, "path" | "samples"> {
  let path = "";
  const samples: Point[] = [];
  points.forEach((to, index) => {
    const from = points[index - 1];
    if (!from) {
      path = `M${format(to)}`;
      return;
    }
    const reach = leave === arrive ? Math.abs(to.x - from.x) / 2 : 64;
    const [a, b] = [from.x + leave * reach, to.x - arrive * reach];
    path += `C${format({ x: a, y: from.y })} ${format({ x: b, y: to.y })} ${format(to)}`;
    for (let step = index === 1 ? 0 : 1; step <= 20; step++) {
      const [t, u] = [step / 20, 1 - step / 20];
      const x = u ** 3 * from.x + 3 * u * u * t * a + 3 * u * t * t * b + t ** 3 * to.x;
      samples.push({ x, y: from.y + (to.y - from.y) * t * t * (3 - 2 * t) });
    }
  });
  return { path, samples };
}

const overlap = (a: Rect, b: Rect) =>
  Math.max(0, Math.min(a.x + a.width, b.x + b.width) - Math.max(a.x, b.x)) *
  Math.max(0, Math.min(a.y + a.height, b.y + b.height) - Math.max(a.y, b.y));

/** Puts each label as close to the middle of its line as the cards, the other lines, and the earlier labels allow. */
function placeLabels(routes: Route[], cards: Rect[]): void {
  const taken = cards.map((rect) => ({ ...rect, x: rect.x - arrowLength, width: rect.width + 2 * arrowLength }));
  const areaAt = ({ x, y }: Point, link: Link): Rect => {
    const wide = link.failed > 0 || link.kind === "requestable" || link.kind === "blocked";
    const width = (wide ? 100 : 68) + 7 * accessWord(link).length;
    return { x: x - width / 2, y: y - 11, width, height: 22 };
  };
  const cellOf = ({ x, y }: Point) => `${Math.round(x / 48)} ${Math.round(y / 22)}`;
  const points = routes.flatMap((route) => route.samples.map((point) => ({ route, point })));
  const cells = groupBy(points, ({ point }) => cellOf(point));
  // Short lines have the fewest places to choose from.
  for (const route of [...routes].sort((a, b) => a.samples.length - b.samples.length)) {
    let lowest = Number.POSITIVE_INFINITY;
    route.samples.forEach((point, index) => {
      // A long line has too many points to try them all.
      if (index % Math.ceil(route.samples.length / 40) !== 0) return;
      const area = areaAt(point, route.link);
      const covered = (cells.get(cellOf(point)) ?? []).filter((other) => other.route !== route).length;
      const offCenter = Math.abs(index - (route.samples.length - 1) / 2);
      const cost = taken.reduce((sum, rect) => sum + overlap(area, rect), offCenter + 4 * covered);
      if (cost < lowest) [lowest, route.label] = [cost, point];
    });
    if (route.label) taken.push(areaAt(route.label, route.link));
  }
}

/** Reports whether a single curve from one card to a card on its right stays away from all other cards. */
function isClear(from: Rect, to: Rect, { cards }: Layout): boolean {
  if (to.x < from.x) return false;
  const { samples } = curve([portAt(from, 1, 0), portAt(to, -1, 0)], 1, 1);
  const areas = samples.map(({ x, y }) => ({ x: x - 20, y: y - 26, width: 40, height: 52 }));
  return [...cards.values()].every(
    (rect) => rect === from || rect === to || !areas.some((area) => overlap(area, rect)),
  );
}

/** Finds the passes of a line that the layout did not plan for. In each column, it takes the nearest free height. */
function detour(from: Rect, to: Rect, { cards }: Layout): Point[] {
  const [left, right] = [Math.min(from.x, to.x) + cardSize.width, Math.max(from.x, to.x) - cardSize.width];
  const between = [...cards.values()].filter(({ x }) => left < x && x < right);
  const columns = [...new Set(between.map(({ x }) => x))].sort((a, b) => (from.x < to.x ? a - b : b - a));
  return columns.map((x) => {
    const straight = middle(from) + ((to.y - from.y) * (x - from.x)) / (to.x - from.x);
    const obstacles = between.filter((rect) => Math.abs(rect.x - x) < cardSize.width);
    const free = [straight, ...obstacles.flatMap(({ y, height }) => [y - rowGap / 2, y + height + rowGap / 2])].filter(
      (y) => obstacles.every((rect) => Math.abs(y - middle(rect)) > (rect.height + rowGap) / 2 - 2),
    );
    return { x, y: free.sort((a, b) => Math.abs(a - straight) - Math.abs(b - straight))[0] ?? straight };
  });
}

/** Routes the links of a layered layout as curves. */
export function flowRoutes(links: Link[], layout: Layout): Route[] {
  const parallel = groupBy(links, pairOf);
  const drafts = links.flatMap((link) => {
    const [from, to] = [layout.cards.get(link.from.id), layout.cards.get(link.to.id)];
    if (!from || !to) return [];
    // A line between cards of the same column leaves and arrives on their right side.
    const leave = to.x + to.width < from.x ? -1 : 1;
    const arrive = to.x > from.x + from.width ? 1 : -1;
    const siblings = parallel.get(pairOf(link)) ?? [];
    const shift = (siblings.indexOf(link) - (siblings.length - 1) / 2) * 10;
    const passes = (
      isClear(from, to, layout) ? [] : (layout.passes.get(pairOf(link)) ?? detour(from, to, layout))
    ).flatMap(({ x, y }) =>
      (leave > 0 ? [x, x + cardSize.width] : [x + cardSize.width, x]).map((edge) => ({ x: edge, y: y + shift })),
    );
    const start = portAt(from, leave, passes[0]?.y ?? middle(to) + shift);
    const end = portAt(to, -arrive, passes.at(-1)?.y ?? middle(from) + shift);
    return [{ link, start, end, passes, leave, arrive }];
  });
  spread(drafts.flatMap(({ start, end }) => [start, end]));
  const routes = drafts.map(({ link, start, end, passes, leave, arrive }) => {
    const base = { x: end.x - arrive * (arrowLength + 1), y: end.y };
    return { link, arrow: arrowAt(base, arrive), ...curve([start, ...passes, base], leave, arrive) };
  });
  placeLabels(routes, [...layout.cards.values()]);
  return routes;
}

/** Returns a path through the corners of a line that runs only horizontally and vertically, with rounded turns. */
function rounded(corners: Point[]): string {
  const toward = (from: Point, to: Point) => {
    const length = Math.hypot(to.x - from.x, to.y - from.y);
    const share = length && Math.min(9, length / 2) / length;
    return format({ x: from.x + (to.x - from.x) * share, y: from.y + (to.y - from.y) * share });
  };
  return corners
    .map((corner, index) => {
      const [before, after] = [corners[index - 1], corners[index + 1]];
      if (!before || !after) return `${before ? "L" : "M"}${format(corner)}`;
      return `L${toward(corner, before)}Q${format(corner)} ${toward(corner, after)}`;
    })
    .join("");
}

/**
 * Routes the links of a grid through the streets between the tiles, so that no line crosses a tile. If all links
 * belong to one card, links of the same kind share a lane and form a tree.
 */
export function gridRoutes(links: Link[], layout: Layout, ofOneCard: boolean): Route[] {
  return links.flatMap((link, index) => {
    const [from, to] = [layout.cards.get(link.from.id), layout.cards.get(link.to.id)];
    if (!from || !to) return [];
    const lane = (ofOneCard ? Math.min(3, kinds.indexOf(link.kind)) : index % 4) - 1.5;
    const start = { x: from.x + from.width, y: middle(from) + lane * 11 };
    const base = { x: to.x - arrowLength - 1, y: middle(to) + lane * 11 };
    const x = (rightOf: number) => rightOf + (street.width - arrowLength) / 2 + lane * 4.5;
    const [first, last] = [x(start.x), x(to.x - street.width)];
    const y = (to.y > from.y ? to.y : to.y + to.height + street.height) - street.height / 2 + lane * 4.5;
    const detour =
      first === last
        ? []
        : [
            { x: first, y },
            { x: last, y },
          ];
    const samples = [start, { x: first, y: start.y }, ...detour, { x: last, y: base.y }, base];
    return [{ link, path: rounded(samples), arrow: arrowAt(base, 1), samples }];
  });
}
