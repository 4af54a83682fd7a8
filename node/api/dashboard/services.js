// The services by stack or Kubernetes namespace, as a table or as a compact list. Canaries and migrations follow their service.

import { badge, button, byId, empty, html, render, row, table } from "./dom.js";
import { bytes, cores, plural, port, rate, relative } from "./format.js";
import { fullName, groupName, shortName } from "./names.js";

// With more services than this, the list is compact unless the user has chosen otherwise.
const MAX_DETAILED = 10;
const COLUMNS = [
  ["Service", "name"], ["State", "state"], ["Replicas", "number"], ["Ports", "ports"],
  ["Cores", "number"], ["Memory", "number"], ["Req/s", "number"],
];
const ROLLOUTS = {
  updating: ["info", "updating"],
  rollback_started: ["warning", "rolling back"],
  paused: ["error", "update paused"],
  rollback_paused: ["error", "rollback paused"],
};

// Returns a service's level and the name of its state. Outages reveal crash loops, which the counts can miss.
export function serviceState(service, details) {
  const { name, mode, running, completed, desired, rollout, why, job } = service;
  if (details?.outages.some((it) => it.subject === name && it.kind === "held")) return ["error", "held"];
  const outage = details?.outages.some((it) => it.subject === name && it.kind.startsWith("service-"));
  if (outage && running === 0 && !mode.endsWith("job")) return ["error", "down"];
  if (rollout) return ROLLOUTS[rollout.state] ?? ["info", rollout.state];
  if (mode.endsWith("job")) {
    if (job?.state === "failed" || job?.state === "retrying") return ["error", job.state];
    if (outage) return ["warning", "delayed"];
    if (job?.state === "waiting") return ["idle", "scheduled"];
    return running ? ["info", "running"] : completed >= desired ? ["idle", "completed"] : ["warning", "pending"];
  }
  if (desired === 0) return ["idle", "stopped"];
  if (running + completed >= desired && !outage) return running ? ["ok", "healthy"] : ["idle", "completed"];
  if (!why && !outage) return ["warning", "starting"];
  return running ? ["warning", "degraded"] : ["error", "down"];
}

export const isHealthy = (service, details) => !["warning", "error"].includes(serviceState(service, details)[0]);

export function rolloutProgress({ rollout, desired }, level) {
  if (!rollout) return null;
  const updated = Math.min(rollout.updated, desired);
  const bar = html("progress", { class: level, value: updated, max: desired || 1, "aria-hidden": true });
  return html("div", "rollout", bar, `${updated} of ${desired} updated`);
}

export function replicaCount({ mode, running, completed, desired }) {
  return mode.endsWith("job") ? `${completed} done` : `${running}/${desired}`;
}

function serviceRow(service, { usage, details }) {
  const [level, label] = serviceState(service, details);
  const used = usage?.services.get(service.name) ?? {};
  const reason = service.why ?? service.update ?? (service.job?.next_run && `next run ${relative(service.job.next_run)}`);
  return row(COLUMNS, service.id, [
    html("div", service.parent ? "child" : "",
      button("link", "showService", service.id, shortName(service)), html("div", "image", service.image)),
    [badge(level, label), rolloutProgress(service, level), reason && html("div", "reason", reason)],
    replicaCount(service),
    service.ports.map(port).join(", "),
    cores(used.cores),
    bytes(used.memory),
    rate(used.requests),
  ]);
}

function serviceLine(service, { details }) {
  const [level, label] = serviceState(service, details);
  const next = level === "idle" && service.job?.next_run;
  const status = next ? relative(next) : level === "ok" ? replicaCount(service) : label;
  // The kind of a workload comes last, where a narrow column cuts it off.
  const [name, kind] = shortName(service).split("/").reverse();
  const line = button(`line ${level}${service.parent ? " child" : ""}`, "showService", service.id,
    html("i", "dot"), html("span", "", name, kind && html("span", "reason", ` ${kind}`)), html("small", "", status));
  line.title = `${fullName(service)}: ${label}, ${replicaCount(service)}\n${service.why ?? service.image}`;
  line.dataset.key = service.id;
  return line;
}

// Returns the groups that pass the filters, by name. A service is shown or hidden along with its canary and its migration.
function groupServices({ overview, details }) {
  const filter = byId("filter").value.trim().toLowerCase();
  const matches = (service) => `${service.name} ${fullName(service)} ${service.stack ?? ""} ${service.image}`.toLowerCase().includes(filter);
  const families = new Map(overview.services.filter((it) => !it.parent).map((it) => [it.id, [it]]));
  for (const service of overview.services) families.get(service.parent)?.push(service);
  const groups = new Map();
  for (const family of families.values()) {
    if (!family.some(matches) || (byId("unhealthy").checked && family.every((it) => isHealthy(it, details)))) continue;
    const name = groupName(family[0]);
    (groups.get(name) ?? groups.set(name, []).get(name)).push(...family);
  }
  return [...groups].sort(([a], [b]) => !a - !b || a.localeCompare(b));
}

export function renderServices(state) {
  const { overview, details } = state;
  const isCompact = JSON.parse(sessionStorage.getItem("compact")) ?? overview.services.length > MAX_DETAILED;
  byId("compact").checked = isCompact;
  const groups = groupServices(state).map(([name, services]) => {
    const [key, title] = [{ "data-key": `stack ${name}` }, name || "No stack"];
    const origin = services.some((service) => service.object) && html("span", "dim", "Kubernetes");
    if (isCompact) return html("section", key, html("h3", "", title, origin), services.map((service) => serviceLine(service, state)));
    const unhealthy = services.filter((service) => !isHealthy(service, details)).length;
    const counts = plural(services.filter((service) => !service.parent).length, "service") + (unhealthy ? `, ${unhealthy} unhealthy` : "");
    const heading = html("th", { scope: "rowgroup", colspan: COLUMNS.length }, title, origin, html("span", "dim", counts));
    return html("tbody", key, html("tr", "stack", heading), services.map((service) => serviceRow(service, state)));
  });
  const none = overview.services.length ? "No service matches." : "No services yet. Deploy one with docker stack deploy.";
  render(byId("services"), groups.length === 0 ? empty(none) : isCompact ? html("div", "compact", groups) : table(COLUMNS, groups));
}
