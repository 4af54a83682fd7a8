// "What if it died?": draws a failover plan on the host cards, with arrows from the lost host to the replacements.

import { bounded, button, byId, html, render, svg } from "./dom.js";
import { plural } from "./format.js";
import { message } from "./names.js";

// Number of moves that a card names.
const NAMED_MOVES = 6;
// Distance of the arrows from the cards in pixels. They run in the gaps of the grid, where they cover no text.
const LANE = 20;

const moves = (plan) => plan.services.flatMap((service) => service.moves);
const stranded = (plan) => plan.services.flatMap((service) => service.pending).filter((it) => !it.already);

// The list items for one card: the replicas that would leave this host or arrive on it.
export function movesOn(host, state) {
  const { host: lost, plan } = state.whatIf;
  const name = ({ replica }) => message(state, replica, { hasLinks: false }).join("");
  const item = (className, ...text) => html("li", className, text);
  const leaving = () => [
    ...stranded(plan).map((it) => item("error", html("s", "", name(it)), " has no host")),
    ...moves(plan).map((it) => item("leaving", html("s", "", name(it)), ` → ${it.to.name}`)),
  ];
  const arriving = () => moves(plan).filter((it) => it.to.id === host.id).map((it) => item("info", `+ ${name(it)}`));
  const [items, more] = bounded(`moves-${host.id}`, host.id === lost.id ? leaving() : arriving(), NAMED_MOVES);
  return [items, more && item("toggle", more)];
}

export function renderWhatIf(state) {
  const { whatIf } = state;
  byId("what-if").hidden = !whatIf;
  byId("map").classList.toggle("simulating", Boolean(whatIf));
  render(byId("arrows"), whatIf?.plan && arrows(whatIf));
  if (!whatIf) return;
  const { host, plan, error } = whatIf;
  const notes = plan ? [...stranded(plan).map((it) => `${it.replica}: ${it.reason}`), ...plan.notes] : [];
  const [shown, more] = bounded("notes", notes, 3);
  render(byId("what-if"),
    html("div", "heading", html("h3", "", `If ${host.name} died now`), button("button", "whatIf", host.id, "Close")),
    html("p", error || plan?.fully_placed === false ? "error-text" : "", error ?? plan?.summary ?? "Planning…"),
    html("ul", "dim", shown.map((note) => html("li", "", message(state, note)))),
    more);
}

function arrows({ host, plan }) {
  const cards = new Map([...byId("hosts").children].map((card) => [card.dataset.key, card]));
  const anchor = (card) => [card.offsetLeft + card.offsetWidth / 2, card.offsetTop + card.offsetHeight];
  const counts = new Map();
  for (const { to } of moves(plan)) counts.set(to.id, (counts.get(to.id) ?? 0) + 1);
  if (!cards.has(host.id)) return null;
  const [x0, y0] = anchor(cards.get(host.id));
  return [...counts].filter(([id]) => cards.has(id)).map(([id, count]) => {
    const [x, y] = anchor(cards.get(id));
    const detour = y === y0 ? "" : `H2V${y + LANE}`;
    return svg("g", {},
      svg("path", { class: "route", d: `M${x0} ${y0}v${LANE}${detour}H${x}V${y + 8}` }),
      svg("path", { d: `M${x} ${y + 1}l5 9h-10z` }),
      svg("text", { x: x + 9, y: y + 14 }, plural(count, "replica")));
  });
}
