"""Builds the Prometheus metric families of a node or gateway. Each name gets the prefix `paxoskv_`."""

from itertools import accumulate
from typing import Any, Final

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from paxoskv.runtime.histogram import BOUNDS_S, Histogram

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
_BUCKET_LABELS: Final = (*map(floatToGoString, BOUNDS_S), "+Inf")


def render(collector: Collector) -> bytes:
    """Return the collector's and the process's metrics in the text format."""
    registry = CollectorRegistry()
    registry.register(collector)
    ProcessCollector(registry=registry)
    return generate_latest(registry)


def scalar(name: str, text: str, value: float) -> Metric:
    """Return a metric without labels."""
    return labelled(name, text, (), {(): value})


def labelled(name: str, text: str, labels: tuple[str, ...], values: dict[Any, Any]) -> Metric:
    """Return a counter if the name ends in _total, and otherwise a gauge."""
    kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    family = kind(f"paxoskv_{name}", text, labels=labels)
    for label_values, value in values.items():
        family.add_metric(label_values, value)
    return family


def buckets(histogram: Histogram) -> list[tuple[str, float]]:
    """Return a histogram's cumulative counts."""
    return list(zip(_BUCKET_LABELS, accumulate(histogram.counts), strict=True))
