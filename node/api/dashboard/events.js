// The timeline of past events.

import { bounded, button, byId, empty, html, render } from "./dom.js";
import { clock, day, time } from "./format.js";
import { message, withObjectNames } from "./names.js";

// `events` are newest first. The first one of each day has the date above it.
export function eventList(state, name, events, limit) {
  const item = ({ time: at, level, text, subject, kind, service, task, author }, index) => [
    (index === 0 || day(at) !== day(events[index - 1].time)) && html("li", "day", day(at)),
    html("li", "", html("i", `dot ${level === "info" ? "idle" : level}`), html("div", "",
      html("time", { datetime: at }, clock(at)),
      message(state, withObjectNames(text), { subject }),
      author && html("span", "dim", author === "(socket)" ? " via the socket" : ` by ${author}`),
      kind === "task.failed" && task && [" ", button("button small", "showOutput", `${task} ${service}`, "Output")])),
  ];
  const [shown, more] = bounded(name, events, limit);
  return [events.length ? html("ol", "timeline", shown.map(item)) : empty("No events."), more];
}

export function renderEvents(state) {
  if (!state.details) return render(byId("events"), empty("Loading…"));
  const { events, source, since } = state.details.timeline;
  const footer = source && html("footer", "dim", `Recorded by ${source} since ${time(since)}`);
  render(byId("events"), eventList(state, "events", events, 14), footer);
}
