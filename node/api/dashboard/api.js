// Requests to the node, through the proxy of `shoal dashboard`.

const TIMEOUT_MS = 20_000;

// Moves the access key from the URL to session storage, which keeps it out of the history and of screenshots.
function storeKey() {
  const key = new URLSearchParams(location.hash.slice(1)).get("key");
  if (!key) return;
  sessionStorage.setItem("key", key);
  history.replaceState(null, "", location.pathname);
}

storeKey();
window.addEventListener("hashchange", storeKey);

export async function request(path, options = {}) {
  const headers = { "X-Shoal-Key": sessionStorage.getItem("key") ?? "", "Content-Type": "application/json" };
  const response = await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS), ...options, headers });
  if (response.ok) return response;
  const body = await response.json().catch(() => null);
  throw new Error(body?.message ?? `HTTP status ${response.status}`);
}

export const json = async (path, options) => (await request(`shoal/v1/${path}`, options)).json();

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
