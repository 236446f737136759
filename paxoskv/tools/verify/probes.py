"""Finds fault commands that succeed but strike nothing, such as a firewall rule for the wrong port.

The workload cannot show this, because its clients fail over: a dead node may cost them no call and no time. A probe
writes through one node only. It is not part of any history.
"""

import asyncio
import contextlib
import statistics
import time
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from paxoskv.core.errors import PaxosKVError
from paxoskv.tools.verify.clients import connect_to_one
from paxoskv.tools.verify.nemesis import Incident

_PAUSE_S: Final = 0.2
_TIMEOUT_S: Final = 2.0
# A node is slower if its mean latency exceeds this multiple of its usual one, plus a margin for noise.
_SLOWER_FACTOR: Final = 2
_NOISE_S: Final = 0.02


class Probe(NamedTuple):
    """One write through one node. Times are from the monotonic clock."""

    start: float
    finish: float
    succeeded: bool

    def overlaps(self, incidents: Sequence[Incident]) -> bool:
        """Whether it ran during any of the incidents."""
        return any(each.start <= self.finish and self.start <= (each.finish or self.start) for each in incidents)


async def probe_node(endpoint: str, key: bytes, until: float, log: list[Probe]) -> None:
    """Add probes to `log` until the given monotonic time."""
    kv = connect_to_one(endpoint)
    try:
        while (start := time.monotonic()) < until:
            succeeded = False
            try:
                with contextlib.suppress(PaxosKVError):
                    await kv.put(key, b"", timeout=_TIMEOUT_S)
                    succeeded = True
            finally:
                log.append(Probe(start, time.monotonic(), succeeded))
            await asyncio.sleep(min(_PAUSE_S, until - time.monotonic()))
    finally:
        await kv.close()


def describe_ineffective(incidents: Sequence[Incident], logs: Collection[Sequence[Probe]], ended: float) -> list[str]:
    """Return a warning for each fault command and target that no node's probes noticed. The load stopped at `ended`."""
    calm = [[each for each in log if each.succeeded and not each.overlaps(incidents)] for log in logs]
    by_target: dict[str, list[Incident]] = {}
    kinds = set()
    for incident in incidents:
        is_cut_short = incident.finish is None or incident.finish > ended
        if incident.started and not (is_cut_short and incident.kind in kinds):
            by_target.setdefault(incident.text, []).append(incident)
            kinds.add(incident.kind)
    return [
        f'the fault "{text}" had no visible effect: every node kept taking writes at about its usual speed; '
        "check its START command"
        for text, occurrences in by_target.items()
        if all(
            map(
                _is_unaffected,
                ([each for each in log if each.overlaps(occurrences)] for log in logs),
                calm,
                strict=False,
            )
        )
    ]


def _is_unaffected(during: Sequence[Probe], calm: Sequence[Probe]) -> bool:
    """Also False if there is nothing to compare."""
    if not during or not calm or not all(each.succeeded for each in during):
        return False
    usual_s = statistics.median_low(each.finish - each.start for each in calm)
    return statistics.fmean(each.finish - each.start for each in during) <= _SLOWER_FACTOR * usual_s + _NOISE_S
