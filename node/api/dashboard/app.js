// The dashboard's entry point: holds the state, polls the node, and handles input.

import { planAction } from "./actions.js";
import { allowsChanges, json, sleep, usesSession } from "./api.js";
import { panelSubject, renderPanel } from "./details.js";
import { button, byId, html, render, toggleList } from "./dom.js";
import { renderEvents } from "./events.js";
import { time } from "./format.js";
import { isUp, renderHosts } from "./hosts.js";
import { followLogs, nameReplicas } from "./logs.js";
import { renderProblems } from "./problems.js";
import { renderBackups, renderJobs } from "./schedules.js";
import { isHealthy, renderServices } from "./services.js";
import { requireSession, signOut } from "./session.js";
import { measure } from "./usage.js";
import { renderShares } from "./shares.js";
import { renderVolumes } from "./volumes.js";
import { renderWhatIf } from "./whatif.js";

const POLL_MS = 2500;
const WEEK_MS = 7 * 86_400_000;
const ICON_COLOURS = { ok: "seagreen", warning: "orange", error: "crimson" };

// `overview`, `details` and `usage` are null while they are unknown. `error` is why the overview could not be refreshed.
const state = { overview: null, updated: null, error: null, details: null, usage: null, whatIf: null, panel: null };

function renderSummary({ overview, updated, error, details, detailsError }) {
  const show = (level, text, note) => {
    render(byId("summary"), html("i", `dot ${level}`), html("span", "", text, html("span", "dim", note)));
    // The icon shows the state while the tab is in the background.
    const shape = byId("logo").getAttribute("d");
    const icon = `data:image/svg+xml,<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 -3 26 26"><path fill="${ICON_COLOURS[level]}" d="${shape}"/></svg>`;
    if (byId("icon").getAttribute("href") !== icon) byId("icon").setAttribute("href", icon);
  };
  if (error) return show("error", `No data: ${error}`, overview && ` · last update at ${time(updated)}`);
  if (!overview) return;
  if (detailsError) return show("error", `Problems, volumes and events are not current: ${detailsError}`);
  const { hosts, me } = overview;
  const services = overview.services.filter((service) => !service.parent);
  const up = hosts.filter(isUp).length;
  const healthy = services.filter((service) => isHealthy(service, details)).length;
  const hasLoss = details?.lost_writes.length > 0;
  const level = details?.outages.length ? "error" : !details || hasLoss || up < hosts.length || healthy < services.length ? "warning" : "ok";
  show(level, `${hasLoss ? "Writes were lost. " : ""}${up} of ${hosts.length} hosts up, ${healthy} of ${services.length} services healthy`, ` · via ${me}`);
}

function renderUser() {
  if (!usesSession) return render(byId("user"), !allowsChanges() && html("span", "badge idle", "read-only"));
  const { name, grants = [] } = state.overview?.user ?? {};
  render(byId("user"), html("strong", "", name), html("span", "dim", grants.join(", ")), button("button", "signOut", "", "Sign out"));
}

function renderAll() {
  renderUser();
  renderSummary(state);
  if (!state.overview) return;
  byId("main").hidden = false;
  document.body.classList.toggle("stale", Boolean(state.error));
  for (const part of [renderProblems, renderHosts, renderServices, renderJobs, renderShares, renderVolumes, renderBackups, renderEvents, renderPanel]) part(state);
  // The arrows of the what-if plan are measured from the host cards, so they come last.
  renderWhatIf(state);
}

// Each kind of data has its own loop, so that a request that waits for a failing host does not delay the others.
async function poll(interval, refresh, { onError = () => {}, signal } = {}) {
  while (!signal?.aborted) {
    await refresh().catch(onError);
    renderAll();
    await sleep(document.hidden ? interval * 4 : interval);
  }
}

function openPanel(kind, id) {
  state.panel?.requests.abort();
  state.panel = { kind, id, requests: new AbortController() };
  renderAll();
  if (!byId("panel").open) byId("panel").showModal();
  byId("panel").scrollTop = 0;
  return state.panel;
}

// A search reads the files of all members, so only the first one goes far back. Later ones overlap by a minute.
function loadEvents(panel, filters) {
  const query = { limit: 200, since: Date.now() - WEEK_MS, ...filters };
  poll(POLL_MS * 4, async () => {
    const { events, unresponsive, now } = await json(`events?${new URLSearchParams(query)}`);
    const merged = new Map([...panel.history?.events ?? [], ...events].map((event) => [event.id, event]));
    panel.history = {
      events: [...merged.values()].sort((a, b) => a.time.localeCompare(b.time)).slice(-query.limit),
      unresponsive: [...new Set([...panel.history?.unresponsive ?? [], ...unresponsive])],
    };
    query.since = new Date(now) - 60_000;
  }, { signal: panel.requests.signal, onError: (error) => { panel.history = { ...panel.history, error: error.message }; } });
}

