// Polls the serving node for its view of the cluster. Names from the cluster are only ever inserted as text.

import { Chart } from "./chart.js";

const POLL_MS = 1000;
const TIMEOUT_MS = 3000;

const byId = (id) => document.getElementById(id);
const count = (value) => (value === null ? "–" : Math.round(value).toLocaleString("en"));
const milliseconds = (value) => (value === null ? "–" : value.toLocaleString("en", { maximumSignificantDigits: 2 }));
const percent = (fraction) => `${Math.floor(100 * fraction)}%`;
const sum = (...values) => values.reduce((total, value) => total + value, 0);

const throughputChart = new Chart(byId("throughput-chart"));
const latencyChart = new Chart(byId("latency-chart"));

function element(name, properties, ...children) {
  const created = Object.assign(document.createElement(name), properties);
  created.append(...children);
  return created;
}

/** Replace only what has changed, so that selections and tooltips survive and screen readers do not repeat. */
function update(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(child);
    else if (old.cloneNode().isEqualNode(child.cloneNode())) update(old, [...child.childNodes]);
    else old.replaceWith(child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function setText(id, text) {
  update(byId(id), [new Text(text)]);
}

function showHealth(text, tone) {
  setText("health", text);
  byId("health").className = tone;
  document.title = `${text.split(":")[0]} · paxoskv`;
}

function showHeader({ cluster, mode, node, health }) {
  setText("cluster", cluster);
  setText("identity", `${mode === "raft" ? "Raft" : "Paxos"} mode, as seen by node ${node}`);
  const tone = health.members.some((member) => member.problem || member.clock_problem) ? "warning" : "good";
  showHealth(health.summary, health.quorum ? tone : "bad");
}

function showLoad({ members }) {
  const combine = (field, how) => {
    const values = members.map((member) => member[field]).filter((value) => value !== null);
    return values.length ? how(...values) : null;
  };
  const [rate, p50, p99] = [combine("requests_per_s", sum), combine("p50_ms", Math.max), combine("p99_ms", Math.max)];
  setText("throughput", count(rate));
  setText("p50", milliseconds(p50));
  setText("p99", milliseconds(p99));
  throughputChart.add(rate);
  latencyChart.add(p50, p99);
}

function stateBadge({ problem, state, disk }) {
  if (problem) return element("span", { className: problem === "joining" ? "warning" : "bad" }, problem);
  if (disk !== "ok") return element("span", { className: "warning" }, `disk ${disk}`);
  return state === "active" ? element("span", { className: "good" }, "up") : element("span", { className: "warning" }, state);
}

function showNodes({ members, leader, slots }) {
  const rows = members.map((member) => [
    member.id === leader && member.up ? `${member.id} (leader)` : member.id,
    stateBadge(member),
    member.zone || "–",
    member.client,
    count(member.share * slots),
    count(member.keys),
    count(member.requests_per_s),
    milliseconds(member.p50_ms),
    milliseconds(member.p99_ms),
  ]);
  update(byId("nodes"), rows.map((cells) => element("tr", {}, ...cells.map((cell) => element("td", {}, cell)))));
}

function rangeState(range, member) {
  const [had, gets] = [range.old.includes(member.id), range.new.includes(member.id)];
  if (!had && !gets) return null;
  if (member.problem) return "unavailable";
  if (had && gets) return "stored";
  return gets ? "arriving" : "leaving";
}

function slotTrack(member, ranges, slots) {
  const track = element("div", { className: "track" });
  for (const range of ranges) {
    const state = rangeState(range, member);
    if (!state) continue;
    const title = `Slots ${range.start} to ${range.end - 1}: ${state}. Replicas: ${range.new.join(", ")}`;
    const bar = track.appendChild(element("i", { className: state, title }));
    bar.style.left = `${(100 * range.start) / slots}%`;
    bar.style.right = `${100 - (100 * range.end) / slots}%`;
  }
  return track;
}

function labelledRow(member, bar, note) {
  return [element("span", {}, `Node ${member.id}`), bar, element("span", { className: "muted" }, note)];
}

function showSlots({ members, ranges, slots, epoch, shared_zones: zones }) {
  const shared = zones.length ? ` Some slots have several replicas in one zone: ${zones.join(", ")}.` : "";
  setText("placement", `${count(slots)} slots, replication factor ${ranges[0].new.length}, map epoch ${epoch}.${shared}`);
  update(byId("slots"), members.flatMap((each) => labelledRow(each, slotTrack(each, ranges, slots), percent(each.share))));
}

function showMove({ members, ranges, moving }) {
  const changing = ranges.filter((range) => range.old.join() !== range.new.join());
  const total = sum(...changing.map((range) => range.end - range.start));
  setText("move", moving ? `Moving ${count(total)} slots.` : "No move is in progress.");
  const receivers = members.filter((member) => changing.some((range) => range.new.includes(member.id)));
  const rows = receivers.flatMap((member) => {
    const bar = element("progress", { value: member.progress, ariaLabel: `Progress of node ${member.id}` });
    return labelledRow(member, bar, `${percent(member.progress)}, ${count(member.copied_keys)} keys`);
  });
  update(byId("progress"), rows);
}

async function fetchOverview() {
  try {
    const response = await fetch("overview.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    return response.ok ? await response.json() : null;
  } catch {
    return null;
  }
}

async function poll(updatedAt) {
  const overview = await fetchOverview();
  setTimeout(poll, POLL_MS, overview ? new Date() : updatedAt);
  document.querySelector("main").classList.toggle("stale", !overview);
  if (overview) {
    for (const show of [showHeader, showLoad, showNodes, showSlots, showMove]) show(overview);
  } else {
    const age = updatedAt ? ` The figures are from ${updatedAt.toLocaleTimeString()}.` : "";
    showHealth(`disconnected: this node does not answer; retrying.${age} Other nodes may still be serving.`, "bad");
  }
}

poll(null);
