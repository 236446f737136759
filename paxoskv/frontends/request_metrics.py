"""The Prometheus metrics of the client operations that a node or gateway has answered."""

from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import HistogramMetricFamily, Metric

from paxoskv.core.errors import BY_STATUS
from paxoskv.frontends.request_stats import RequestStats
from paxoskv.runtime.families import buckets, labelled


def request_metrics(requests: RequestStats, prefix: str = "") -> Iterator[Metric]:
    """Yield the counts and the latency of client operations."""
    counts: Counter[tuple[str, str]] = Counter()
    for (operation, status), count in requests.counts.items():
        counts[operation, BY_STATUS[status].code if status in BY_STATUS else "ok"] += count
    yield labelled(f"{prefix}requests_total", "Answered client operations.", ("operation", "result"), counts)
    text = "Time from parsing an operation to its result."
    latency = HistogramMetricFamily(f"paxoskv_{prefix}request_duration_seconds", text, labels=["operation"])
    for operation, histogram in requests.latency.items():
        latency.add_metric([operation], buckets(histogram), histogram.sum_s)
    yield latency
