// @ts-check
// Jobs and backups, each with its last success and its next run.

/** @import { Backup, Service, State } from "./types.d.ts" */
import { badge, bounded, button, byId, empty, html, render, row, table } from "./dom.js";
import { bytes, relative, time } from "./format.js";
import { fullName, message } from "./names.js";
import { isHealthy, serviceState } from "./services.js";

const JOB_COLUMNS = [["Job", "name"], ["State", "state"], ["Schedule", "ports"], ["Last success"], ["Next run"]];
const BACKUP_COLUMNS = [["Source", "name"], ["State", "state"], ["Target"], ["Size", "number"], ["Last backup"], ["Due"]];

/** @param {string | null | undefined} at */
export const moment = (at) => at && html("time", { datetime: at, title: time(at) }, relative(at));

/** @param {Backup} backup */
function backupBadge({ state, problem, last }) {
  if (problem || ["failed", "blocked", "paused"].includes(state)) return badge("error", state);
  if (state !== "idle") return badge("info", state);
  return last ? badge("ok", "up to date") : badge("idle", "none yet");
}

/** @param {State} state @param {Backup[]} backups */
export function backupTable(state, backups) {
  return table(BACKUP_COLUMNS, html("tbody", "", backups.map((backup) => row(BACKUP_COLUMNS, `${backup.target} ${backup.series}`, [
    backup.series === "cluster" ? "cluster state" : message(state, backup.series.replace("/", " ")),
    [backupBadge(backup), backup.problem && html("div", "reason", backup.problem)],
    backup.target,
    bytes(backup.last?.bytes),
    moment(backup.last?.started) ?? "never",
    moment(backup.due),
  ]))));
}

/** @param {State} state */
export function renderBackups(state) {
  if (!state.details) return render(byId("backups"), empty("Loading…"));
  const [backups, more] = bounded("backups", state.details.backups.toSorted((a, b) => Number(!a.problem) - Number(!b.problem)), 8);
  const none = message(state, "No scheduled backups. An admin sets them up with `shoal backup target add`.");
  render(byId("backups"), backups.length ? backupTable(state, backups) : empty(none), more);
}

/** @param {State} state */
export function renderJobs({ overview, details }) {
  const all = overview.services.filter((service) => service.job && !service.parent);
  const [jobs, more] = bounded("jobs", all.sort((a, b) => Number(isHealthy(a, details)) - Number(isHealthy(b, details))), 8);
  const rows = jobs.map((/** @type {Service} */ service) => {
    const [level, label] = serviceState(service, details);
    return row(JOB_COLUMNS, service.id, [
      button("link", "showService", service.id, fullName(service)),
      badge(level, label),
      service.job?.schedule,
      moment(service.job?.last_success) ?? "never",
      moment(service.job?.next_run),
    ]);
  });
  byId("jobs-section")?.toggleAttribute("hidden", all.length === 0);
  render(byId("jobs"), table(JOB_COLUMNS, html("tbody", "", rows)), more);
}
