"""Begins checkpoints, and crashes nodes, at the moments at which that is hardest for a later replay.

A checkpoint is ahead of the journal whenever it writes a record whose row is not committed yet. That matters most for
the rows that copy or delete records, which are few, so checkpoints at random times seldom meet one.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from paxoskv.paxos.messages import GcRequest, Purged, SyncPage
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.replica import Replica
from paxoskv.sim.engine.timeline import Timeline

_CRASH_SHARE: Final = 0.3
# How long the row's commit is held, as a multiple of the commit latency. A checkpoint needs about one for each slice.
_HOLD_COMMITS: Final = (3, 10)


class CheckpointRaces:
    """Lets a checkpoint overtake some of the rows that copy, drop or purge records."""

    def __init__(self, timeline: Timeline, configuration: Configuration) -> None:
        self.marks: Counter[str] = Counter()
        self.is_enabled = configuration.checkpoint_races > 0
        self._timeline = timeline
        self._configuration = configuration
        self._rng = configuration.new_rng("checkpoint races")

    def on_row(self, replica: Replica, journal: Sequence[object]) -> None:
        """Perhaps race the row that a node is about to write."""
        if not self.is_enabled or not any(map(copies_or_deletes, journal)):
            return
        rng, configuration = self._rng, self._configuration
        if rng.random() >= configuration.checkpoint_races:
            return
        self.marks["checkpoint races"] += 1
        hold_s = configuration.commit_s_max * rng.uniform(*_HOLD_COMMITS)
        replica.disk.hold_next_commit(hold_s)
        self._timeline.after(0.0, replica.checkpoint)
        if rng.random() < _CRASH_SHARE:
            # An early crash loses the row. A late one finds it in the journal, below the votes that have followed it.
            delay_s = rng.choice((hold_s, hold_s + 10 * configuration.round_s)) * rng.random()
            self._timeline.after(delay_s, self._crash, replica)

    def _crash(self, replica: Replica) -> None:
        if self.is_enabled:
            replica.keep_down()
            self._timeline.after(self._configuration.round_s * self._rng.random(), replica.let_up)


def copies_or_deletes(entry: object) -> bool:
    """Whether a journal entry changes records by other means than a promise or a vote."""
    return isinstance(entry, GcRequest | Purged | SyncPage) and bool(entry.keys)
