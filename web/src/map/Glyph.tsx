import { Icon, type IconName } from "../ui";
import { type Kind, kindLabels } from "./graph";
import "./kinds.css";

// These icons use the same grid and stroke as the shared ones.
const shapes: Record<string, string> = {
  external: "M3 12a9 9 0 1 0 18 0a9 9 0 1 0-18 0M3 12h18M12 3c-5 5-5 13 0 18c5-5 5-13 0-18",
  plaintext: "M7 11h10q2 0 2 2v6q0 2-2 2H7q-2 0-2-2v-6q0-2 2-2zM8 11V7.5a4 4 0 0 1 7.6-1.8",
  unknown: "M3 12a9 9 0 1 0 18 0a9 9 0 1 0-18 0M9.5 9.5a2.5 2.5 0 1 1 3.5 2.3q-1 .5-1 1.7M12 16.8v.1",
  group: "M12 3l9 5-9 5-9-5zM3 12l9 5 9-5M3 16l9 5 9-5",
  tcp: "M5 6a7 3 0 1 0 14 0a7 3 0 1 0-14 0v12a7 3 0 0 0 14 0V6M5 12a7 3 0 0 0 14 0",
};
const shared: Record<string, IconName> = {
  foreign: "key",
  denied: "ban",
  blocked: "lock",
  client: "monitor",
  gateway: "gateway",
  egress: "arrow",
};

/** The icon of a type of node. */
export function Glyph({ name, size = 16 }: { name: string; size?: number }) {
  const shape = shapes[name];
  if (!shape) return <Icon name={shared[name] ?? "service"} size={size} />;
  return (
    <svg class="icon" width={size} height={size} viewBox="0 0 24 24" aria-hidden="true">
      <path d={shape} />
    </svg>
  );
}

/** A short line in the style of a kind. */
export function Swatch({ kind }: { kind: Kind }) {
  return (
    <svg class={`swatch kind-${kind}`} width="26" height="10" viewBox="0 0 26 10" aria-hidden="true">
      <path class="map-line" d="M1 5h19" />
      {kind === "plaintext" && <path class="map-core" d="M1 5h19" />}
      <path class="map-arrow" d="M19 1.5l6 3.5-6 3.5z" />
    </svg>
  );
}

export function KindLabel({ kind }: { kind: Kind }) {
  return (
    <span class={`kind-label kind-${kind}`}>
      <Swatch kind={kind} />
      {kindLabels[kind]}
    </span>
  );
}