function showLogs(service, task) {
  const { panel } = state;
  panel.logs?.requests.abort();
  panel.logs = { task, requests: new AbortController() };
  followLogs(service, task, AbortSignal.any([panel.requests.signal, panel.logs.requests.signal]));
}

const actions = {
  toggleList,
  signOut,
  showSection: (id) => byId(id).scrollIntoView(),
  showVolume: (name) => openPanel("volume", name),
  showLiveLogs: () => showLogs(state.panel.id),

  showHistory() {
    loadEvents(openPanel("history"), { limit: 1000, since: 0 });
    byId("event-search").focus();
  },

  showOutput(reference) {
    const [task, service] = reference.split(" ");
    if (!state.panel) actions.showHistory();
    showLogs(service, task);
    renderAll();
    byId("logs").scrollIntoView({ block: "nearest" });
  },

  plan(name) {
    const { panel } = state;
    planAction(name, panelSubject(state), state, (warnings) => {
      panel.result = [`The change was stored at ${time(Date.now())}`, ...warnings].join("; ");
      renderAll();
    });
  },

  promote(id) {
    actions.showService(id);
    actions.plan("promote");
  },

  showHost(id) {
    const panel = openPanel("host", id);
    loadEvents(panel, { node: panelSubject(state).name });
    poll(POLL_MS, async () => {
      const isDrained = panelSubject(state)?.availability === "drain" && state.overview.user.grants.includes("admin");
      panel.pending = isDrained ? (await json(`members/${id}/drain`)).pending : null;
    }, { signal: panel.requests.signal, onError: () => { panel.pending = null; } });
  },

  showService(id) {
    const panel = openPanel("service", id);
    const { signal } = panel.requests;
    const { name } = panelSubject(state);
    showLogs(id);
    loadEvents(panel, { service: name });
    poll(POLL_MS, async () => {
      ({ service_tasks: panel.tasks, service_objects: panel.objects } = await json(`overview?service=${encodeURIComponent(id)}`));
      if (!signal.aborted) nameReplicas(panel.tasks);
    }, { signal });
    poll(POLL_MS * 6, async () => {
      panel.minutes = (await json(`load/${encodeURIComponent(name)}`)).minutes;
      panel.scaling = (await json(`explain/${encodeURIComponent(id)}`)).count?.text;
    }, { signal });
  },

  async whatIf(id) {
    if (state.whatIf?.host.id === id) return endWhatIf();
    const whatIf = { host: state.overview.hosts.find((host) => host.id === id) };
    state.whatIf = whatIf;
    try {
      whatIf.plan = await json("plan", { method: "POST", body: JSON.stringify({ kill: [id] }) });
    } catch (error) {
      whatIf.error = error.message;
    }
    renderAll();
  },
};

function endWhatIf() {
  byId("hosts").querySelector(".lost footer button")?.focus({ preventScroll: true });
  state.whatIf = null;
  renderAll();
}

document.addEventListener("click", ({ target }) => {
  const { action, id } = target.closest("[data-action]")?.dataset ?? {};
  // A click that selects text, such as a command in a problem, opens nothing.
  if (!action || (!target.closest("button") && !getSelection().isCollapsed)) return;
  actions[action](id);
  renderAll();
});

document.addEventListener("keydown", (event) => {
  if (!state.overview) return;
  if (event.key === "Escape" && !state.panel) endWhatIf();
  if (event.key === "/" && event.target.type !== "search") {
    event.preventDefault();
    byId(!state.panel ? "filter" : state.panel.logs ? "log-search" : "event-search").focus();
  }
});

byId("panel").addEventListener("close", () => {
  if (byId("panel").open) return;
  state.panel?.requests.abort();
  state.panel = null;
});
byId("panel").addEventListener("pointerdown", ({ clientX }) => {
  if (clientX < byId("panel").offsetLeft) byId("panel").close();
});
byId("filter").addEventListener("input", renderAll);
byId("event-search").addEventListener("input", renderAll);
byId("compact").addEventListener("change", ({ target }) => {
  sessionStorage.setItem("compact", target.checked);
  renderAll();
});
byId("unhealthy").addEventListener("change", renderAll);
window.addEventListener("resize", () => renderWhatIf(state));

if (await requireSession()) {
  poll(POLL_MS, async () => {
    Object.assign(state, { overview: await json("overview"), updated: Date.now(), error: null });
  }, { onError: (error) => { state.error = error.message; } });

  poll(POLL_MS, async () => {
    state.usage = measure(await json("load?hour=true"), state.usage);
  }, { onError: () => { state.usage = null; } });

  poll(POLL_MS * 2, async () => {
    Object.assign(state, { details: (await json("overview?details=true")).details, detailsError: null });
  }, { onError: (error) => { state.detailsError = error.message; } });
}
