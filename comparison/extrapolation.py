"""`--predict`: extends the measured capacity to larger clusters."""

import statistics
from typing import Any, Final

from comparison.systems import ALL as SYSTEMS
from paxoskv.tools.compare.results import Results

_MEASURED_NODES: Final = 9
_MACHINES: Final = (9, 30, 99)
# The first of these that a run has. Both come from the busiest node's CPU time.
_FIGURES: Final = ("estimated_ops_per_s", "ops_per_busiest_cpu_s")
METHOD: Final = (
    "**Extrapolated, not measured.** Writes per second with a core per node, from the busiest node's CPU time at nine "
    "nodes. It assumes uniform keys, that sharded capacity grows in proportion to the nodes, and that a single log's "
    "stays constant."
)


def extrapolate(results: Results) -> dict[str, Any]:
    """Return writes per second by system and number of machines."""
    found = dict(results.predictions)
    for name, system in SYSTEMS.items():
        figures = (results.values("more-nodes", name, figure, nodes=_MEASURED_NODES) for figure in _FIGURES)
        if values := next(filter(None, figures), None):
            factors = {str(count): count / _MEASURED_NODES if system.shards else 1 for count in _MACHINES}
            found[name] = {"machines": {count: each * statistics.median(values) for count, each in factors.items()}}
    return found
