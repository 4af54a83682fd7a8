// Replicated volumes with their writer and standby copies, and the conflict copies.

import { badge, bounded, button, byId, empty, html, render, row, table } from "./dom.js";
import { bytes, time } from "./format.js";
import { message, volumeName } from "./names.js";

const COLUMNS = [["Volume", "name"], ["State", "state"], ["Writer"], ["Size", "number"], ["Standby copies", "wide"]];
const CONFLICT_COLUMNS = [["Conflict copy", "name"], ["Host"], ["Size", "number"], ["Created"], ["Expires"]];

const copyLevel = (copy) => (!copy.healthy ? "warning" : copy.behind_ms === null ? "info" : "ok");

export function volumeState(state, { name, problem, unprotected, awaits_second_host, copies }) {
  const levels = copies.map(copyLevel);
  if (unprotected) return ["error", "unprotected"];
  if (problem) return ["error", "writer problem"];
  if (state.details.lost_writes.some((loss) => loss.subject === name)) return ["warning", "lost writes"];
  if (awaits_second_host) return ["info", "one host"];
  if (levels.length === 0) return ["warning", "no standby"];
  if (levels.includes("warning")) return ["warning", "degraded"];
  return levels.includes("info") ? ["info", "syncing"] : ["ok", "in sync"];
}

export function volumeTable(state, volumes) {
  const copy = (it) => html("div", "", html("i", `dot ${copyLevel(it)}`), it.host, " ", html("span", "dim", it.status));
  const volumeRow = (volume) => row(COLUMNS, volume.name, [
    [button("link", "showVolume", volume.name, volumeName(volume.name)),
      html("div", "reason", message(state, `used by ${volume.services.join(", ") || "no service"}`, { subject: volume.services[0] }))],
    [badge(...volumeState(state, volume)), volume.problem && html("div", "reason", volume.problem)],
    volume.host,
    bytes(volume.bytes),
    volume.copies.length ? volume.copies.map(copy) : volume.awaits_second_host ? "none until there is a second host" : "none",
  ]);
  return table(COLUMNS, html("tbody", "", volumes.map(volumeRow)));
}

export function renderVolumes(state) {
  const { details } = state;
  if (!details) return render(byId("volumes"), empty("Loading…"));
  const hasProblem = (volume) => volumeState(state, volume)[0] !== "ok";
  const sorted = [...details.volumes].sort((a, b) => hasProblem(b) - hasProblem(a));
  const [volumes, moreVolumes] = bounded("volumes", sorted, 8);
  const [copies, moreCopies] = bounded("copies", details.conflict_copies.filter((it) => !it.removing), 3);
  const copyRow = (it) =>
    row(CONFLICT_COLUMNS, it.id, [it.name, it.host, bytes(it.bytes), time(it.created), time(it.expires)]);
  render(byId("volumes"),
    volumes.length ? volumeTable(state, volumes) : empty("No replicated volumes. The volume label shoal.copies=1 makes one."),
    moreVolumes,
    copies.length > 0 && table(CONFLICT_COLUMNS, html("tbody", "", copies.map(copyRow))),
    moreCopies);
}
