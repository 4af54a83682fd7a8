// @ts-check
// The dashboard's entry point: holds the state, polls the node, and handles input.

/** @import { Events, Overview, Panel, PanelKind, PendingSteps, State } from "./types.d.ts" */
import { planAction } from "./actions.js";
import { allowsChanges, json, sleep, usesSession } from "./api.js";
import { panelSubject, renderPanel } from "./details.js";
import { button, byId, html, render, toggleList } from "./dom.js";
import { renderEvents } from "./events.js";
import { time } from "./format.js";
import { isUp, renderHosts } from "./hosts.js";
import { followLogs, nameReplicas } from "./logs.js";
import { problemsOf, renderProblems } from "./problems.js";
import { enterRoute, leaveRoute, readRoute } from "./routes.js";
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

/** An element of index.html. @param {string} id */
const element = (id) => /** @type {HTMLElement} */ (byId(id));
const dialog = /** @type {HTMLDialogElement} */ (byId("panel"));

// The page is hidden until the first overview arrives, so only the polls and the page's header see it as null.
/** `error` is why the overview could not be refreshed. @type {State & { updated?: number, error?: string | null, detailsError?: string | null }} */
const state = { overview: /** @type {never} */ (null), details: null, usage: null, whatIf: null, panel: null };

/** @returns {Promise<Overview>} */
function getOverview(query = "") {
  return json(`overview${query}`);
}

function renderSummary() {
  const { overview, updated, error, details, detailsError } = state;
  /** @param {keyof typeof ICON_COLOURS} level @param {string} text @param {string} [note] */
  const show = (level, text, note) => {
    render(byId("summary"), html("i", `dot ${level}`), html("span", "", text, html("span", "dim", note)));
    // The icon shows the state while the tab is in the background.
    const shape = element("logo").getAttribute("d");
    const icon = `data:image/svg+xml,<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 -3 26 26"><path fill="${ICON_COLOURS[level]}" d="${shape}"/></svg>`;
    if (element("icon").getAttribute("href") !== icon) element("icon").setAttribute("href", icon);
  };
  if (error) return show("error", `No data: ${error}`, overview && ` · last update at ${time(updated)}`);
  if (!overview) return;
  if (detailsError) return show("error", `Problems, volumes and events are not current: ${detailsError}`);
  const { hosts, me } = overview;
  const services = overview.services.filter((service) => !service.parent);
  const up = hosts.filter(isUp).length;
  const healthy = services.filter((service) => isHealthy(service, details)).length;
  const [hasLoss, hasOutage] = ["loss", "outage"].map((level) => problemsOf(details ?? overview, level).length > 0);
  const level = hasOutage ? "error" : !details || hasLoss || up < hosts.length || healthy < services.length ? "warning" : "ok";
  show(level, `${hasLoss ? "Writes were lost. " : ""}${up} of ${hosts.length} hosts up, ${healthy} of ${services.length} services healthy`, ` · via ${me}`);
}

function renderUser() {
  if (!usesSession) return render(byId("user"), !allowsChanges() && html("span", "badge idle", "read-only"));
  const { name, grants = [] } = state.overview?.user ?? {};
  render(byId("user"), html("strong", "", name), html("span", "dim", grants.join(", ")), button("button", "signOut", "", "Sign out"));
}

function renderAll() {
  renderUser();
  renderSummary();
  if (!state.overview) return;
  element("main").hidden = false;
  document.body.classList.toggle("stale", Boolean(state.error));
  for (const part of [renderProblems, renderHosts, renderServices, renderJobs, renderShares, renderVolumes, renderBackups, renderEvents, renderPanel]) part(state);
  // The arrows of the what-if plan are measured from the host cards, so they come last.
  renderWhatIf(state);
}

/**
 * Each kind of data has its own loop, so that a request that waits for a failing host does not delay the others.
 * @param {number} interval @param {() => Promise<void>} refresh @param {{ onError?: (error: Error) => void, signal?: AbortSignal }} [options]
 */
async function poll(interval, refresh, { onError = () => {}, signal } = {}) {
  while (!signal?.aborted) {
    await refresh().catch(onError);
    renderAll();
    await sleep(document.hidden ? interval * 4 : interval);
  }
}

/** @param {PanelKind} kind */
function openPanel(kind, id = "") {
  enterRoute(state.overview, kind, id);
  state.panel?.requests.abort();
  state.panel = { kind, id, requests: new AbortController() };
  renderAll();
  if (!dialog.open) dialog.showModal();
  dialog.scrollTop = 0;
  return state.panel;
}

// Opens the panel that the URL names, or closes the open one.
function followRoute() {
  if (!state.overview) return;
  const route = readRoute(state.overview);
  if (!route) return dialog.close();
  if (dialog.open && state.panel?.kind === route.kind && state.panel.id === route.id) return;
  ({ host: actions.showHost, service: actions.showService, volume: actions.showVolume })[route.kind](route.id);
  renderAll();
}

/**
 * A search reads the files of all members, so only the first one goes far back. Later ones overlap by a minute.
 * @param {Panel} panel @param {Record<string, string>} filters
 */
function loadEvents(panel, filters) {
  const query = { limit: "200", since: String(Date.now() - WEEK_MS), ...filters };
  poll(POLL_MS * 4, async () => {
    /** @type {Events} */
    const { events, unresponsive, now } = await json(`events?${new URLSearchParams(query)}`);
    const merged = new Map([...panel.history?.events ?? [], ...events].map((event) => [event.id, event]));
    panel.history = {
      events: [...merged.values()].sort((a, b) => a.time.localeCompare(b.time)).slice(-Number(query.limit)),
      unresponsive: [...new Set([...panel.history?.unresponsive ?? [], ...unresponsive])],
    };
    query.since = String(Date.parse(now) - 60_000);
  }, { signal: panel.requests.signal, onError: (error) => { panel.history = { ...panel.history, error: error.message }; } });
}

