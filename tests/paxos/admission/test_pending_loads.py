"""Messages that need more records from storage than fit in the cache."""

import random
from collections.abc import Iterator, Sequence

import pytest

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.operations import Operation
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import Accepted, Fetch, Fetches, Message, Proposals, Reads, Registers, Versions
from paxoskv.paxos.records import RECORD_BYTES, Record
from paxoskv.paxos.recovery import FLOOR_KEY
from paxoskv.paxos.register import Register, encode

VALUE_BYTES = 1000
KEYS = [b"%02d" % number for number in range(12)]
VERSION = ballots.make_ballot(1, 2) << ballots.STEP_BITS | 1


def register(value: bytes) -> bytes:
    contents = Register()
    contents.value = value
    return encode(contents)


def record(key: bytes) -> bytes:
    made = Record(key)
    made.accepted, made.promised = VERSION, ballots.ballot_of(VERSION)
    made.register = register(b"v" * VALUE_BYTES)
    return made.to_blob()


class Node:
    """Node 1 of three, with a three-record cache and a disk that loads one record at a time."""

    def __init__(self) -> None:
        room = 3 * (RECORD_BYTES + VALUE_BYTES + 50)
        self.engine = PaxosEngine(1, 1, ClusterMap.of((1, 2, 3)), random.Random(0), cache_bytes=room)
        self.engine.recover([])
        self.engine.loaded({FLOOR_KEY: None}, 0.0)
        self.engine.peer_up(2, 1, 0.0)
        self.loads = 0
        self.now = 0.0

    def run(self) -> Iterator[Message]:
        """Complete all loads and return the messages sent to node 2."""
        wanted: list[bytes] = []
        for _ in range(1000):
            effects = self.engine.take_effects()
            yield from effects.sends.get(2, ())
            wanted += effects.loads
            if effects.journal:
                self.engine.committed(effects.sequence, self.now)
            elif not wanted:
                return
            if wanted:
                key = wanted.pop(0)
                self.loads += 1
                self.now += 0.001
                self.engine.loaded({key: record(key)}, self.now)
        pytest.fail("the loads never finish")

    def receive(self, *messages: Message) -> list[Message]:
        self.engine.receive(2, messages, self.now)
        return list(self.run())


def proposals(number: int, keys: Sequence[bytes]) -> Proposals:
    count = len(keys)
    return Proposals(number, (), (), (), tuple(keys), (VERSION + 1,) * count, (register(b"w"),) * count)


def versions(answers: Sequence[Message]) -> dict[int, tuple[int, ...]]:
    return {answer.number: answer.versions for answer in answers if isinstance(answer, Versions)}


def test_reads_that_exceed_the_cache_are_answered() -> None:
    """The reads must not keep evicting each other's records."""
    node = Node()
    answers = node.receive(Reads(1, tuple(KEYS[:8])), Reads(2, tuple(KEYS[4:])))
    assert versions(answers) == {1: (VERSION,) * 8, 2: (VERSION,) * 8}
    assert node.loads == len(KEYS)
    assert len(node.engine.records.resident) < 6


def test_a_delayed_read_includes_records_that_were_resident_on_arrival() -> None:
    node = Node()
    node.receive(Reads(1, (KEYS[0],)))
    assert versions(node.receive(Reads(2, tuple(KEYS)))) == {2: (VERSION,) * len(KEYS)}


def test_proposals_that_exceed_the_cache_are_accepted() -> None:
    node = Node()
    answers = node.receive(proposals(1, KEYS[:8]), proposals(2, KEYS[4:]))
    assert {answer.number: answer.exceptions for answer in answers if isinstance(answer, Accepted)} == {1: (), 2: ()}
    assert node.loads == len(KEYS)
    assert not node.engine.records.awaited


