// The banner and the findings.

import { byId, element, setText, update } from "./dom.js";
import { nameNodes, plural } from "./format.js";
import { describeSlotFaults } from "./slots.js";

// The rest are folded, so that they do not push the nodes out of view.
const UNFOLDED_MAX = 4;

const isCritical = (finding) => finding.severity === "critical";

/** Return the groups of items that have the same `field`, in order of first appearance. */
function groupBy(items, field) {
  const values = new Set(items.map((item) => item[field]));
  return [...values].map((value) => items.filter((item) => item[field] === value));
}

function showBanner(tone, headline, details, impact = "") {
  byId("banner").className = tone;
  setText("headline", headline);
  setText("details", details);
  setText("impact", impact);
  document.title = `${headline} · paxoskv`;
}

function describeProblem(members) {
  const [{ problem }] = members;
  if (problem.startsWith("disk")) return `${problem} on ${nameNodes(members)}`;
  return `${nameNodes(members)} ${members.length === 1 ? "is" : "are"} ${problem}`;
}

export function showHealth(overview) {
  const { state, summary, quorum, findings } = overview.health;
  // Nodes that are down come first, because a phone shows only the start of a long headline.
  const failed = overview.members.filter((member) => member.problem);
  failed.sort((one, other) => (other.problem === "down") - (one.problem === "down"));
  const problems = groupBy(failed, "problem").map(describeProblem).join("; ");
  const tone = !quorum || findings.some(isCritical) ? "bad" : state === "healthy" ? "good" : "warning";
  const details = summary.replace(`${state}: `, "");
  showBanner(tone, problems ? `${state}: ${problems}` : state, details, describeSlotFaults(overview));
}

export function showDisconnected(updatedAt) {
  const age = updatedAt ? ` The figures are from ${updatedAt.toLocaleTimeString()}.` : "";
  showBanner("bad", "disconnected: this node does not answer", `Retrying.${age} Other nodes may still be serving.`);
  byId("findings-link").hidden = true;
}

/** Findings of one kind share their severity and remedy. A remedy has commands between backticks. */
function findingGroup(findings) {
  const [{ severity, remedy }] = findings;
  const parts = remedy.split("`").map((part, index) => (index % 2 ? element("code", {}, part) : part));
  return element(
    "li",
    {},
    element("span", { className: `badge ${findings.some(isCritical) ? "bad" : "warning"}` }, severity),
    ...findings.map(({ message }) => element("p", { className: "message" }, message)),
    element("p", { className: "remedy muted" }, ...parts),
  );
}

function countFindings(findings, noun) {
  const critical = findings.filter(isCritical).length;
  return plural(findings.length, noun) + (critical ? ` (${critical} critical)` : "");
}

export function showFindings({ health: { findings } }) {
  const [unfolded, folded] = [findings.slice(0, UNFOLDED_MAX), findings.slice(UNFOLDED_MAX)];
  byId("findings").hidden = byId("findings-link").hidden = !findings.length;
  byId("more").hidden = !folded.length;
  setText("findings-link", countFindings(findings, "finding"));
  setText("more-count", countFindings(folded, "more finding"));
  update(byId("first-findings"), groupBy(unfolded, "kind").map(findingGroup));
  update(byId("more-findings"), groupBy(folded, "kind").map(findingGroup));
}
