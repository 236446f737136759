// Formats figures and names. A figure that is not reported is null.

export const MISSING = "–";

const NAMED_MAX = 8;
const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
const list = new Intl.ListFormat("en-GB");

const orMissing = (format) => (value) => (value === null ? MISSING : format(value));
const significant = (value, digits) => value.toLocaleString("en", { maximumSignificantDigits: digits });

export const sum = (values) => values.reduce((total, value) => total + value, 0);
export const count = orMissing((value) => Math.round(value).toLocaleString("en"));
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
export const milliseconds = orMissing((value) => significant(value, 2));

/** A rate below one per second is not rounded to zero. */
export const rate = orMissing((value) => (value < 1 ? significant(value, 1) : count(value)));

/** Shows 0% and 100% only if they are exact. */
export function percent(fraction) {
  if (fraction > 0 && fraction < 0.01) return "<1%";
  return `${fraction < 1 ? Math.min(99, Math.round(100 * fraction)) : 100}%`;
}

export const bytes = orMissing((value) => {
  const power = Math.max(0, BYTE_UNITS.findLastIndex((_, index) => value >= 1024 ** index));
  return `${significant(value / 1024 ** power, 3)} ${BYTE_UNITS[power]}`;
});

export const offset = orMissing((seconds) => {
  const [value, unit] = Math.abs(seconds) < 1 ? [1000 * seconds, "ms"] : [seconds, "s"];
  return `${value.toLocaleString("en", { maximumFractionDigits: 1, signDisplay: "exceptZero" })} ${unit}`;
});

/** The UTC date of a Unix time. */
export const date = orMissing((seconds) => new Date(1000 * seconds).toJSON()?.split("T")[0] ?? MISSING);

/** "node 1", "nodes 1 and 2", "nodes 1, 2 and 3" and so on. */
export function nameNodes(members) {
  const names = members.map((member) => String(member.id));
  if (names.length > NAMED_MAX) names.splice(NAMED_MAX - 1, Infinity, `${names.length - NAMED_MAX + 1} others`);
  return `${members.length === 1 ? "node" : "nodes"} ${list.format(names)}`;
}
