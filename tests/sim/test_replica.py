"""The driver of one engine, in virtual time."""

import random
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.engine import Effects
from paxoskv.paxos.messages import Message
from paxoskv.sim.engine.configuration import draw
from paxoskv.sim.engine.modes import mode_of
from paxoskv.sim.engine.network import Network
from paxoskv.sim.engine.replica import Replica
from paxoskv.sim.engine.timeline import Timeline

_TICKS = 10_000


class _Sleeper:
    """An engine that sets a series of random deadlines, and ignores ticks that come early."""

    wants_checkpoint = False

    def __init__(self) -> None:
        self._rng = random.Random("deadlines")
        self._wanted = 0.0
        self.ticks = 0

    key_filter = Mock(wants_list=False)
    scan_budget = Mock()

    def recover(self, journal: Any) -> list[bytes]:
        return []

    def keys_to_load(self, received, operations):
        return []

    def status(self):
        return {"engine": {}, "evictions": 0, "loads": 0}

    def wall(self, milliseconds: int) -> None:
        pass

    def tick(self, now: float) -> None:
        if now >= self._wanted:
            self.ticks += 1
            self._wanted = now + self._rng.uniform(0, 2)

    def deadline(self) -> float:
        return self._wanted

    def take_effects(self) -> Effects[Message]:
        return Effects()


def test_rounding_errors_do_not_stall_virtual_time() -> None:
    """A tick that is slightly early must not be rescheduled for the same instant forever."""
    configuration = replace(draw(0, "raft", 3), turn_s=0.0, drift=1e-4)
    engine: Any = _Sleeper()
    mode = replace(mode_of("paxos"), build=lambda *_: engine, watch=Mock())
    timeline = Timeline()
    rng = random.Random("clock")
    network = Network(timeline, rng, configuration.wire, lambda *_: None)
    replica = Replica(1, configuration, mode, timeline, network, rng, None)
    replica.set_membership(ClusterMap.of((1,)), {})
    replica.start()
    # A tick takes two steps, the timer and the iteration, or four if the timer fires early.
    timeline.run(float("inf"), lambda: engine.ticks >= _TICKS or timeline.steps > 4 * _TICKS)
    assert engine.ticks == _TICKS
