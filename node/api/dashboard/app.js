// The dashboard's entry point: holds the state, polls the node, and handles input. The dashboard is read-only.

import { json, sleep } from "./api.js";
import { renderPanel } from "./details.js";
import { byId, html, render, toggleList } from "./dom.js";
import { renderEvents, renderProblems } from "./events.js";
import { time } from "./format.js";
import { isUp, renderHosts } from "./hosts.js";
import { followLogs, nameReplicas } from "./logs.js";
import { isHealthy, renderServices } from "./services.js";
import { measure } from "./usage.js";
import { renderShares } from "./shares.js";
import { renderVolumes } from "./volumes.js";
import { renderWhatIf } from "./whatif.js";

const POLL_MS = 2500;

// `overview`, `details` and `usage` are null while they are unknown. `error` is why the overview could not be refreshed.
const state = { overview: null, updated: null, error: null, details: null, usage: null, whatIf: null, panel: null };

function renderSummary({ overview, updated, error, details }) {
  const show = (level, text, note) =>
    render(byId("summary"), html("i", `dot ${level}`), html("span", "", text, html("span", "dim", note)));
  if (error) return show("error", `No data: ${error}`, overview && ` · last update at ${time(updated)}`);
  if (!overview) return;
  const { hosts, services, me } = overview;
  const up = hosts.filter(isUp).length;
  const healthy = services.filter((service) => isHealthy(service, details)).length;
  const level = details?.outages.length ? "error" : up < hosts.length || healthy < services.length ? "warning" : "ok";
  show(level, `${up} of ${hosts.length} hosts up, ${healthy} of ${services.length} services healthy`, ` · via ${me}`);
}

function renderAll() {
  renderSummary(state);
  if (!state.overview) return;
  byId("main").hidden = false;
  document.body.classList.toggle("stale", Boolean(state.error));
  for (const part of [renderProblems, renderHosts, renderServices, renderShares, renderVolumes, renderEvents, renderPanel]) part(state);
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

const actions = {
  toggleList,

  showHost: (id) => openPanel("host", id),

  showService(id) {
    const panel = openPanel("service", id);
    const { signal } = panel.requests;
    const { name } = state.overview.services.find((service) => service.id === id);
    followLogs(id, signal);
    poll(POLL_MS, async () => {
      panel.tasks = (await json(`overview?service=${encodeURIComponent(id)}`)).service_tasks;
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
  byId("hosts").querySelector(".lost > button")?.focus({ preventScroll: true });
  state.whatIf = null;
  renderAll();
}

document.addEventListener("click", ({ target }) => {
  const { action, id } = target.closest("[data-action]")?.dataset ?? {};
  if (!action) return;
  actions[action](id);
  renderAll();
});

document.addEventListener("keydown", (event) => {
  if (event.key === "Escape" && !state.panel) endWhatIf();
  if (event.key === "/" && event.target.type !== "search") {
    event.preventDefault();
    byId(state.panel ? "log-search" : "filter").focus();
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
byId("unhealthy").addEventListener("change", renderAll);
window.addEventListener("resize", () => renderWhatIf(state));

poll(POLL_MS, async () => {
  Object.assign(state, { overview: await json("overview"), updated: Date.now(), error: null });
}, { onError: (error) => { state.error = error.message; } });

poll(POLL_MS, async () => {
  state.usage = measure(await json("load?hour=true"), state.usage);
}, { onError: () => { state.usage = null; } });

poll(POLL_MS * 2, async () => {
  state.details = (await json("overview?details=true")).details;
});
