"""Stamped gets on the scripted clusters of both engines."""

from harness import guards
from harness.moves import KEY
from paxoskv.core import features
from paxoskv.core.operations import DELETE, ERROR_STATUS_MIN, OK, PUT, Operation
from paxoskv.core.stamps import StampedGet


class _Stamps:
    """What both clusters offer. `options` are those of `execute`."""

    def stamp(self, node, key=KEY, pins=False, **options):
        """Read a key that is absent or has a guard, and return its stamp."""
        get = StampedGet(key, pins=pins)
        assert self.execute(node, get, **options).status < ERROR_STATUS_MIN
        assert get.stamp is not None
        return get.stamp

    def set_and_delete(self, node, key=KEY, **options):
        for write in (Operation(PUT, key, b"v"), Operation(DELETE, key)):
            assert self.execute(node, write, **options).status == OK


class PaxosCluster(_Stamps, guards.PaxosCluster):
    def _new_engine(self, node, rng):
        engine = super()._new_engine(node, rng)
        engine.use_features([features.CHECKED_READS])
        return engine


class RaftCluster(_Stamps, guards.RaftCluster):
    def __init__(self):
        super().__init__(sweeps=True)
