// Line charts of the last hour, with a value axis and a time axis.

import { empty, html, svg } from "./dom.js";

const [WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM] = [340, 140, 44, 326, 10, 116];

// The smallest of 1, 2, 4 or 10 times a power of ten that is at least `value`. Its half is also a round number.
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 4, 10].find((factor) => power * factor >= value);
}

// `series` holds [minutes ago, value] pairs, oldest first. Without `max`, the value axis fits the data.
export function chart(title, series, { max, label = (value) => String(Number(value.toPrecision(2))) } = {}) {
  const points = series.filter(([age, value]) => age <= 60 && Number.isFinite(value));
  const caption = html("figcaption", "", title);
  if (points.length < 2) return html("figure", "", caption, empty("Not enough samples yet. One is taken each minute."));
  const peak = Math.max(...points.map(([, value]) => value));
  const top = max ?? roundUp(Math.max(peak, 0.01));
  const span = [6, 15, 30, 60].find((minutes) => minutes >= points[0][0]);
  const x = (age) => (RIGHT - ((RIGHT - LEFT) * age) / span).toFixed(1);
  const y = (value) => (BOTTOM - ((BOTTOM - TOP) * value) / top).toFixed(1);
  const valueTick = (value) => [
    svg("line", { x1: LEFT, x2: RIGHT, y1: y(value), y2: y(value) }),
    svg("text", { x: LEFT - 6, y: y(value), dy: 4, "text-anchor": "end" }, label(value)),
  ];
  const timeTick = (age) => [
    svg("line", { x1: x(age), x2: x(age), y1: BOTTOM, y2: BOTTOM + 4 }),
    svg("text", { x: x(age), y: BOTTOM + 18, "text-anchor": "middle" }, age ? `−${age} min` : "now"),
  ];
  const line = points.map(([age, value]) => `${x(age)},${y(value)}`).join(" ");
  const description = `${title} over the last ${span} minutes, with a peak of ${label(peak)}`;
  return html("figure", "", caption,
    svg("svg", { class: "chart", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": description },
      [0, top / 2, top].map(valueTick),
      [0, 1, 2, 3].map((third) => timeTick((span * third) / 3)),
      svg("polygon", { points: `${x(points[0][0])},${BOTTOM} ${line} ${x(points.at(-1)[0])},${BOTTOM}` }),
      svg("polyline", { points: line })));
}
