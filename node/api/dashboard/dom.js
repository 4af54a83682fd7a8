// Builds and patches the DOM. Strings only ever become text nodes or attribute values, so they cannot inject markup.

export const byId = (id) => document.getElementById(id);

const present = (children) => children.flat(Infinity).filter((child) => child || child === 0);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== undefined && value !== null) element.setAttribute(name, value);
  }
  for (const child of present(children)) element.append(child);
  return element;
}

// Creates an element. `attributes` is an object or a class name. Empty children are skipped.
export function html(tag, attributes, ...children) {
  const named = typeof attributes === "string" ? { class: attributes || null } : attributes;
  return fill(document.createElement(tag), named, children);
}

export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

// Gives `parent` these children, changing only the nodes that differ, so that focus, selection and scroll positions
// survive a refresh. Children are matched by `data-key`, or else by position.
export function render(parent, ...children) {
  const keyOf = (node) => node.dataset?.key;
  const old = [...parent.childNodes];
  const keyed = new Map(old.filter(keyOf).map((node) => [keyOf(node), node]));
  const unkeyed = old.filter((node) => !keyOf(node)).reverse();
  const nodes = present(children).map((child) => {
    const next = child instanceof Node ? child : document.createTextNode(child);
    const match = keyOf(next) ? keyed.get(keyOf(next)) : unkeyed.pop();
    keyed.delete(keyOf(next));
    return match?.nodeName === next.nodeName ? patch(match, next) : next;
  });
  const kept = new Set(nodes);
  for (const node of old) if (!kept.has(node)) node.remove();
  let cursor = parent.firstChild;
  for (const node of nodes) {
    if (node === cursor) cursor = cursor.nextSibling;
    else parent.insertBefore(node, cursor);
  }
}

function patch(node, next) {
  if (node.isEqualNode(next)) return node;
  if (node.nodeType === Node.TEXT_NODE) {
    node.data = next.data;
    return node;
  }
  for (const name of node.getAttributeNames()) if (!next.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of next.attributes) if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  render(node, [...next.childNodes]);
  return node;
}

// A button whose click runs the function `action` of app.js with `id`.
export const button = (className, action, id, ...children) =>
  html("button", { type: "button", class: className, "data-action": action, "data-id": id }, children);

// `level` is ok, info, warning, error or idle.
export const badge = (level, text) => html("span", `badge ${level}`, text);

export const empty = (text) => html("p", "empty", text);

// Each column is a heading and a class name. On a phone, rows become blocks and their cells are labelled.
export function table(columns, ...bodies) {
  const headings = columns.map(([text, className]) => html("th", { scope: "col", class: className }, text));
  return html("table", "", html("thead", "", html("tr", "", headings)), bodies);
}

export function row(columns, key, cells) {
  const cell = (content, at) => {
    const [label, className] = columns[at];
    const isUnknown = !content || content === "-";
    return html("td", { class: className, "data-label": label, "data-unknown": isUnknown || null }, content || "-");
  };
  return html("tr", { "data-key": key }, cells.map(cell));
}

const expanded = new Set();

export function toggleList(name) {
  if (!expanded.delete(name)) expanded.add(name);
}

// Returns the first `limit` items, and a button that shows the others.
export function bounded(name, items, limit) {
  if (items.length <= limit) return [items, null];
  const all = expanded.has(name);
  const toggle = button("more", "toggleList", name, all ? "Show fewer" : `Show ${items.length - limit} more`);
  toggle.setAttribute("aria-expanded", all);
  return [all ? items : items.slice(0, limit), toggle];
}
