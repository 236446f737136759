// Polls the serving node for its view of the cluster.

import { setText } from "./dom.js";
import { showDisconnected, showFindings, showHealth } from "./health.js";
import { showLoad } from "./load.js";
import { showNodeDetails, showNodes } from "./nodes.js";
import { showMove, showSlots } from "./slots.js";

const POLL_MS = 1000;
const TIMEOUT_MS = 3000;
const PARTS = [showHeader, showHealth, showLoad, showFindings, showNodes, showSlots, showNodeDetails, showMove];

function showHeader({ cluster, mode, node }) {
  setText("cluster", cluster);
  setText("identity", `${mode === "raft" ? "Raft" : "Paxos"} mode, as seen by node ${node}`);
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
  if (overview) for (const show of PARTS) show(overview);
  else showDisconnected(updatedAt);
}

poll(null);
