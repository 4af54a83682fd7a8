// Requests to the node: on its TLS API with a session, or else through the proxy of `shoal dashboard` with its key.

export const TIMEOUT_MS = 20_000;

export const usesSession = location.pathname.endsWith("/dashboard/");

// Moves the access key from the URL to session storage, which keeps it out of the history and of screenshots.
function storeKey() {
  const parameters = new URLSearchParams(location.hash.slice(1));
  if (!parameters.get("key")) return;
  for (const name of ["key", "changes"]) sessionStorage.setItem(name, parameters.get(name) ?? "");
  history.replaceState(null, "", location.pathname);
}

storeKey();
window.addEventListener("hashchange", storeKey);

export const allowsChanges = () => usesSession || Boolean(sessionStorage.getItem("changes"));

export class HttpError extends Error {
  constructor(status, message) {
    super(message ?? `HTTP status ${status}`);
    this.status = status;
  }
}

// The option `token` replaces the session.
export async function request(path, options = {}) {
  const headers = { "Content-Type": "application/json" };
  const token = usesSession && (options.token ?? localStorage.getItem("session"));
  if (usesSession) headers.Authorization = `Bearer ${token}`;
  else headers["X-Shoal-Key"] = sessionStorage.getItem("key") ?? "";
  const response = await fetch(`../${path}`, { signal: AbortSignal.timeout(TIMEOUT_MS), cache: "no-store", ...options, headers });
  if (response.ok) return response;
  if (response.status === 401 && token === localStorage.getItem("session")) dispatchEvent(new Event("sessionend"));
  const body = await response.json().catch(() => null);
  throw new HttpError(response.status, body?.message);
}

export async function json(path, options) {
  const response = await request(`shoal/v1/${path}`, options);
  return response.status === 204 ? {} : response.json();
}

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
