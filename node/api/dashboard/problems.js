// @ts-check
// The lost writes, outages and warnings. Each opens the object that it is about.

/** @import { State } from "./types.d.ts" */
import { allowsChanges } from "./api.js";
import { badge, bounded, button, byId, html, render } from "./dom.js";
import { plural } from "./format.js";
import { message } from "./names.js";

/** @param {State} state */
export function renderProblems(state) {
  const { overview, details } = state;
  const losses = (details?.lost_writes ?? []).map((loss) => ({ ...loss, kind: "data-loss" }));
  const outages = details?.outages ?? [];
  const warnings = [...overview.conflicts, ...(details ?? overview).warnings];
  /** @param {{ text: string, kind?: string, subject?: string }} problem */
  const item = ({ text, kind, subject }) => {
    const content = html("span", "", message(state, text, { subject }));
    const cause = kind === "backup" ? { action: "showSection", id: "backups-title" } : content.querySelector("button")?.dataset;
    const waiting = text.includes("`shoal service promote ") && overview.services.find((service) => service.id === cause?.id);
    if (waiting && waiting.actions.includes("promote") && allowsChanges()) {
      content.append(" ", button("button small", "promote", waiting.id, "Promote…"));
    }
    return html("li", { "data-action": cause?.action, "data-id": cause?.id }, html("i", `dot ${kind ? "error" : "warning"}`), content);
  };
  const [shown, more] = bounded("problems", [...losses, ...outages, ...warnings.map((text) => ({ text }))], 3);
  byId("problems")?.toggleAttribute("hidden", shown.length === 0);
  render(byId("problems"),
    html("div", "heading", html("h2", "", "Problems"),
      losses.length > 0 && badge("error", `lost writes in ${plural(losses.length, "volume")}`),
      outages.length > 0 && badge("error", plural(outages.length, "outage")),
      warnings.length > 0 && badge("warning", plural(warnings.length, "warning")),
      more),
    html("ul", "", shown.map(item)));
}
