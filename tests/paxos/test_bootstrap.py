"""How a replacement node behaves until it has caught up (protocol.md section 7)."""

import random
from collections.abc import Iterable

import pytest

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.operations import Operation
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import (
    Accepted,
    Fetched,
    Fetches,
    GcRequest,
    Message,
    Pages,
    Promised,
    Proposals,
    Reads,
    Refusal,
    Registers,
    SyncPage,
    SyncRequest,
    Versions,
)

MEMBERS = Placement(ClusterMap.of((1, 2, 4)))


def version(round_: int, node: int, step: int = 1) -> int:
    return ballots.make_ballot(round_, node) << ballots.STEP_BITS | step


def register(value: bytes | None) -> bytes:
    made = registers.Register()
    made.value = value
    return registers.encode(made)


class Newcomer:
    """Node 4, replacing node 3. The test controls its disk."""

    def __init__(self) -> None:
        self.rows: list[list[Message]] = []
        self.engine = PaxosEngine(4, 1, MEMBERS.map, random.Random(0), stored=0, joining=True)
        self.begin()

    def begin(self) -> None:
        self.engine.recover([])
        for row in self.rows:
            assert self.engine.recover(row) == []
        for peer in (1, 2):
            self.engine.peer_up(peer, 1, 0.0)
        self.asked = self.end_iteration()

    def restart(self, joining: bool) -> None:
        self.engine = PaxosEngine(4, 2, MEMBERS.map, random.Random(0), stored=0, joining=joining)
        self.begin()

    def end_iteration(self, commits: bool = True) -> dict[int, list[Message]]:
        """Return the messages sent in this iteration and after its commit."""
        effects = self.engine.take_effects()
        sent = effects.sends
        if effects.journal and commits:
            self.rows.append(effects.journal)
            self.engine.committed(effects.sequence, 0.0)
            for peer, messages in self.engine.take_effects().sends.items():
                sent.setdefault(peer, []).extend(messages)
        return sent

    def deliver(self, peer: int, *messages: Message, commits: bool = True) -> list[Message]:
        """Deliver messages from a peer and return the replies."""
        self.engine.receive(peer, messages, 0.0)
        return self.end_iteration(commits).get(peer, [])

    def copy(self, page: SyncPage, commits: bool = True) -> None:
        """Both peers report the same page."""
        for peer in (1, 2):
            self.deliver(peer, page, commits=commits)


@pytest.fixture
def newcomer() -> Newcomer:
    return Newcomer()


def copied(start: bytes, rows: Iterable[tuple[bytes, int, int, bytes]], following: bytes | None = None) -> SyncPage:
    keys, promised, versions, values = zip(*rows, strict=True)
    return SyncPage(1, start, keys, promised, versions, values, following, 0)


def test_a_joining_node_accepts_only_copied_keys_and_answers_no_prepare_or_read(newcomer: Newcomer) -> None:
    assert {peer: [type(message) for message in sent] for peer, sent in newcomer.asked.items()} == {
        1: [SyncRequest],
        2: [SyncRequest],
    }
    at = version(5, 1)
    newcomer.copy(SyncPage(1, b"", (), (), (), (), b"m", 0))
    assert newcomer.deliver(1, Proposals(1, (), (), (), (b"k", b"m"), (at, at), (register(b"v"),) * 2)) == []
    [accepted] = newcomer.deliver(1, Proposals(1, (), (), (), (b"k",), (at,), (register(b"v"),)))
    assert isinstance(accepted, Accepted)
    assert accepted.exceptions == ()
    questions: list[Message] = [
        Proposals(2, (b"k",), (ballots.make_ballot(6, 1),), (0,), (), (), ()),
        Reads(3, (b"k",)),
        Pages(4, b"", None),
        GcRequest(5, False, (b"k",), (at,)),
        SyncRequest(6, b""),
    ]
    for question in questions:
        assert newcomer.deliver(1, question) == []


def test_a_joining_node_votes_after_copying_from_a_quorum(newcomer: Newcomer) -> None:
    """Node 3 had accepted `a`, and promised `b` to node 1 at a round that node 1 has forgotten. Peers have both."""
    promised = ballots.make_ballot(9, 1)
    new = version(4, 1)
    for commits in (False, True):
        newcomer.restart(joining=True)
        newcomer.deliver(1, copied(b"", [(b"a", ballots.ballot_of(new), new, register(None))], b"b"))
        newcomer.deliver(2, copied(b"", [(b"a", ballots.make_ballot(7, 2), new, register(None))]))
        newcomer.deliver(1, copied(b"b", [(b"b", promised, 0, b"")]))
        assert not newcomer.engine.caught_up, "one node is not a quorum"
        newcomer.deliver(2, SyncPage(1, b"b", (), (), (), (), None, 0), commits=commits)
        assert newcomer.engine.caught_up == commits
    newcomer.engine.joined(0.0)
    [versions] = newcomer.deliver(1, Reads(1, (b"a", b"b")))
    assert isinstance(versions, Versions)
    assert versions.versions == (new, 0)
    [answer] = newcomer.deliver(
        1, Proposals(2, (b"a", b"b"), (ballots.make_ballot(7, 1), promised), (0, 0), (), (), ())
    )
    assert isinstance(answer, Promised)
    assert answer.exceptions == (
        Refusal(b"a", ballots.make_ballot(7, 2), False),
        Refusal(b"b", promised, False),
    )
    # Check both before and after a restart.
    newcomer.restart(joining=False)
    assert newcomer.asked == {}
    [versions] = newcomer.deliver(1, Reads(1, (b"a", b"b")))
    assert isinstance(versions, Versions)
    assert versions.versions == (new, 0)


