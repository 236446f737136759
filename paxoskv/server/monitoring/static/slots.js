// The slot map and the current move. The map's first row shows whether keys can be used, and the others where their
// copies are: a failed node costs its slots one copy, but they are unavailable only without a quorum.

import { byId, element, setText, update } from "./dom.js";
import { count, percent, plural, sum } from "./format.js";

const countSlots = (ranges) => sum(ranges.map((range) => range.end - range.start));

/** Return a function that gives the state of a range's keys. */
function keyStates({ members, health }) {
  const failed = new Set(members.filter((member) => member.problem).map((member) => member.id));
  const lacksLeader = health.findings.some((finding) => finding.kind === "no-leader");
  return (range) => {
    if (!range.available || lacksLeader) return "unavailable";
    // A replica that a move has yet to fill is no lost copy.
    return range.old.some((id) => failed.has(id)) ? "fewer copies" : "all copies";
  };
}

/** Return a function that gives the state of a member's copy of a range, or null if it has none. */
function copyStates({ id, problem }) {
  return (range) => {
    const [had, gets] = [range.old.includes(id), range.new.includes(id)];
    if (!had && !gets) return null;
    if (problem) return problem === "joining" ? "arriving" : "offline";
    if (had && gets) return "stored";
    return gets ? "arriving" : "leaving";
  };
}

/** Say how many slots are unavailable and how many have fewer copies. Returns "" if there are none of either. */
export function describeSlotFaults(overview) {
  const { ranges, slots, node } = overview;
  const stateOf = keyStates(overview);
  const inState = (state) => countSlots(ranges.filter((range) => stateOf(range) === state));
  const [lost, reduced] = [inState("unavailable"), inState("fewer copies")];
  const subject = (number, one, many) =>
    `${number === slots ? `All ${count(slots)} slots` : plural(number, "slot")} ${number === 1 ? one : many}`;
  const sentences = [];
  if (lost) sentences.push(`${subject(lost, "is", "are")} unavailable, as seen by node ${node}.`);
  if (reduced) sentences.push(`${subject(reduced, "has", "have")} fewer copies, but ${reduced === 1 ? "is" : "are"} available.`);
  return sentences.join(" ");
}

function swatch(state, properties = {}) {
  return element("i", { className: state.replace(" ", "-"), ...properties });
}

function track({ ranges, slots }, stateOf) {
  const [bars, totals] = [[], new Map()];
  for (const range of ranges) {
    const state = stateOf(range);
    if (!state) continue;
    totals.set(state, (totals.get(state) ?? 0) + countSlots([range]));
    const bar = swatch(state, { title: `Slots ${range.start} to ${range.end - 1}: ${state}. Replicas: ${range.new.join(", ")}` });
    bar.style.left = `${(100 * range.start) / slots}%`;
    bar.style.right = `${100 - (100 * range.end) / slots}%`;
    bars.push(bar);
  }
  const ariaLabel = [...totals].map(([state, total]) => `${state}: ${plural(total, "slot")}`).join("; ") || "no slots";
  return element("div", { className: "track", role: "img", ariaLabel }, ...bars);
}

function labelledRow(label, bar, note) {
  return [element("span", {}, label), bar, element("span", { className: "muted" }, note)];
}

/** List those of `states` that occur in the map. */
function legend(title, states, ranges, rows) {
  const present = states.filter((state) => rows.some((stateOf) => ranges.some((range) => stateOf(range) === state)));
  return element("p", { className: "legend muted" }, title, ...present.map((state) => element("span", {}, swatch(state), ` ${state}`)));
}

export function showSlots(overview) {
  const { members, ranges, slots, epoch, shared_zones: zones } = overview;
  const shared = zones.length ? ` Some slots have several replicas in one zone: ${zones.join(", ")}.` : "";
  setText("placement", `${count(slots)} slots, replication factor ${ranges[0].new.length}, map epoch ${epoch}.${shared}`);
  setText("availability", describeSlotFaults(overview) || "Every slot has all its copies.");
  const [keys, copies] = [keyStates(overview), members.map(copyStates)];
  update(byId("slots"), [
    ...labelledRow("Keys", track(overview, keys), ""),
    ...members.flatMap((each, index) => labelledRow(`Node ${each.id}`, track(overview, copies[index]), percent(each.share))),
  ]);
  update(byId("legend"), [
    legend("Keys:", ["all copies", "fewer copies", "unavailable"], ranges, [keys]),
    legend("A node's copy:", ["stored", "arriving", "leaving", "offline"], ranges, copies),
  ]);
}

export function showMove({ members, ranges, moving }) {
  const changing = ranges.filter((range) => range.old.join() !== range.new.join());
  setText("move", moving ? `Moving ${count(countSlots(changing))} slots.` : "No move is in progress.");
  const receivers = members.filter((member) => changing.some((range) => range.new.includes(member.id)));
  const rows = receivers.flatMap((member) => {
    const bar = element("progress", { value: member.progress, ariaLabel: `Progress of node ${member.id}` });
    return labelledRow(`Node ${member.id}`, bar, `${percent(member.progress)}, ${count(member.copied_keys)} keys`);
  });
  update(byId("progress"), rows);
}
