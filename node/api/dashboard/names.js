// @ts-check
// The names that users gave their objects, and links to those objects in the node's messages.

/** @import { Service, State } from "./types.d.ts" */
import { button, html } from "./dom.js";

/** The stack or the Kubernetes namespace. @param {Service} service */
export const groupName = ({ name, object, stack }) => (object ? name.split("_")[0] : stack ?? "");

/** @param {Service} service */
export const fullName = (service) => (service.object ? `${groupName(service)}/${service.object}` : service.name);

/** The name within its group, or below its parent. @param {Service} service */
export function shortName({ name, object, stack, parent }) {
  if (parent) return name.endsWith(".canary") ? "canary" : "migration";
  return object ?? (stack && name.startsWith(`${stack}_`) ? name.slice(stack.length + 1) : name);
}

/** @param {string} name */
export const volumeName = (name) => name.replace(/^([a-z\d-]+)_pvc\./, "$1/pvc/");

/** Renames the stored Kubernetes objects in an event, such as `shop_services/web`. @param {string} text */
export const withObjectNames = (text) =>
  text.replace(/^object ([a-z\d-]+)_/, "$1/").replace(/^[a-z\d-]+\/namespaces\//, "namespaces/").replace("/persistentvolumeclaims/", "/pvc/");

/** A StatefulSet counts its pods from 0. @param {Service} service @param {string} slot */
export function replicaName(service, slot) {
  return service.object?.startsWith("statefulset/") ? `${fullName(service)}-${Number(slot) - 1}` : `${fullName(service)}.${slot}`;
}

/** @typedef {{ action: string, id: string, label: string }} Link */

/**
 * Finds a service, replica, volume or host by its name in a message.
 * @param {State} state @param {string} name @param {string} [kind] Decides between objects of the same name.
 * @returns {Link | undefined}
 */
function findObject({ overview, details }, name, kind = "") {
  const [, owner, slot] = /^(.+)\.([^.]+)$/.exec(name) ?? [];
  const isReplica = /^\d+$/.test(slot) || overview.hosts.some((it) => it.name === slot);
  const service = overview.services.find((it) => it.name === name) ?? overview.services.find((it) => isReplica && it.name === owner);
  const host = overview.hosts.find((it) => it.name === name);
  const links = new Map([
    ["service", service && { action: "showService", id: service.id, label: service.name === name ? fullName(service) : replicaName(service, slot) }],
    ["volume", details?.volumes.find((it) => it.name === name) && { action: "showVolume", id: name, label: volumeName(name) }],
    ["host", host && { action: "showHost", id: host.id, label: name }],
  ]);
  return links.has(kind) ? links.get(kind) : [...links.values()].find(Boolean);
}

/**
 * Renders a message with its commands as code, and its objects under their own names. A name that is a plain word, such as
 * "backup", counts only as the message's subject or after a word that introduces an object.
 * @param {State} state @param {string} text @param {{ subject?: string, hasLinks?: boolean }} [options]
 */
export function message(state, text, { subject, hasLinks = true } = {}) {
  return text.split(/(`[^`]+`|\w(?:[\w.-]*\w)?)/).map((part, at, parts) => {
    if (at % 2 === 0) return part;
    if (part.startsWith("`")) return html("code", "", part.slice(1, -1));
    const kind = parts[at - 2] === "on" ? "host" : parts[at - 2];
    const isName = part === subject || /[\d_.-]/.test(part) || ["service", "volume", "host"].includes(kind);
    const found = isName && findObject(state, part, kind);
    if (!found) return part;
    return hasLinks ? button("mention", found.action, found.id, found.label) : found.label;
  });
}
