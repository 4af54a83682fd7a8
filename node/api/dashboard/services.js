// The service table, grouped by stack.

import { badge, button, byId, empty, html, render, row, table } from "./dom.js";
import { bytes, cores, plural, port, rate } from "./format.js";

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
export function serviceState({ name, mode, running, completed, desired, rollout, why }, details) {
  const outage = details?.outages.some((it) => it.subject === name && it.kind.startsWith("service-"));
  if (outage && running === 0 && !mode.endsWith("job")) return ["error", "down"];
  if (rollout) return ROLLOUTS[rollout.state] ?? ["info", rollout.state];
  if (mode.endsWith("job")) {
    if (outage) return ["error", "failed"];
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
  const reason = service.why ?? (level === "error" && service.update);
  return row(COLUMNS, service.id, [
    [button("link", "showService", service.id, service.name), html("div", "image", service.image)],
    [badge(level, label), rolloutProgress(service, level), reason && html("div", "reason", reason)],
    replicaCount(service),
    service.ports.map(port).join(", "),
    cores(used.cores),
    bytes(used.memory),
    rate(used.requests),
  ]);
}

export function renderServices(state) {
  const { overview, details } = state;
  const filter = byId("filter").value.trim().toLowerCase();
  const stacks = new Map();
  for (const service of overview.services) {
    if (!`${service.name} ${service.stack ?? ""} ${service.image}`.toLowerCase().includes(filter)) continue;
    if (byId("unhealthy").checked && isHealthy(service, details)) continue;
    const stack = service.stack ?? "";
    (stacks.get(stack) ?? stacks.set(stack, []).get(stack)).push(service);
  }
  const group = ([stack, services]) => {
    const unhealthy = services.filter((service) => !isHealthy(service, details)).length;
    const counts = plural(services.length, "service") + (unhealthy ? `, ${unhealthy} unhealthy` : "");
    const heading = html("th", { scope: "rowgroup", colspan: COLUMNS.length },
      stack || "No stack", html("span", "dim", counts));
    return html("tbody", { "data-key": `stack ${stack}` },
      html("tr", "stack", heading), services.map((service) => serviceRow(service, state)));
  };
  const groups = [...stacks].sort(([a], [b]) => !a - !b || a.localeCompare(b)).map(group);
  const none = overview.services.length ? "No service matches." : "No services yet. Deploy one with docker stack deploy.";
  render(byId("services"), groups.length ? table(COLUMNS, groups) : empty(none));
}
