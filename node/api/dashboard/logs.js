// The log viewer: follows the logs of a service's replicas, merges them by time, and filters them.

import { request, sleep } from "./api.js";
import { byId, html, render } from "./dom.js";
import { plural, time } from "./format.js";

const MAX_LINES = 2000;
const MAX_LINE_LENGTH = 4000;
// Number of past lines read from each replica.
const TAIL = 200;
const RENDER_DELAY_MS = 200;
const RETRY_MS = 3000;
const PREFIX = /^(\S+) \S*com\.docker\.swarm\.task\.id=(\w+) /;

const [view, search, follow] = ["log-lines", "log-search", "log-follow"].map(byId);
let lines = [];
let replicas = new Map();
let error = null;
let nextKey = 0;
let timer = null;

// Drops colour codes, and escapes other control characters.
const printable = (text) => text.replace(/\x1b\[[\d;]*m|\r?\n$/g, "")
  .replace(/[\0-\x08\x0a-\x1f]/g, (control) => JSON.stringify(control).slice(1, -1));

// Returns the first line of `buffer` and the number of bytes it takes, or null if it is incomplete. A frame has a
// stream number, three zeros and a 32-bit length. The output of a service with a TTY is not framed.
function firstLine(buffer, isFramed) {
  if (!isFramed) {
    const end = buffer.indexOf(10) + 1 || (buffer.length > MAX_LINE_LENGTH ? buffer.length : 0);
    return end ? [buffer.subarray(0, end), end] : null;
  }
  if (buffer.length < 8) return null;
  const end = 8 + new DataView(buffer.buffer, buffer.byteOffset).getUint32(4);
  return buffer.length >= end ? [buffer.subarray(8, end), end] : null;
}

function addLine(text, isFramed) {
  const [prefix, at, task] = (isFramed && PREFIX.exec(text)) || ["", "", ""];
  const line = { key: `line ${nextKey++}`, at, task, text: printable(text.slice(prefix.length)) };
  if (line.text.length > MAX_LINE_LENGTH) line.text = `${line.text.slice(0, MAX_LINE_LENGTH)}…`;
  lines.splice(lines.findLastIndex((other) => other.at <= at) + 1, 0, line);
  if (lines.length > MAX_LINES) lines.shift();
}

async function read(service, task, signal) {
  const selection = task ? `ended=1&task=${encodeURIComponent(task)}&tail=${MAX_LINES}` : `follow=1&tail=${TAIL}`;
  const query = `stdout=1&stderr=1&timestamps=1&details=1&${selection}`;
  const response = await request(`services/${encodeURIComponent(service)}/logs?${query}`, { signal });
  const isFramed = response.headers.get("Content-Type").includes("multiplexed");
  const [reader, decoder] = [response.body.getReader(), new TextDecoder()];
  [lines, error] = [[], null];
  let buffer = new Uint8Array();
  for (let chunk; !(chunk = await reader.read()).done;) {
    const joined = new Uint8Array(buffer.length + chunk.value.length);
    joined.set(buffer);
    joined.set(chunk.value, buffer.length);
    buffer = joined;
    for (let line; (line = firstLine(buffer, isFramed)); buffer = buffer.subarray(line[1])) {
      addLine(decoder.decode(line[0]), isFramed);
    }
    scheduleRender();
  }
  if (!task) throw new Error("the node closed the stream");
  if (!isFramed && buffer.length) addLine(decoder.decode(buffer), false);
  if (lines.length === 0) throw new Error("The task printed nothing, or its output is no longer kept");
}

// Follows a service's logs until `signal` aborts, and reconnects after errors. The output of an ended `task` is read once.
export async function followLogs(service, task, signal) {
  [lines, error, search.value, follow.checked] = [[], null, "", true];
  renderLogs();
  while (!signal.aborted) {
    await read(service, task, signal).catch((failure) => {
      if (!signal.aborted) error = task ? failure.message : `Reconnecting: ${failure.message}`;
    });
    scheduleRender();
    if (task) return;
    await sleep(RETRY_MS);
  }
}

// Log lines name their task by id. `tasks` supplies the replica names.
export function nameReplicas(tasks) {
  if (tasks.every((task) => replicas.has(task.id))) return;
  const earlier = lines.filter((line) => replicas.has(line.task)).map((line) => [line.task, replicas.get(line.task)]);
  replicas = new Map([...earlier, ...tasks.map((task) => [task.id, task.pod ?? task.replica])]);
  scheduleRender();
}

function scheduleRender() {
  timer ??= setTimeout(() => {
    timer = null;
    renderLogs();
  }, RENDER_DELAY_MS);
}

function renderLogs() {
  const pattern = search.value && new RegExp(`(${search.value.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")})`, "i");
  const replica = (line) => replicas.get(line.task) ?? line.task.slice(0, 12);
  const shown = pattern ? lines.filter((line) => pattern.test(line.text) || pattern.test(replica(line))) : lines;
  const mark = (text) => (pattern ? text.split(pattern) : [text]).map((it, at) => (at % 2 ? html("mark", "", it) : it));
  render(view, shown.map((line) => html("div", { "data-key": line.key },
    line.at && html("span", "source", `${(line.time ??= time(line.at))} `, mark(replica(line)), " "), mark(line.text))));
  const count = `${pattern ? `${shown.length} of ` : ""}${plural(lines.length, "line")}`;
  render(byId("log-status"), error ?? count);
  if (follow.checked) view.scrollTop = view.scrollHeight;
}

search.addEventListener("input", renderLogs);
follow.addEventListener("change", renderLogs);
// Scrolling up pauses the view, and scrolling to the end resumes it.
view.addEventListener("scroll", () => {
  follow.checked = view.scrollHeight - view.scrollTop - view.clientHeight < 8;
});
