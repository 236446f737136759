// Throughput, errors and latency. A node without a quorum rejects requests faster than it could serve them, so the
// throughput leaves failures out, and the latency, which includes them, is marked while there are any.

import { Chart } from "./chart.js";
import { byId, setText } from "./dom.js";
import { milliseconds, nameNodes, percent, rate, sum } from "./format.js";

const throughputChart = new Chart(byId("throughput-chart"));
const errorChart = new Chart(byId("error-chart"));
const latencyChart = new Chart(byId("latency-chart"));

const max = (values) => Math.max(...values);

export function showLoad({ members }) {
  const combine = (field, how) => {
    const values = members.map((member) => member[field]).filter((value) => value !== null);
    return values.length ? how(values) : null;
  };
  const describeGaps = (field) => {
    const silent = members.filter((member) => member[field] === null);
    return silent.length ? `No data from ${nameNodes(silent)}` : "";
  };
  const [requests, errors] = [combine("requests_per_s", sum), combine("errors_per_s", sum)];
  const [p50, p99] = [combine("p50_ms", max), combine("p99_ms", max)];
  const served = requests === null ? null : Math.max(0, requests - errors);
  const isFailing = errors > 0;

  setText("throughput", rate(served));
  setText("throughput-note", describeGaps("requests_per_s"));
  setText("errors", rate(errors));
  setText("error-note", isFailing ? `${percent(errors / requests)} of requests fail` : describeGaps("errors_per_s"));
  setText("p50", milliseconds(p50));
  setText("p99", milliseconds(p99));
  setText("latency-note", isFailing ? "Includes failures, which can be fast" : "On the slowest node");
  byId("load").classList.toggle("failing", isFailing);
  throughputChart.add([served]);
  errorChart.add([errors]);
  latencyChart.add([p50, p99], isFailing);
}
