// The current problems and the timeline of past events. Both lists are bounded.

import { badge, bounded, byId, empty, html, render } from "./dom.js";
import { plural, time } from "./format.js";

export function renderProblems({ overview, details }) {
  const outages = details?.outages.map((outage) => outage.text) ?? [];
  const warnings = [...overview.conflicts, ...(details ?? overview).warnings];
  const item = (level) => (text) => html("li", "", html("i", `dot ${level}`), html("span", "", text));
  const [items, more] = bounded("problems", [...outages.map(item("error")), ...warnings.map(item("warning"))], 3);
  byId("problems").hidden = items.length === 0;
  render(byId("problems"),
    html("div", "heading", html("h2", "", "Problems"),
      outages.length > 0 && badge("error", plural(outages.length, "outage")),
      warnings.length > 0 && badge("warning", plural(warnings.length, "warning"))),
    html("ul", "", items),
    more);
}

export function eventList(name, events, limit) {
  const item = ({ time: at, level, text }) => {
    const headline = level === "error" ? text.split(/[;:] /)[0] : "";
    const content = [html("time", { datetime: at }, time(at)), html("strong", "", headline), text.slice(headline.length)];
    return html("li", "", html("i", `dot ${level === "info" ? "idle" : level}`), html("div", "", content));
  };
  const [shown, more] = bounded(name, events, limit);
  return [events.length ? html("ol", "timeline", shown.map(item)) : empty("No events."), more];
}

export function renderEvents({ details }) {
  if (!details) return render(byId("events"), empty("Loading…"));
  const { events, source, since } = details.timeline;
  const footer = html("footer", "dim", `Recorded by ${source} since ${time(since)}`);
  render(byId("events"), eventList("events", events, 15), footer);
}
