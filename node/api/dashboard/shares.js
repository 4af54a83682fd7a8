// The reservations of each namespace, against its fair share and its quota.

import { badge, bounded, byId, html, render, row, table } from "./dom.js";
import { bytes, cores } from "./format.js";

const COLUMNS = [["Namespace", "name"], ["State", "state"], ["Weight", "number"], ["Running"], ["Owed"], ["Desired"], ["Quota"]];

const amounts = (cpu, memory) =>
  [cpu > 0 && `${cores(cpu / 1000)} cores`, memory > 0 && bytes(memory)].filter(Boolean).join(", ") || "none";
const exceeds = (one, other) => one.cpu_milli > other.cpu_milli || one.memory_bytes > other.memory_bytes;

function shareState({ running, owed, desired }) {
  if (exceeds(running, owed)) return ["info", "borrowing"];
  if (exceeds(owed, running)) return ["warning", "below its share"];
  return exceeds(desired, running) ? ["info", "at its limit"] : ["ok", "satisfied"];
}

export function renderShares({ details }) {
  const all = details?.shares ?? [];
  byId("shares-section").hidden = all.length === 0;
  const [shares, more] = bounded("shares", all, 8);
  const shareRow = (it) => row(COLUMNS, it.name, [
    html("strong", "", it.name),
    badge(...shareState(it)),
    String(it.weight || "-"),
    ...[it.running, it.owed, it.desired].map((sum) => amounts(sum.cpu_milli, sum.memory_bytes)),
    amounts(it.max_cpu_milli, it.max_memory_bytes),
  ]);
  render(byId("shares"), table(COLUMNS, html("tbody", "", shares.map(shareRow))), more);
}
