// @ts-check
// Signing in and out on the TLS API. The tabs of a browser share one session, and the user's own token is never stored.

import { HttpError, json, usesSession } from "./api.js";
import { byId, render } from "./dom.js";

const form = /** @type {HTMLFormElement} */ (byId("login"));
const field = /** @type {HTMLInputElement} */ (byId("token"));

/** Reloads the page, so that no data of the session stays in it. @param {string} message */
function endSession(message) {
  localStorage.removeItem("session");
  sessionStorage.setItem("message", message);
  location.reload();
}

/** A request that is refused while the user signs out is no news. */
let isSigningOut = false;

export async function signOut() {
  isSigningOut = true;
  const unconfirmed = "This browser has forgotten the session, but the node did not confirm its end. It expires within 24 hours.";
  endSession(await json("session", { method: "DELETE" }).then(() => "You have signed out.", () => unconfirmed));
}

/** Opens a session. Returns the reason if that fails. @param {string} token @param {string} refusal */
async function signIn(token, refusal) {
  if (token.startsWith("SHOAL-INVITATION-")) return "This is an invitation. Redeem it with shoal login, and then run the command above.";
  if (!/^SHOAL-API-[\w-]+$/.test(token)) return "A token begins with SHOAL-API- and has no spaces.";
  try {
    const replaced = localStorage.getItem("session");
    localStorage.setItem("session", (await json("session", { method: "POST", token })).token);
    // It may have ended already, and otherwise expires unused.
    if (replaced) await json("session", { method: "DELETE", token: replaced }).catch(() => {});
    return null;
  } catch (error) {
    return error instanceof HttpError && error.status === 401 ? refusal : /** @type {Error} */ (error).message;
  }
}

const readLink = () => new URLSearchParams(location.hash.slice(1)).get("login");

/** Returns whether the page may request data. If not, it shows the login form. */
export async function requireSession() {
  if (!usesSession) return true;
  addEventListener("sessionend", () => isSigningOut || endSession("Your session has ended: it expired or was revoked, or the node restarted."));
  addEventListener("storage", () => location.reload());
  addEventListener("hashchange", () => readLink() && location.reload());
  let message = sessionStorage.getItem("message");
  sessionStorage.removeItem("message");
  const link = readLink();
  if (link) {
    history.replaceState(null, "", location.pathname);
    message = await signIn(link, "This link has been used, has expired, or is for another node.");
  }
  if (localStorage.getItem("session") && !(link && message)) return true;
  render(byId("summary"));
  render(byId("login-message"), message);
  form.hidden = false;
  field.focus();
  return false;
}

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  const failure = await signIn(field.value.trim(), "This token is unknown, expired or revoked.");
  if (failure) render(byId("login-message"), failure);
  else location.reload();
});
