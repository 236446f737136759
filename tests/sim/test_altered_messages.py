"""A peer's message never ends its receiver, whatever the peer's disk has made it believe.

Some messages have single fields changed to nearby or earlier values. Answers may then be wrong, so nothing is
checked except that no node raises an exception, also when it restarts on what it has journaled.
"""

import random
import traceback
from collections import defaultdict
from dataclasses import replace

import msgpack
import pytest

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import ProtocolError
from paxoskv.sim.engine import run, simulation
from paxoskv.sim.engine.modes import mode_of
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.replica import Replica

ALTERED_SHARE = 0.15
CHECKS_OF_ANSWERS = ("sim/engine/carrier.py", "sim/engine/clients.py")


class Unwatched:
    def __getattr__(self, name):
        return lambda *arguments: None


class Alterer:
    """Changes one field of an encoded message, at any depth."""

    def __init__(self, codec, rng):
        self.count = 0
        self._codec = codec
        self._rng = rng
        self._earlier = defaultdict(list)

    def perhaps_alter(self, message):
        tag, *fields = msgpack.unpackb(self._codec.encode(message))
        altered = self._alter(fields, (tag,))  # This also collects earlier values from the messages that stay intact.
        if altered == fields or self._rng.random() >= ALTERED_SHARE:
            return message
        try:
            message = self._codec.decode(msgpack.packb([tag, *altered]))
        except ProtocolError:
            return message
        self.count += 1
        return message

    def _alter(self, value, path):
        rng = self._rng
        self._earlier[path].append(value)
        if type(value) is list and value and rng.random() < 0.9:
            at = rng.randrange(len(value))
            return [*value[:at], self._alter(value[at], (*path, at)), *value[at + 1 :]]
        if type(value) is bytes and _is_map(value):
            return rng.choice(self._earlier[path])  # The simulator starts and stops nodes by the maps that it sees.
        if type(value) is bytes and (nested := _nested(value)):
            return msgpack.packb(self._alter(nested, (*path, "nested")))
        if type(value) is bool:
            return not value
        if type(value) is int and rng.random() < 0.6:
            return rng.choice((0, value - 2, value - 1, value + 1, value + 2))
        return rng.choice(self._earlier[path])


def _is_map(value):
    try:
        ClusterMap.decode(value)
    except ValueError:
        return False
    return True


def _nested(value):
    """Return the fields of an encoded entry, batch or guard operation, or None for other bytes."""
    try:
        fields = msgpack.unpackb(value)
    except ValueError:
        return None
    return fields if type(fields) is list else None


def run_altered(mode_name, seed, monkeypatch):
    """Run a workload and restart every node. Returns the number of altered messages."""
    simulations = run.Simulations(mode_name, 3, 60, moves=seed % 4 == 3, transactions=seed % 3 == 2)
    mode = replace(mode_of(mode_name), watch=Unwatched(), specification=None, is_older=lambda *arguments: False)
    alterer, send = Alterer(mode.codec, random.Random(seed)), Replica._send

    def send_altered(replica, target, messages):
        send(replica, target, list(map(alterer.perhaps_alter, messages)))

    with monkeypatch.context() as patch:
        patch.setattr(simulation, "mode_of", lambda name: mode)
        patch.setattr(Replica, "_send", send_altered)
        patch.setattr(Configuration, "may_diverge", True)
        patch.setattr("paxoskv.sim.engine.replica._CONFLICT_CHECK_STEPS", float("inf"))
        cluster = simulation.Simulation(replace(simulations.configuration(seed), distant_s=0.0, watchers=0))
        for replica in cluster._members.present.values():
            replica.start()
        cluster._clients.start()
        try:
            cluster.timeline.run(60.0, lambda: cluster._clients.have_finished() or cluster.timeline.steps > 4000)
        except AssertionError as error:
            if not traceback.extract_tb(error.__traceback__)[-1].filename.endswith(CHECKS_OF_ANSWERS):
                raise
        for replica in list(cluster._members.present.values()):
            replica.crash()
            replica.start()
    return alterer.count


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_no_altered_message_ends_its_receiver(mode, monkeypatch):
    altered = 0
    for seed in range(24):
        altered += run_altered(mode, seed, monkeypatch)
    assert altered > 200
