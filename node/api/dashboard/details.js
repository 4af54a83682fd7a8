// The side panel with the details of one host or service.

import { chart } from "./chart.js";
import { badge, bounded, button, byId, empty, html, render, row, table } from "./dom.js";
import { eventList } from "./events.js";
import { percent, port, resources, time } from "./format.js";
import { hostState, replicasByHost } from "./hosts.js";
import { replicaCount, rolloutProgress, serviceState } from "./services.js";
import { hostHistory } from "./usage.js";
import { volumeTable } from "./volumes.js";

const TASK_COLUMNS = [["Replica", "name"], ["State", "state"], ["Host"], ["Since"]];
const TASK_LEVELS = { running: "ok", failed: "error", rejected: "error", complete: "idle", shutdown: "idle" };

const facts = (pairs) => html("dl", "", Object.entries(pairs).map(([name, value]) =>
  html("div", "", html("dt", "", name), html("dd", "", value || "-"))));

const section = (title, ...content) =>
  html("section", { "data-key": title }, html("div", "heading", html("h3", "", title)), content);

const card = (...content) => html("div", "card", content);

function volumesAndEvents(details, name, usesVolume) {
  const volumes = details?.volumes.filter(usesVolume) ?? [];
  const events = details?.timeline.events.filter((event) => event.subject === name) ?? [];
  return [
    volumes.length > 0 && section("Volumes", card(volumeTable(volumes))),
    events.length > 0 && section("Events", card(eventList("panel-events", events, 5))),
  ];
}

function hostPanel(host, { overview, details, usage }) {
  const member = details?.members.find((it) => it.id === host.id) ?? {};
  const labels = Object.entries({ ...member.host_labels, ...member.labels }).map((pair) => pair.join("="));
  const history = hostHistory(usage?.hosts.get(host.name)?.load);
  const [replicas, more] = bounded("panel-replicas", replicasByHost(overview)[overview.hosts.indexOf(host)], 40);
  const replica = ({ service, name, state, level }) =>
    button("button", "showService", service.id, html("i", `dot ${level}`), level === "ok" ? name : `${name}: ${state}`);
  const axis = { max: 1, label: percent };
  return {
    badge: badge(...hostState(host)),
    summary: [
      host.reason && html("p", "notice", `Since ${time(member.since)}: ${host.reason}`),
      facts({
        Address: member.addr,
        Zone: host.zone,
        Availability: member.availability,
        Capacity: resources(member.capacity),
        Reserved: resources(member.reserved),
        Platform: member.platform,
        Runtime: member.engine?.reason ?? [member.runtime, member.engine_version].join(" ").trim(),
        "shoal version": member.shoal_version,
        Started: time(member.started),
        Labels: labels.join(", "),
      }),
    ],
    more: [
      section("Usage", html("div", "charts", chart("CPU", history.cpu, axis), chart("Memory", history.memory, axis))),
      section("Replicas", replicas.length ? html("div", "chips", replicas.map(replica)) : empty("No replicas."), more),
      volumesAndEvents(details, host.name, (it) => [it, ...it.copies].some((copy) => copy.host === host.name)),
    ],
  };
}

function taskTable(name, tasks, limit) {
  const taskRow = (task) => {
    // The last report of a lost host still shows its tasks as active.
    const isLost = task.desired === "shutdown" && (task.state === "running" || !TASK_LEVELS[task.state]);
    const state = isLost ? badge("idle", "stopping or lost") : badge(TASK_LEVELS[task.state] ?? "warning", task.state);
    const outdated = !task.up_to_date && task.desired !== "shutdown" && html("span", "dim", " outdated");
    const error = task.error && html("div", "reason", task.error);
    return row(TASK_COLUMNS, task.id, [task.replica, [state, outdated, error], task.host, time(task.since)]);
  };
  const [shown, more] = bounded(name, tasks, limit);
  return card(tasks.length ? table(TASK_COLUMNS, html("tbody", "", shown.map(taskRow))) : empty("No replicas."), more);
}

function servicePanel(service, { details, panel: { tasks, minutes = [], scaling } }) {
  const [level, label] = serviceState(service, details);
  const isSettled = (task) => task.state === "running";
  const current = tasks?.filter((task) => task.desired !== "shutdown")
    .sort((a, b) => isSettled(a) - isSettled(b) || a.replica.localeCompare(b.replica, "en", { numeric: true }));
  const past = tasks?.filter((task) => task.desired === "shutdown").sort((a, b) => b.since.localeCompare(a.since));
  const series = (value) => minutes.map((minute, at) => [minutes.length - 1 - at, value(minute)]);
  const previous = service.rollout?.previous_image;
  const outages = details?.outages.filter((outage) => outage.subject === service.name && outage.kind !== "host") ?? [];
  return {
    badge: badge(level, label),
    summary: [
      html("div", "", outages.map((outage) => html("p", "notice", outage.text))),
      facts({
        Image: [service.image, previous && previous !== service.image && html("div", "reason", `replacing ${previous}`)],
        Stack: service.stack,
        Replicas: [`${replicaCount(service)}, ${service.mode}`, rolloutProgress(service, level)],
        Ports: service.ports.map(port).join(", "),
        Limits: resources(service.limits),
        Reservations: resources(service.reservations),
      }),
      html("p", "dim", scaling),
      section("Replicas", current ? taskTable("panel-tasks", current, 5) : empty("Loading…")),
    ],
    more: [
      section("Usage", html("div", "charts",
        chart("CPU (cores)", series((minute) => minute.cpu_us / 60e6)),
        minutes.some((minute) => minute.requests) && chart("Requests/s", series((minute) => minute.requests / 60)))),
      past?.length > 0 && section("Task history", taskTable("panel-history", past, 3)),
      volumesAndEvents(details, service.name, (volume) => volume.services.includes(service.name)),
    ],
  };
}

export function renderPanel(state) {
  if (!state.panel) return;
  const { kind, id } = state.panel;
  const [all, build] = kind === "host" ? [state.overview.hosts, hostPanel] : [state.overview.services, servicePanel];
  const subject = all.find((it) => it.id === id);
  const parts = subject ? build(subject, state) : { summary: empty(`This ${kind} was removed.`) };
  if (subject) render(byId("panel-title"), subject.name);
  render(byId("panel-state"), parts.badge);
  render(byId("panel-summary"), parts.summary);
  render(byId("panel-more"), parts.more);
  byId("logs").hidden = kind !== "service";
}
