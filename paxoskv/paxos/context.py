"""What the parts of one leaderless engine share."""

import random
from dataclasses import dataclass
from typing import Final

from paxoskv.cluster.placement import Placement, ReplicaSet
from paxoskv.core.context import EngineContext
from paxoskv.core.limits import Capacity
from paxoskv.paxos.messages import Message, Reads

_NEVER: Final = float("-inf")
# The driver comes by at least every tick while anything is in flight.
_PAUSE_S: Final = 0.1
NUMBERS: Final = 2**40
"""Of operations, for each of 2^24 incarnations, so that those of one node never repeat (B13): four months' at 100,000 a
second."""


@dataclass(frozen=True, slots=True)
class Timing:
    """Seconds. Only liveness depends on them; every wait also grows with the rounds measured (`patience`)."""

    tick_s: float = 0.010
    """How often time-outs are looked at while anything is in flight."""
    resend_s: float = 0.100
    holder_s: float = 3.000
    """How long a relay is waited for, at a holder that is there. On slow disks each of its rounds may take a second."""
    load_patience_s: float = 0.030
    """How long a coordinator waits for a record from its own disk, which reads nothing, before it goes on without;"""
    load_s_max: float = 0.200
    """and about how long for one that reads others."""
    backoff_s_min: float = 0.001
    backoff_s_max: float = 0.500
    hint_s: float = 0.200
    """How long after a relay was answered the next operations on the key go the same way; longer where rounds are."""
    question_s: float = 0.005
    """A peer that is waited for, and was not heard of for so long, is asked whether it is there;"""
    silence_s: float = 0.015
    """and if it takes so long to answer, it is not relayed to, nor waited for."""
    copy_byte_s: float = 2e-8
    """For each byte of a relay, and of its key's register, a holder may say nothing for so much longer: it copies."""
    own_first_s: float = 0.015
    """How long the own disk may take until a key's first Accept goes to the others."""
    own_first_lag_s: float = 0.004
    """Where it has kept anything for longer, or does so in the mean, it is not waited for."""
    own_first_pause_s: float = 1.000
    """So long after a disk was found slow in the mean it is not tried again."""
    repair_delay_s: float = 0.500
    forget_s: float = 1.000
    """From when all replicas agree to forget a tombstone until they do. What was on its way to a former holder, or was
    begun below the floor that is to come, has ended by then, and needs no answer that says "unknown"."""
    checkpoint_s: float = 10.000
    """After a checkpoint, the next one is not made for deleted keys' sake alone before so long."""
    patience_s_max: float = 1.000
    """Where the doubling of waits ends, unless rounds take longer."""


@dataclass(slots=True)
class _Probe:
    """A read of no key, sent to learn what of a link's frames is through."""

    number: int
    first_sent_at: float
    sent_at: float = _NEVER
    answered_at: float = float("inf")


