// The host cards, with their usage and one square per replica.

import { badge, button, byId, html, render } from "./dom.js";
import { percent, plural } from "./format.js";
import { replicaName } from "./names.js";
import { movesOn } from "./whatif.js";

const STATES = { alive: ["ok", "up"], draining: ["warning", "draining"], unstable: ["warning", "unstable"] };
const AVAILABILITIES = { drain: ["warning", "drain"], pause: ["warning", "paused"] };

export const hostState = (host) => (isUp(host) && AVAILABILITIES[host.availability]) || STATES[host.state] || ["error", host.state];
export const diskShare = (disk) => disk.used_bytes / (disk.used_bytes + disk.free_bytes);
export const disksOf = (host, details) => (details && Object.hasOwn(details.disks, host.name) ? details.disks[host.name] : []);
export const isUp = (host) => host.state === "alive" || host.state === "draining";

// The replicas of each host, by the host's index.
export function replicasByHost({ hosts, services, tasks }) {
  const replicas = hosts.map(() => []);
  for (const [host, index, slot, state] of tasks) {
    const service = services[index];
    const name = replicaName(service, slot === hosts[host].id ? hosts[host].name : slot);
    replicas[host].push({ service, name, state, level: state === "running" ? "ok" : "warning" });
  }
  return replicas;
}

export function meter(label, share) {
  const level = share >= 0.9 ? "error" : share >= 0.75 ? "warning" : null;
  const bar = html("progress", { class: level, value: (share > 0 ? share : 0).toFixed(2), "aria-hidden": true });
  return html("div", "meter", html("span", "dim", label), bar, html("span", "", percent(share)));
}

function card(host, replicas, state) {
  const { overview, details, usage, whatIf } = state;
  const [level, label] = hostState(host);
  const used = usage?.hosts.get(host.name);
  const isLost = whatIf?.host.id === host.id;
  const square = (replica) => html("i", { class: replica.level, title: `${replica.name}: ${replica.state}` });
  const ask = button("mention", "whatIf", host.id, isLost ? "End simulation" : "What if it died?");
  ask.setAttribute("aria-description", host.name);
  // A plan names the services of all namespaces.
  const mayPlan = overview.user.grants.some((grant) => grant === "admin" || grant === "viewer");
  return html("article", { class: `host card ${host.state}${isLost ? " lost" : ""}`, "data-key": host.id },
    html("header", "", html("h3", "", button("link", "showHost", host.id, host.name)),
      isLost ? badge("info", "simulated") : badge(level, label)),
    html("div", "meters", meter("CPU", used?.cpu), meter("Memory", used?.memory),
      meter("Disk", Math.max(...disksOf(host, details).map(diskShare)))),
    html("div", "squares", replicas.map(square)),
    html("p", "reason", host.reason),
    html("ul", "moves", whatIf?.plan && movesOn(host, state)),
    html("footer", "dim", [host.zone && `zone ${host.zone}`, plural(replicas.length, "replica")].filter(Boolean).join(" · "),
      mayPlan && host.state !== "down" && ask));
}

export function renderHosts(state) {
  const replicas = replicasByHost(state.overview);
  render(byId("hosts"), state.overview.hosts.map((host, at) => card(host, replicas[at], state)));
}
