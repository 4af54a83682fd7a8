// @ts-check
// The dialog that shows the plan of an action, and sends the action once the user has confirmed that plan.

/** @import { Host, Plan, Service, State } from "./types.d.ts" */
import { allowsChanges, HttpError, json, TIMEOUT_MS } from "./api.js";
import { button, byId, html, render } from "./dom.js";
import { fullName, message } from "./names.js";

/** @type {Record<string, string>} */
const VERBS = { scale: "Scale", restart: "Restart", promote: "Promote", rollback: "Roll back", drain: "Drain", activate: "Activate" };
const TYPING_DELAY_MS = 250;

const dialog = /** @type {HTMLDialogElement} */ (byId("action"));
const replicas = /** @type {HTMLInputElement} */ (byId("replicas"));
const confirm = /** @type {HTMLButtonElement} */ (byId("confirm"));

/**
 * @typedef {object} Action
 * @property {State} state
 * @property {string} name
 * @property {string} path The object's path in the API.
 * @property {(warnings: string[]) => void} onDone
 * @property {string} [query] The parameters of the plan.
 * @property {Plan} [plan]
 * @property {string} [error]
 * @property {boolean} [isSending]
 */

/** Replaced whenever the input changes, so that a late plan for an earlier input is never shown. @type {Action} */
let current;
let planning = new AbortController();

/** @param {string} name @param {Host | Service} subject */
const verb = (name, subject) => (name === "restart" && "job" in subject && subject.job ? "Run" : VERBS[name]);

/** @param {Host | Service} subject @param {State} state */
export function actionButtons(subject, { overview }) {
  if (!allowsChanges()) return [];
  /** @param {string} name */
  const offer = (name) => button(name === "promote" ? "button primary" : "button", "plan", name, `${verb(name, subject)}…`);
  if ("actions" in subject) return subject.actions.map(offer);
  if (!overview.user.grants.includes("admin")) return [];
  return [subject.availability !== "drain" && offer("drain"), subject.availability !== "active" && offer("activate")];
}

function renderDialog() {
  const { state, plan, error, isSending = false } = current;
  /** @param {string} text */
  const line = (text) => message(state, text, { hasLinks: false });
  render(byId("plan"),
    error && html("p", "notice error", line(error)),
    !plan && !error && html("p", "dim", "Planning…"),
    plan?.warnings.map((text) => html("p", "notice", line(text))),
    html("ul", "", plan?.steps.map((text) => html("li", "", line(text)))));
  confirm.disabled = !plan || isSending;
  dialog.querySelector("fieldset")?.toggleAttribute("disabled", isSending);
}

/** @param {number} delay @param {string} [error] The failure of the last attempt, which stays beside the new plan. */
function requestPlan(delay, error) {
  const query = current.name === "scale" ? `&replicas=${encodeURIComponent(replicas.value)}` : "";
  /** @type {Action} */
  const action = { ...current, query, error, plan: undefined, isSending: false };
  current = action;
  planning.abort();
  planning = new AbortController();
  const signal = AbortSignal.any([planning.signal, AbortSignal.timeout(TIMEOUT_MS)]);
  renderDialog();
  setTimeout(async () => {
    await json(`${action.path}/plan?action=${action.name}${query}`, { signal }).then(
      (plan) => (action.plan = plan),
      (failure) => (action.error ??= failure.message));
    renderDialog();
  }, delay);
}

/** @param {string} name @param {Host | Service} subject @param {State} state @param {Action["onDone"]} onDone */
export function planAction(name, subject, state, onDone) {
  const isService = "actions" in subject;
  current = { state, name, onDone, path: `${isService ? "services" : "members"}/${subject.id}` };
  render(byId("action-title"), `${verb(name, subject)} ${isService ? fullName(subject) : subject.name}`);
  render(confirm, verb(name, subject));
  replicas.value = isService ? String(subject.desired) : "";
  replicas.parentElement?.toggleAttribute("hidden", name !== "scale");
  requestPlan(0);
  dialog.showModal();
  replicas.select();
}

async function send() {
  const action = current;
  action.isSending = true;
  renderDialog();
  try {
    const result = await json(`${action.path}/${action.name}?version=${action.plan?.version}${action.query}`, { method: "POST" });
    if (action === current) dialog.close();
    action.onDone(result.warnings ?? []);
  } catch (error) {
    const unknown = "The node did not respond, so the change may or may not have been made. Check the events before you repeat it.";
    if (action !== current) return;
    requestPlan(0, error instanceof HttpError && ![502, 504].includes(error.status) ? error.message : unknown);
    if (!dialog.open) dialog.showModal();
  }
}

confirm.addEventListener("click", send);
replicas.addEventListener("input", () => requestPlan(TYPING_DELAY_MS));
byId("cancel")?.addEventListener("click", () => dialog.close());
dialog.addEventListener("cancel", (event) => current.isSending && event.preventDefault());