def test_fetches_that_exceed_the_cache_are_answered() -> None:
    node = Node()
    answers = node.receive(Fetches(tuple([Fetch(number, key) for number, key in enumerate(KEYS)])))
    items = [item for answer in answers if isinstance(answer, Registers) for item in answer.items]
    assert sorted(item.number for item in items) == [*range(len(KEYS))]


def test_records_are_not_kept_for_a_peer_that_has_been_restarted() -> None:
    node = Node()
    node.engine.receive(2, [proposals(1, KEYS)], 0.0)
    assert node.engine.records.awaited
    node.engine.peer_up(2, 2, 0.0)
    assert not node.engine.records.awaited
    assert list(node.run()) == []


def test_local_reads_use_late_loads_that_exceed_the_cache() -> None:
    node = Node()
    gets = [Operation(operations.GET, key, deadline=60.0) for key in KEYS]
    node.engine.submit(gets, 0.0)
    effects = node.engine.take_effects()
    assert effects.loads == KEYS
    node.now = 1.0
    node.engine.tick(node.now)  # The local disk is slow, so the read goes to the peers.
    (read,) = [message for message in node.engine.take_effects().sends[2] if isinstance(message, Reads)]
    answered: list[Operation] = []
    for key in KEYS:
        node.engine.loaded({key: record(key)}, node.now)
        node.engine.take_effects()
    node.engine.receive(2, [Versions(read.number, (VERSION,) * len(KEYS), 0)], node.now)
    answered = [operation for operation, _ in node.engine.take_effects().answers]
    assert answered == gets


def test_a_reads_record_stays_resident_until_the_iteration_ends() -> None:
    """A checkpoint slice that finishes in between must not evict it."""
    node = Node()
    node.engine.loaded({key: record(key) for key in KEYS}, 0.0)
    assert node.engine.records.bytes > node.engine.records.cache_bytes
    node.engine.submit([Operation(operations.GET, KEYS[0], deadline=60.0)], 0.0)
    for _ in range(3):
        node.engine.flushed([])
    assert [type(message) for message in node.run()] == [Reads]


def test_keys_known_to_be_absent_are_not_loaded() -> None:
    node = Node()
    node.engine.key_filter.listed(KEYS, True)
    absent = [b"new %d" % number for number in range(50)]
    assert versions(node.receive(Reads(1, tuple(absent)))) == {1: (0,) * 50}
    node.engine.submit([Operation(operations.PUT, key, b"v", deadline=60.0) for key in absent], 0.0)
    node.engine.submit([Operation(operations.GET, b"another", deadline=60.0)], 0.0)
    list(node.run())
    assert node.loads < 10, "only the Bloom filter's false positives are loaded"
    node.receive(Reads(2, tuple(KEYS)))
    assert node.loads >= len(KEYS)


def test_checkpointed_keys_are_loaded_from_storage() -> None:
    """They may have been evicted since."""
    node = Node()
    node.engine.key_filter.listed([], True)
    keys = [b"%02d" % number for number in range(40)]
    node.receive(proposals(1, keys))
    assert not node.loads
    engine = node.engine
    engine.begin_checkpoint(engine.acceptor.store.durable)
    while written := engine.checkpoint_slice(5):
        engine.flushed([key for key, _ in written])
    for _ in range(3):
        engine.take_effects()
    gone = [key for key in keys if key not in engine.records.resident]
    assert len(gone) > 20
    node.receive(Reads(2, tuple(gone)))
    assert node.loads == len(gone)


def test_a_replay_that_overfills_memory_reads_each_record_once() -> None:
    """Prefetched records must stay until their entry is replayed."""
    keys = [b"%04d" % number for number in range(1000)]
    journal = [Proposals(1, (), (), (), (key,), (VERSION + 1,), (register(b"new"),)) for key in keys]
    engine = Node().engine
    while missing := engine.recover(journal):
        engine.loaded({key: record(key) for key in missing}, 0.0)
    assert engine.records.loads == len(keys)
    assert {engine.records.resident[key].accepted for key in keys} == {VERSION + 1}
