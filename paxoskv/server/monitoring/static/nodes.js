// The two tables of nodes.

import { byId, element, update } from "./dom.js";
import { MISSING, bytes, count, date, milliseconds, offset, percent, rate } from "./format.js";

const badge = (tone, text) => element("span", { className: `badge ${tone}` }, text);

function stateBadge({ problem, state, disk }, isLagging) {
  if (problem) return badge(problem === "joining" ? "warning" : "bad", problem);
  if (disk !== "ok") return badge("warning", `disk ${disk}`);
  if (isLagging && state === "active") return badge("warning", "catching up");
  return state === "active" ? badge("good", "up") : badge("warning", state);
}

function errorRate({ errors_per_s: errors }) {
  return errors > 0 ? element("strong", { className: "bad" }, rate(errors)) : rate(errors);
}

function freeDisk({ disk_available_bytes: free, disk_size_bytes: size }) {
  return free !== null && size ? `${bytes(free)} (${percent(free / size)})` : bytes(free);
}

/** Each column has a `label` and a function that returns a member's `cell`. An `optional` one is omitted if empty. */
function showTable(id, { members, leader }, allColumns) {
  const columns = allColumns.filter(({ optional, cell }) => !optional || members.some((each) => cell(each)[0] !== MISSING));
  // The roles are explicit because some browsers drop them when a narrow screen lays the rows out as grids.
  const row = (...cells) => element("tr", { role: "row" }, ...cells);
  const heading = ({ label, className = "" }) => element("th", { role: "columnheader", className }, label);
  const memberRow = (member) => {
    const name = `Node ${member.id}${member.id === leader && member.up ? " (leader)" : ""}`;
    const cells = columns.map(({ label, className = "", cell }) => {
      const created = element("td", { role: "cell", className }, ...cell(member));
      created.dataset.label = label;
      return created;
    });
    return row(element("th", { role: "rowheader" }, name), ...cells);
  };
  update(byId(id), [
    element("thead", { role: "rowgroup" }, row(...[{ label: "Node" }, ...columns].map(heading))),
    element("tbody", { role: "rowgroup" }, ...members.map(memberRow)),
  ]);
}

export function showNodes(overview) {
  const lagging = new Set(overview.health.members.filter((each) => each.lagging).map((each) => each.node));
  showTable("nodes", overview, [
    { label: "State", className: "state", cell: (member) => [stateBadge(member, lagging.has(member.id))] },
    { label: "Requests/s", className: "number", cell: (member) => [rate(member.requests_per_s)] },
    { label: "Errors/s", className: "number", cell: (member) => [errorRate(member)] },
    { label: "Median ms", className: "number", cell: (member) => [milliseconds(member.p50_ms)] },
    { label: "p99 ms", className: "number", cell: (member) => [milliseconds(member.p99_ms)] },
  ]);
}

export function showNodeDetails(overview) {
  const { health, slots } = overview;
  const offsets = new Map(health.members.map((each) => [each.node, each.clock_offset_s]));
  // The node's findings decide what is flagged, so the page has no thresholds of its own.
  const flagged = (kinds, text) => (member) => [
    text(member),
    ...health.findings
      .filter(({ node, kind }) => node === member.id && kinds.includes(kind))
      .flatMap(({ kind, severity }) => [" ", badge(severity === "critical" ? "bad" : "warning", kind.split("-")[1])]),
  ];
  const certificateKinds = ["certificate-expired", "certificate-expiring", "certificate-rejected"];
  showTable("node-details", overview, [
    { label: "Address", className: "name", cell: (member) => [member.client] },
    { label: "Zone", className: "name", optional: true, cell: (member) => [member.zone || MISSING] },
    { label: "Release", className: "name", cell: (member) => [member.release ?? MISSING] },
    { label: "Slots", className: "number", cell: (member) => [count(member.share * slots)] },
    { label: "Keys", className: "number", cell: (member) => [count(member.keys)] },
    {
      label: "Clock offset",
      className: "number",
      cell: flagged(["clock-wrong", "time-unknown"], (member) => offset(offsets.get(member.id) ?? null)),
    },
    { label: "Free disk", className: "number", cell: flagged(["disk-low", "disk-full"], freeDisk) },
    {
      label: "Certificate expiry",
      className: "number",
      optional: true,
      cell: flagged(certificateKinds, (member) => date(member.certificate_expires_at)),
    },
  ]);
}
