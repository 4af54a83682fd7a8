// Formats figures and times. An unknown value is "-".

const known = (format) => (value) => (Number.isFinite(value) ? format(value) : "-");

export const bytes = known((count) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const unit = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(1, count)) / 10));
  const value = count / 1024 ** unit;
  return `${Number(value.toFixed(value >= 100 ? 0 : 1))} ${units[unit]}`;
});

export const percent = known((share) => `${Math.round(Math.min(1, share) * 100)}%`);
export const cores = known((count) => count.toFixed(2));
export const rate = known((perSecond) => perSecond.toFixed(1));
export const plural = (count, noun, nouns = `${noun}s`) => `${count} ${count === 1 ? noun : nouns}`;

const CLOCK = new Intl.DateTimeFormat(undefined, { timeStyle: "medium", hourCycle: "h23" });
const DAY = new Intl.DateTimeFormat(undefined, { month: "short", day: "numeric" });

export const clock = (text) => CLOCK.format(new Date(text));
export const day = (text) => DAY.format(new Date(text));

// Such as "in 5 min" or "3 h ago".
export function relative(text) {
  const seconds = (new Date(text) - Date.now()) / 1000;
  const [size, unit] = [[86_400, "days"], [3600, "h"], [60, "min"]].find(([size]) => Math.abs(seconds) >= 2 * size) ?? [1, "s"];
  const span = `${Math.round(Math.abs(seconds) / size)} ${unit}`;
  return seconds > 0 ? `in ${span}` : `${span} ago`;
}

// The local time, with the date unless that is today.
export function time(text) {
  const date = new Date(text ?? NaN);
  if (Number.isNaN(date.getTime())) return "-";
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? CLOCK.format(date) : `${DAY.format(date)}, ${CLOCK.format(date)}`;
}

export function resources(amount) {
  const cpu = amount?.cpu_milli && plural(amount.cpu_milli / 1000, "core");
  const memory = amount?.memory_bytes && bytes(amount.memory_bytes);
  return [cpu, memory].filter(Boolean).join(", ") || (amount ? "none" : "-");
}

export function port({ published, target, protocol, mode }) {
  return `${published || "*"}→${target}${protocol === "tcp" ? "" : `/${protocol}`}${mode === "host" ? " (host)" : ""}`;
}