/** @param {string} service @param {string} [task] */
function showLogs(service, task) {
  const { panel } = state;
  if (!panel) return;
  panel.logs?.requests.abort();
  panel.logs = { task, requests: new AbortController() };
  followLogs(service, task, AbortSignal.any([panel.requests.signal, panel.logs.requests.signal]));
}

/** @type {Record<string, (id: string) => unknown>} */
const actions = {
  toggleList,
  signOut,
  showSection: (id) => element(id).scrollIntoView(),
  showVolume: (name) => openPanel("volume", name),
  showLiveLogs: () => state.panel && showLogs(state.panel.id),

  showHistory() {
    loadEvents(openPanel("history"), { limit: "1000", since: "0" });
    element("event-search").focus();
  },

  showOutput(reference) {
    const [task, service] = reference.split(" ");
    if (!state.panel) actions.showHistory("");
    showLogs(service, task);
    renderAll();
    element("logs").scrollIntoView({ block: "nearest" });
  },

  plan(name) {
    const { panel } = state;
    const subject = panelSubject(state);
    if (!panel || !subject) return;
    planAction(name, subject, state, (warnings) => {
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
    const host = panelSubject(state);
    if (!host) return;
    loadEvents(panel, { node: host.name });
    poll(POLL_MS, async () => {
      const { hosts, user } = state.overview;
      const isDrained = hosts.find((it) => it.id === id)?.availability === "drain" && user.grants.includes("admin");
      panel.pending = isDrained ? /** @type {PendingSteps} */ (await json(`members/${id}/drain`)).pending : null;
    }, { signal: panel.requests.signal, onError: () => { panel.pending = null; } });
  },

  showService(id) {
    const panel = openPanel("service", id);
    const { signal } = panel.requests;
    const name = panelSubject(state)?.name;
    if (name === undefined) return;
    showLogs(id);
    loadEvents(panel, { service: name });
    poll(POLL_MS, async () => {
      ({ service_tasks: panel.tasks, service_objects: panel.objects } = await getOverview(`?service=${encodeURIComponent(id)}`));
      if (!signal.aborted) nameReplicas(panel.tasks);
    }, { signal });
    poll(POLL_MS * 6, async () => {
      panel.minutes = (await json(`load/${encodeURIComponent(name)}`)).minutes;
      panel.scaling = (await json(`explain/${encodeURIComponent(id)}`)).count?.text;
    }, { signal });
  },

  async whatIf(id) {
    if (state.whatIf?.host?.id === id) return endWhatIf();
    /** @type {State["whatIf"]} */
    const whatIf = { host: state.overview.hosts.find((host) => host.id === id) };
    state.whatIf = whatIf;
    try {
      whatIf.plan = await json("plan", { method: "POST", body: JSON.stringify({ kill: [id] }) });
    } catch (error) {
      whatIf.error = /** @type {Error} */ (error).message;
    }
    renderAll();
  },
};

function endWhatIf() {
  /** @type {HTMLElement | null} */ (document.querySelector("#hosts .lost footer button"))?.focus({ preventScroll: true });
  state.whatIf = null;
  renderAll();
}

document.addEventListener("click", (event) => {
  const target = /** @type {Element} */ (event.target);
  const { action, id = "" } = /** @type {HTMLElement | null} */ (target.closest("[data-action]"))?.dataset ?? {};
  // A click that selects text, such as a command in a problem, opens nothing.
  if (!action || (!target.closest("button") && !getSelection()?.isCollapsed)) return;
  actions[action](id);
  renderAll();
});

document.addEventListener("keydown", (event) => {
  if (!state.overview) return;
  if (event.key === "Escape" && !state.panel) endWhatIf();
  if (event.key === "/" && /** @type {HTMLInputElement} */ (event.target).type !== "search") {
    event.preventDefault();
    element(!state.panel ? "filter" : state.panel.logs ? "log-search" : "event-search").focus();
  }
});

dialog.addEventListener("close", () => {
  if (dialog.open) return;
  state.panel?.requests.abort();
  state.panel = null;
  leaveRoute(state.overview);
});
dialog.addEventListener("pointerdown", ({ clientX }) => {
  if (clientX < dialog.offsetLeft) dialog.close();
});
element("filter").addEventListener("input", renderAll);
element("event-search").addEventListener("input", renderAll);
element("compact").addEventListener("change", ({ target }) => {
  sessionStorage.setItem("compact", String(/** @type {HTMLInputElement} */ (target).checked));
  renderAll();
});
element("unhealthy").addEventListener("change", renderAll);
addEventListener("resize", () => renderWhatIf(state));
addEventListener("popstate", followRoute);

if (await requireSession()) {
  poll(POLL_MS, async () => {
    const isFirst = !state.overview;
    Object.assign(state, { overview: await getOverview(), updated: Date.now(), error: null });
    // A URL can name an object that appears only later.
    const awaitsObject = dialog.open && !state.panel?.wasFound && Boolean(readRoute(state.overview));
    if (isFirst || awaitsObject) followRoute();
  }, { onError: (error) => { state.error = error.message; } });

  poll(POLL_MS, async () => {
    state.usage = measure(await json("load?hour=true"), state.usage);
  }, { onError: () => { state.usage = null; } });

  poll(POLL_MS * 2, async () => {
    Object.assign(state, { details: (await getOverview("?details=true")).details, detailsError: null });
  }, { onError: (error) => { state.detailsError = error.message; } });
}
