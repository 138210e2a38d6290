import { visible } from "./text";

const simple = new Map([
  ["default", "No matching grant"],
  ["none", "No matching grant"], // older servers report this reason for a denied connection
  ["block", "Block"], // the Block was removed before the servers could name it
  ["forbidden-address", "Address not allowed"],
  ["transport", "No valid certificate"],
  ["form", "Malformed request"],
  ["token", "No valid login or JWT"],
  ["cross-site", "Cross-site request"],
  ["host", "Host not accepted"],
  ["health", "Health check"],
  ["intercepts", "Bypassed the mesh"],
  ["not-accepted", "Service not accepted"],
  ["refused", "Destination not declared"],
  ["not-inspectable", "Connection cannot be inspected"],
  ["sni-mismatch", "TLS name differs from the host"],
  ["port", "No such port"],
  ["route", "No matching route"],
  ["limit", "Limit exceeded"],
  ["rejected", "Rejected by the proxy"],
]);
const named = new Map([
  ["grant", "Grant"],
  ["exception", "Exception"],
  ["block", "Block"],
  ["external", "External authorizer of"],
]);

/** Splits a reason into its kind and name, like Parse in the Go package internal/wire/reason. */
export function parseReason(reason: string): { kind: string; name: string } {
  const [kind = "", name = ""] = reason.split(":", 2);
  return { kind, name };
}

/** Describes the reason for a verdict, such as "default" or "grant:shop/web-reads". */
export function describeReason(reason = ""): string {
  const { kind, name } = parseReason(reason);
  return visible(name && named.has(kind) ? `${named.get(kind)} ${name}` : (simple.get(reason) ?? reason));
}

/** Converts the SPIFFE ID of one of the mesh's workloads to namespace/name, and returns other callers unchanged. */
export function callerName(caller = "", trustDomain = ""): string {
  const [, domain, namespace, name] = /^spiffe:\/\/([^/]+)\/ns\/([^/]+)\/sa\/([^/]+)$/.exec(caller) ?? [];
  return domain === trustDomain ? `${namespace}/${name}` : caller;
}