def test_an_unrequested_page_is_dropped(newcomer: Newcomer) -> None:
    """A previous incarnation may have used the same request number."""
    row = (b"x", ballots.make_ballot(1, 1), version(1, 1), register(b"v"))
    assert newcomer.deliver(1, copied(b"m", [row])) == []
    newcomer.deliver(2, copied(b"", [row]))
    assert not newcomer.engine.caught_up


def test_a_copied_promise_ends_ownership(newcomer: Newcomer) -> None:
    """Otherwise the next step would use another node's ballot."""
    newcomer.deliver(1, Proposals(1, (b"k",), (ballots.make_ballot(5, 4),), (0,), (), (), ()))
    record = newcomer.engine.records.resident[b"k"]
    record.owned = True
    newcomer.copy(copied(b"", [(b"k", ballots.make_ballot(9, 1), 0, b"")]))
    assert record.promised == ballots.make_ballot(9, 1)
    assert not record.owned


def test_floors_are_copied_and_persisted(newcomer: Newcomer) -> None:
    """Otherwise a delayed Accept could restore a collected key."""
    floor = version(5, 1)
    newcomer.deliver(1, SyncPage(1, b"", (), (), (), (), b"m", floor))
    newcomer.deliver(2, SyncPage(1, b"", (), (), (), (), None, 0))
    for _ in range(2):
        late = Proposals(1, (), (), (), (b"k",), (version(3, 2),), (register(b"old"),))
        [accepted] = newcomer.deliver(2, late)
        assert isinstance(accepted, Accepted)
        assert accepted.exceptions == (Refusal(b"k", ballots.ballot_of(floor), True),)
        newcomer.restart(joining=False)


def test_copied_keys_are_swept_before_any_checkpoint(newcomer: Newcomer) -> None:
    """Copied tombstones and expiring values are tracked like accepted ones."""
    expiring = registers.Register()
    expiring.value, expiring.expires_at = b"v", 1
    rows = [(b"a", version(5, 1), registers.encode(expiring)), (b"b", version(5, 2), register(None))]
    newcomer.copy(copied(b"", [(key, ballots.ballot_of(at), at, encoded) for key, at, encoded in rows]))
    assert newcomer.engine.acceptor.store.expiry_seen
    assert newcomer.engine.acceptor.store.tombstones == 1


def test_a_joining_node_serves_clients_through_its_peers(newcomer: Newcomer) -> None:
    newcomer.engine.submit([Operation(operations.GET, b"k", deadline=5.0)], 0.0)
    sent = newcomer.end_iteration()
    at = version(5, 1)
    for peer in (1, 2):
        [read] = sent[peer]
        assert isinstance(read, Reads)
        newcomer.engine.receive(peer, [Versions(read.number, (at,), 0)], 0.0)
        effects = newcomer.engine.take_effects()
        assert bool(effects.sends) == (peer == 2), "the joining node does not count towards the read quorum"
    [[fetches]] = effects.sends.values()
    assert isinstance(fetches, Fetches)
    newcomer.engine.receive(1, [Registers((Fetched(fetches.items[0].number, at, register(b"v")),))], 0.0)
    [(_, result)] = newcomer.engine.take_effects().answers
    assert result.value == b"v"


def test_pages_include_promises_and_evicted_records() -> None:
    """One key is in memory, one was checkpointed and evicted, and one has only a promise."""
    member = PaxosEngine(1, 1, MEMBERS.map, random.Random(0), stored=0, cache_bytes=0)
    member.recover([])
    member.peer_up(2, 1, 0.0)
    member.peer_up(4, 1, 0.0)
    at, promised = version(5, 2), ballots.make_ballot(6, 2)
    member.receive(2, [Proposals(1, (b"b",), (promised,), (0,), (b"a", b"c"), (at, at), (register(b"a"),) * 2)], 0.0)
    effects = member.take_effects()
    member.committed(effects.sequence, 0.0)
    saved = {}
    member.begin_checkpoint(effects.sequence)
    while blobs := member.checkpoint_slice(10):
        saved.update(blobs)
        member.flushed([key for key, _ in blobs])
    member.take_effects()
    member.receive(4, [SyncRequest(1, b"")], 0.0)
    [scan] = member.take_effects().scans
    member.scanned(scan.number, [(key, blob) for key, blob in sorted(saved.items()) if blob is not None], None, 0.0)
    [page] = member.take_effects().sends[4]
    assert isinstance(page, SyncPage)
    assert (page.keys, page.versions, page.following) == ((b"a", b"b", b"c"), (at, 0, at), None)
    assert page.promised == (ballots.ballot_of(at), promised, ballots.ballot_of(at))


def test_pages_exclude_uncommitted_votes() -> None:
    """After a crash, the home could propose a different register under the copied version."""
    member = PaxosEngine(1, 1, MEMBERS.map, random.Random(0), stored=0)
    member.recover([])
    member.peer_up(4, 1, 0.0)
    at = version(5, 2)
    member.receive(2, [Proposals(1, (), (), (), (b"k",), (at,), (register(b"v"),))], 0.0)
    sequence = member.take_effects().sequence
    for accepted in (0, at):
        member.receive(4, [SyncRequest(1, b"")], 0.0)
        [scan] = member.take_effects().scans
        member.scanned(scan.number, [], None, 0.0)
        [page] = member.take_effects().sends[4]
        assert isinstance(page, SyncPage)
        assert (page.promised, page.versions) == ((ballots.ballot_of(at),), (accepted,))
        member.committed(sequence, 0.0)