class Context(EngineContext[Message]):
    """One engine's surroundings, and what it knows of rounds."""

    def __init__(
        self,
        node: int,
        incarnation: int,
        placement: Placement,
        rng: random.Random,
        timing: Timing,
        value_bytes_max: int,
        capacity: Capacity,
    ) -> None:
        super().__init__(node, rng, capacity, placement.replicas(b"").quorum)
        self.placement = placement
        self.timing = timing
        self.value_bytes_max = value_bytes_max
        self.now = 0.0
        self.heard: dict[int, float] = {}
        """When each peer last said anything but `Listening`."""
        self._asked: dict[int, float] = {}
        """When each was last asked whether it is there."""
        self.busy_at: dict[int, float] = {}
        """When a long frame was last on its way to each, or from it."""
        self._cleared: dict[int, float] = {}
        """What was sent to each before then has been answered, or is lost."""
        self._probes: dict[int, _Probe] = {}
        self.round_s = 0.0
        """Moving average of the time from sending a batch until a quorum has answered it."""
        self.floor_ballot = 0
        """The highest ballot of a floor that was heard of: where there is no record, nothing is taken up to there."""
        self.wake_at = float("inf")
        """The first of the waits that end before time-outs are looked at again."""
        self.turn_bytes = 0
        """Of registers that this turn has proposed."""
        self.founding = True
        """No key ever had another home than it has now."""
        self.joining = False
        """The own acceptor does not have all yet that a vote stands on (7): it accepts, and answers no question."""
        self._resumed_at = 0.0
        self._majority_at = _NEVER
        """When a majority came within reach again."""
        self._batch_number = 0
        self._operation_number = self._number_before = incarnation * NUMBERS

    def advance(self, now: float) -> None:
        """Set the time. A step that large means that this process did not run, so what it waited for proves nothing."""
        if now - self.now > _PAUSE_S:
            self._resumed_at = now
        self.now = now

    def wake_by(self, moment: float) -> None:
        """Have a tick then. Whoever still waits at a tick says so again."""
        if moment < self.wake_at:
            self.wake_at = moment

    def note_floor(self, ballot: int) -> None:
        """Some acceptor has, or will have, a floor of this ballot."""
        if ballot > self.floor_ballot:
            self.floor_ballot = ballot

    def next_batch(self) -> int:
        """A number for a request, unique in this incarnation."""
        self._batch_number += 1
        return self._batch_number

    def next_operation(self) -> int:
        """A number for an operation that is about to be exposed. Increases, over incarnations too."""
        self._operation_number += 1
        return self._operation_number

    @property
    def incarnations_used(self) -> float:
        """See `core.engine.Engine`."""
        return (self._operation_number - self._number_before) / NUMBERS

    def is_silent(self, peer: int, is_patient: bool) -> bool:
        """The peer cannot be reached, or does not answer what takes no disk.

        That it says nothing by itself proves nothing: all that it does may wait for disks, for as long as those take.
        So it is asked here, when it has not been heard for a while, and taken to be there until it could have answered.
        Who `is_patient`, about a large value, takes a long frame on its way for an answer. Others are better off
        without a peer that stands behind one.
        """
        if peer not in self.up:
            return True
        heard = self.heard.get(peer, _NEVER)
        if is_patient:
            heard = max(heard, self.busy_at.get(peer, _NEVER))
        if self.now - heard <= self.patience(self.timing.question_s):
            return False
        if self._asked.get(peer, _NEVER) <= heard:
            self._asked[peer] = self.now
            self.send(peer, Reads(self.next_batch(), ()))
        due = self._asked[peer] + self.patience(self.timing.silence_s)
        if self.now < due:
            self.wake_by(due)
        return self.now >= due

    def is_busy(self, peer: int) -> bool:
        """A long frame was on its way there, or from there, just now."""
        return self.busy_at.get(peer, _NEVER) >= self._lately

    def is_under_way(self, peer: int, sent_at: float) -> bool:
        """What was sent then, or its answer, may be a long frame or stand behind one: a copy would only make both
        later. It may be lost all the same, so a read of no key is sent after it, whose answer tells."""
        self._end_probe(peer)
        if not self.is_busy(peer) or sent_at < self._cleared.get(peer, _NEVER) or peer not in self.up:
            return False
        self._probe(peer)
        return True

    def is_backlogged(self, peer: int, group: ReplicaSet) -> bool:
        """What is heard from the peer, or what it hears, is old, and a majority of the group does better: a question
        that takes no disk is long unanswered, while those have answered theirs in half the time.

        Who has not been asked of late is asked now.
        """
        probes: dict[int, _Probe] = {}
        for node in group.nodes:
            if node in self.up:
                self._end_probe(node)
                probes[node] = self._probe(node)
        late = probes.pop(peer, None)
        if late is None or late.answered_at <= self.now or late.first_sent_at >= self._lately:
            return False
        half_s = (self.now - late.first_sent_at) / 2
        return 1 + sum([probe.answered_at - probe.first_sent_at < half_s for probe in probes.values()]) >= group.quorum

    @property
    def _lately(self) -> float:
        """What was sent before then should have been answered."""
        return self.now - self.patience(self.timing.resend_s)

    def _probe(self, peer: int) -> _Probe:
        """The last one, which goes again where it may be lost; or a new one."""
        probe = self._probes.get(peer)
        if probe is None:
            probe = self._probes[peer] = _Probe(self.next_batch(), self.now)
        if probe.sent_at < self._lately and probe.answered_at > self.now:
            probe.sent_at = self.now
            self.send(peer, Reads(probe.number, ()))
        return probe

    def _end_probe(self, peer: int) -> None:
        probe = self._probes.get(peer)
        if probe is None:
            return
        # Its answer waits for no disk, so the others are given time to follow it.
        if probe.answered_at < self._lately:
            self._cleared[peer] = self._probes.pop(peer).first_sent_at
        elif probe.answered_at > self.now and self.was_paused_since(probe.first_sent_at):
            del self._probes[peer]

    def on_empty_read(self, peer: int, number: int) -> None:
        """The peer has answered a read of no key."""
        probe = self._probes.get(peer)
        if probe is not None and probe.number == number:
            probe.answered_at = min(probe.answered_at, self.now)

    def peer_up(self, peer: int) -> None:
        """It can be reached."""
        if peer not in self.up and len(self.up) + 1 < self.quorum:
            self._majority_at = self.now
        super().peer_up(peer)

    def measured(self, sent_at: float) -> None:
        """A quorum has answered what was sent then. How long there was none says nothing of how long rounds take."""
        if self.was_paused_since(sent_at) or sent_at < self._majority_at:
            return
        seconds = self.now - sent_at
        self.round_s += (seconds - self.round_s) * 0.05 if self.round_s else seconds

    def was_paused_since(self, moment: float) -> bool:
        """This process did not run for a while, so a time that began then measures nothing."""
        return moment < self._resumed_at

    def patience(self, seconds: float, attempt: int = 0) -> float:
        """How long to wait for an answer: at least `seconds`, several rounds, and doubling with each attempt.

        Not for ever: what was lost while a link was bad is asked for soon after it has become good.
        """
        least = 4 * self.round_s
        if least < seconds:
            least = seconds
        if not attempt:
            return least
        return min(least * 2.0 ** min(attempt, 6), max(least, self.timing.patience_s_max))
