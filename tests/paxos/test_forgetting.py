"""Tombstones are forgotten when every replica has them, and only then (docs/protocol.md, section 6)."""

from collections.abc import Callable

import pytest
from harness.cluster import Cluster, Packet

from paxoskv.cluster.placement import FullReplication
from paxoskv.core import operations
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.context import Timing
from paxoskv.paxos.messages import Forgets
from paxoskv.paxos.records import Record, Records
from paxoskv.paxos.recovery import FLOOR_KEY
from paxoskv.paxos.register import Register

PLACEMENT = FullReplication((1, 2, 3))
KEY, OTHER = [key for key in (b"k%d" % number for number in range(20)) if PLACEMENT.home(key) == 1][:2]


def version(round_: int, node: int, step: int) -> int:
    return ballots.make_ballot(round_, node) << ballots.STEP_BITS | step


def made(value: bytes | None) -> bytes:
    register = Register()
    register.value = value
    return registers.encode(register)


GONE = version(3, 1, 2)


# The acceptor.


@pytest.fixture
def acceptor() -> Acceptor:
    """The key is deleted, and that is on the disk."""
    records = Records(1 << 20)
    records.complete = True
    records.get(KEY)
    acceptor = Acceptor(records)
    acceptor.accept([KEY], [GONE], [made(None)])
    commit(acceptor)
    return acceptor


def commit(acceptor: Acceptor) -> None:
    acceptor.end_iteration()
    acceptor.committed(acceptor.sequence - 1)


def record_of(acceptor: Acceptor) -> Record:
    return acceptor.records.resident[KEY]


def _be_busy(acceptor: Acceptor) -> None:
    record_of(acceptor).busy = True


def _accept(value: bytes | None, step: int) -> Callable[[Acceptor], None]:
    def change(acceptor: Acceptor) -> None:
        acceptor.accept([KEY], [version(3, 1, step)], [made(value)])
        commit(acceptor)

    return change


def _promise(acceptor: Acceptor) -> None:
    acceptor.prepare([KEY], [ballots.make_ballot(4, 2)], [0])
    commit(acceptor)


@pytest.mark.parametrize("change", [_be_busy, _accept(b"new", 3), _accept(None, 3), _promise])
def test_what_has_moved_on_is_kept(acceptor: Acceptor, change: Callable[[Acceptor], None]) -> None:
    """An operation may be under way on it, or somebody builds on it."""
    change(acceptor)
    before = record_of(acceptor).to_blob()
    assert acceptor.lacking([KEY], [GONE]) == [0]
    assert acceptor.forget([KEY], [GONE]) == []
    assert (record_of(acceptor).to_blob(), acceptor.floor) == (before, 0)


def test_a_value_is_no_tombstone_whatever_a_peer_says(acceptor: Acceptor) -> None:
    _accept(b"new", 3)(acceptor)
    assert acceptor.lacking([KEY], [version(3, 1, 3)]) == [0]
    assert acceptor.forget([KEY], [version(3, 1, 3)]) == []


def test_what_is_not_on_the_disk_yet_is_not_said_to_be_there() -> None:
    records = Records(1 << 20)
    records.complete = True
    records.get(KEY)
    acceptor = Acceptor(records)
    acceptor.accept([KEY], [GONE], [made(None)])
    acceptor.end_iteration()
    assert acceptor.lacking([KEY], [GONE]) == [0]
    assert acceptor.forget([KEY], [GONE]) == []
    acceptor.committed(acceptor.sequence - 1)
    assert acceptor.lacking([KEY], [GONE]) == []


def test_who_says_yes_does_not_hold_the_key_any_more(acceptor: Acceptor) -> None:
    """Its next Accept would come to acceptors that have dropped the key, and be in doubt."""
    record_of(acceptor).held = True
    assert acceptor.lacking([KEY], [GONE]) == []
    assert not record_of(acceptor).held


def test_drop_and_floor_are_one_change(acceptor: Acceptor) -> None:
    record_of(acceptor).held = True
    assert acceptor.forget([KEY], [GONE]) == [0]
    assert (record_of(acceptor).is_void, acceptor.floor) == (True, GONE)
    assert not record_of(acceptor).held
    assert acceptor.records.bytes == record_of(acceptor).cached_bytes
    # Until that is on the disk, readers are told of the tombstone, and nobody that it is gone.
    assert acceptor.read([KEY])[0] == [GONE]
    assert acceptor.lacking([KEY], [GONE]) == [0]
    assert acceptor.floor_at(acceptor.durable) == 0
    commit(acceptor)
    assert acceptor.read([KEY])[0] == [0]
    assert acceptor.lacking([KEY], [GONE]) == []
    assert acceptor.floor_at(acceptor.durable) == GONE


def test_under_a_higher_floor_a_drop_counts_when_it_is_on_the_disk_too(acceptor: Acceptor) -> None:
    """A crash brings the tombstone back, and its home would have dropped its own by then."""
    acceptor.restore_floor(GONE + 1)
    assert acceptor.forget([KEY], [GONE]) == [0]
    assert acceptor.lacking([KEY], [GONE]) == [0]
    commit(acceptor)
    assert acceptor.lacking([KEY], [GONE]) == []


def test_who_never_had_the_key_may_go_along_above_its_floor_alone(acceptor: Acceptor) -> None:
    """Without a floor it would take a late copy of what was there before the tombstone."""
    acceptor.records.get(b"other")
    assert acceptor.lacking([b"other"], [GONE]) == [0]
    acceptor.forget([KEY], [GONE])
    assert acceptor.lacking([b"other"], [GONE]) == [0], "a crash would take the floor back"
    commit(acceptor)
    assert acceptor.lacking([b"other", b"other"], [GONE, GONE + 1]) == [1]


def test_no_floor_makes_up_for_something_older(acceptor: Acceptor) -> None:
    """That would come back when the others have forgotten what came after it."""
    for key in (b"old", b"promised"):
        acceptor.records.get(key)
    acceptor.accept([b"old"], [version(2, 2, 1)], [made(b"old")])
    acceptor.prepare([b"promised"], [ballots.make_ballot(2, 2)], [0])
    acceptor.forget([KEY], [GONE])
    commit(acceptor)
    assert acceptor.lacking([b"old", b"promised"], [GONE, GONE]) == [0, 1]


def test_a_checkpoint_keeps_the_tombstone_until_its_drop_is_on_the_disk(acceptor: Acceptor) -> None:
    """A crash takes drop and floor together. Without either, and without the tombstone, old values could come back."""
    tombstone = record_of(acceptor).to_blob()
    acceptor.forget([KEY], [GONE])
    acceptor.end_iteration()
    # Nor is what has come of the key since written in its place.
    acceptor.prepare([KEY], [ballots.make_ballot(9, 1)], [0])
    acceptor.end_iteration()
    acceptor.committed(acceptor.sequence - 3)
    assert acceptor.saved(KEY, None) == tombstone
    acceptor.committed(acceptor.sequence - 1)
    assert acceptor.saved(KEY, None) is None


def test_replay_drops_what_it_took_for_new() -> None:
    """The key was written, deleted and forgotten, and a checkpoint has removed its record already. The journal begins
    with a late copy of the first write, in a row that had something else to say."""
    records = Records(1 << 20)
    records.complete = True
    records.get(KEY)
    acceptor = Acceptor(records)
    acceptor.accept([KEY], [version(3, 1, 1)], [made(b"old")])
    acceptor.replay_forget([KEY], [GONE])
    assert (record_of(acceptor).is_void, acceptor.floor) == (True, GONE)
    # What a checkpoint has written of the key's next life stays, be it a promise alone.
    acceptor.prepare([KEY], [ballots.make_ballot(4, 2)], [0])
    acceptor.replay_forget([KEY], [GONE])
    assert record_of(acceptor).promised == ballots.make_ballot(4, 2)
    acceptor.accept([KEY], [version(4, 2, 1)], [made(b"new")])
    acceptor.replay_forget([KEY], [GONE])
    assert record_of(acceptor).accepted == version(4, 2, 1)


# The cluster.


@pytest.fixture
def cluster() -> Cluster:
    """The key was written and deleted."""
    cluster = Cluster(capacity=Capacity(tombstones=1), timing=Timing(forget_s=0.0))
    ask(cluster, 1, operations.PUT, b"old")
    ask(cluster, 1, operations.DELETE)
    return cluster


def ask(cluster: Cluster, node: int, kind: int, argument: bytes | int | None = None, key: bytes = KEY) -> Result:
    cluster.submit(node, Operation(kind, key, argument, deadline=cluster.now + 1000))
    cluster.settle()
    return cluster.answers[-1][1]


def forget(cluster: Cluster, key: bytes = KEY, node: int = 1) -> None:
    """The key's home, or who wrote the tombstone, finds it, if it has one, and begins."""
    engine = cluster.engine(node)
    record = engine.records.resident[key]
    if not record.is_void:
        engine.tombstone_gc.offer(key, record.accepted)
    engine.tombstone_gc.tick()
    cluster.turn(node)


def is_drop(packet: Packet) -> bool:
    return isinstance(packet.message, Forgets) and packet.message.sure


def agree(cluster: Cluster) -> list[Packet]:
    """All replicas say that they have the tombstone. Answers the messages that tell them to drop it."""
    while not (drops := [packet for packet in cluster.packets if is_drop(packet)]):
        cluster.deliver(cluster.packets[0])
    return drops


def arrive(cluster: Cluster) -> None:
    """Everything gets to where it is sent, and to the disks, in no time."""
    while cluster.packets or any([cluster.commit(node) for node in (1, 2, 3)]):
        if cluster.packets:
            cluster.deliver(cluster.packets[0])


def is_void_at(cluster: Cluster, node: int) -> bool:
    return cluster.engine(node).records.resident[KEY].is_void


def is_void(cluster: Cluster) -> list[bool]:
    return [is_void_at(cluster, node) for node in (1, 2, 3)]


def test_all_replicas_forget_and_the_key_can_be_begun_again(cluster: Cluster) -> None:
    forget(cluster)
    cluster.settle()
    assert is_void(cluster) == [True] * 3
    assert cluster.engine(1).counters["forgotten_tombstones"] == 1
    assert ask(cluster, 3, operations.GET).value is None
    for node in (2, 1):
        assert ask(cluster, node, operations.INCR, 1).status == operations.OK


def test_a_node_that_is_down_delays_it_and_nothing_else(cluster: Cluster) -> None:
    cluster.crash(3)
    forget(cluster)
    cluster.settle()
    assert not cluster.engine(1).records.resident[KEY].is_void
    cluster.restart(3)
    cluster.settle()
    forget(cluster)
    cluster.settle()
    assert is_void(cluster) == [True] * 3


def test_a_node_that_dies_between_question_and_drop_leaves_a_tombstone_that_is_found_again(cluster: Cluster) -> None:
    forget(cluster)
    cluster.deliver(cluster.packets[0])
    cluster.deliver(cluster.packets[0])
    for packet in list(cluster.packets):
        cluster.deliver(packet)
    # Both have said yes, and are told to drop it. Node 2 does; node 3 never hears of it.
    [to_drop] = [p for p in cluster.packets if p.target == 2 and isinstance(p.message, Forgets) and p.message.sure]
    cluster.deliver(to_drop)
    cluster.crash(3)
    cluster.packets.clear()
    cluster.settle()
    assert not cluster.engine(1).records.resident[KEY].is_void, "its home keeps it until all the others have dropped it"
    # Whoever asks meanwhile finds it absent, and can write it.
    assert ask(cluster, 2, operations.GET).value is None
    cluster.restart(3)
    cluster.settle()
    for _ in range(2):  # Once for what the read has proposed again.
        forget(cluster)
        cluster.settle()
    assert is_void(cluster) == [True] * 3


def test_the_home_is_the_last_to_drop_it(cluster: Cluster) -> None:
    """Who had not heard of it would keep it for ever."""
    forget(cluster)
    drops = agree(cluster)
    for drop in drops:
        assert not is_void_at(cluster, 1)
        cluster.deliver(drop)
        cluster.commit(drop.target)
        for packet in cluster.of(drop.target, 1):
            cluster.deliver(packet)
    assert len(drops) == 2
    assert is_void(cluster) == [True] * 3


def test_a_home_that_dies_before_its_own_drop_ends_it_in_a_later_sweep(cluster: Cluster) -> None:
    """Who has dropped the tombstone already was taken for one who keeps it, and so its home kept it for ever."""
    forget(cluster)
    agree(cluster)
    for packet in list(cluster.packets):
        cluster.deliver(packet)
    cluster.commit(2)
    cluster.commit(3)
    cluster.crash(1)
    cluster.packets.clear()
    assert is_void_at(cluster, 2)
    assert is_void_at(cluster, 3)
    cluster.restart(1)
    cluster.settle()
    forget(cluster)
    cluster.settle()
    assert is_void(cluster) == [True] * 3


def test_who_relays_by_habit_gets_a_result(cluster: Cluster) -> None:
    """Two nodes use a key at a time, and one relays to the other. Then it is deleted, and all agree to forget it. What
    is relayed once more, to who holds it no longer, would have no result if it were forgotten at once."""
    cluster = Cluster(capacity=Capacity(tombstones=1))
    ask(cluster, 1, operations.PUT, b"1")
    cluster.submit(1, Operation(operations.INCR, KEY, 1, deadline=1e6))
    cluster.submit(2, Operation(operations.INCR, KEY, 1, deadline=1e6))
    arrive(cluster)
    assert cluster.engine(1).proposer.counters["relays_sent"] == 1
    cluster.submit(2, Operation(operations.DELETE, KEY, deadline=1e6))
    arrive(cluster)
    forget(cluster)
    arrive(cluster)
    cluster.submit(1, Operation(operations.INCR, KEY, 1, deadline=1e6))
    assert cluster.engine(1).proposer.counters["relays_sent"] == 2
    cluster.settle()
    assert {result.status for _, result in cluster.answers} == {operations.OK}


def test_a_round_of_which_nothing_is_left_ends_at_once(cluster: Cluster) -> None:
    """The others have promised the key to node 2 since they said yes, so nobody drops it, nor is asked to."""
    forget(cluster)
    agree(cluster)
    to_drop, cluster.packets[:] = list(cluster.packets), []
    cluster.submit(2, Operation(operations.INCR, KEY, 1, deadline=1e6))
    arrive(cluster)
    cluster.packets += to_drop
    arrive(cluster)
    assert not cluster.engine(1).tombstone_gc.is_busy


def test_a_read_does_not_take_what_is_forgotten_for_what_never_was(cluster: Cluster) -> None:
    """A get answered a value whose deletion had been acknowledged before it began. Its own acceptor lacked the
    tombstone still, the next one had forgotten it, and the last one had it: "a later step of that value's ballot"."""
    ask(cluster, 1, operations.PUT, b"old")
    delete = Operation(operations.DELETE, KEY, deadline=1e6)
    cluster.submit(1, delete)
    [late] = [packet for packet in cluster.packets if packet.target == 2]
    cluster.packets.remove(late)
    arrive(cluster)
    assert cluster.result(delete).status == operations.OK
    get = Operation(operations.GET, KEY, deadline=1e6)
    cluster.submit(2, get)
    reads, cluster.packets[:] = list(cluster.packets), [late]
    arrive(cluster)
    forget(cluster)
    [drop] = [packet for packet in agree(cluster) if packet.target == 3]
    cluster.deliver(drop)
    cluster.commit(3)
    assert is_void(cluster) == [False, False, True]
    cluster.packets[:] = sorted(reads, key=lambda packet: packet.target != 3)
    cluster.settle()
    assert cluster.result(get) == Result(operations.OK, None, 0)


def test_only_its_home_has_a_tombstone_dropped(cluster: Cluster) -> None:
    """Its author did, too. When both did at once, and node 3 died before it heard of either, they dropped it on each
    other's word, and nobody was left to see to node 3's."""
    ask(cluster, 2, operations.INCR, 1)
    ask(cluster, 2, operations.DELETE)
    for node in (1, 2):
        forget(cluster, node=node)
    agree(cluster)
    while on_their_way := [packet for packet in cluster.packets if not is_drop(packet)]:
        cluster.deliver(on_their_way[0])
    cluster.crash(3)
    arrive(cluster)
    cluster.restart(3)
    cluster.settle()
    forget(cluster)
    cluster.settle()
    assert is_void(cluster) == [True] * 3


def test_the_author_sees_to_it_that_the_home_has_it(cluster: Cluster) -> None:
    """It was down when the key was deleted, and nobody remembers that."""
    ask(cluster, 2, operations.INCR, 1)
    cluster.crash(1)
    ask(cluster, 2, operations.DELETE)
    cluster.crash(2)
    cluster.restart(2)
    cluster.restart(1)
    cluster.settle()
    assert not registers.is_tombstone(cluster.engine(1).records.resident[KEY].register)
    forget(cluster, node=2)
    cluster.settle()
    forget(cluster)
    cluster.settle()
    assert is_void(cluster) == [True] * 3


def test_tombstones_that_are_proposed_again_take_no_room_from_clients() -> None:
    """After a node had missed many deletions, the others refused their clients as too many."""
    cluster = Cluster(capacity=Capacity(tombstones=1, operations=4))
    keys = [key for key in (b"k%d" % number for number in range(40)) if PLACEMENT.home(key) == 1]
    engine = cluster.engine(1)
    for key in keys:
        ask(cluster, 1, operations.PUT, b"old", key)
    for key in keys:
        cluster.submit(1, Operation(operations.DELETE, key))
        cluster.exchange(1, 2)
        engine.tombstone_gc.offer(key, engine.records.resident[key].accepted)
    forget(cluster, keys[0])
    while engine.tombstone_gc.waiting:
        cluster.deliver(cluster.packets[0])
    assert len(engine.proposer.states) == len(keys) > 4
    assert ask(cluster, 1, operations.PUT, b"new", b"other").status == operations.OK


def test_a_tombstone_is_not_proposed_again_while_a_chain_without_its_record_is_under_way(cluster: Cluster) -> None:
    """Where commits took longer than sweeps, each step was found lacking and led to the next, for ever."""
    engine = cluster.engine(1)
    cluster.submit(2, Operation(operations.PUT, KEY, b"promised, and never proposed"))
    cluster.deliver(cluster.of(2, 3)[0])
    cluster.crash(2)
    cluster.packets.clear()
    cluster.restart(2)
    # As after a load that took too long.
    state = engine.proposer.open(KEY, None)
    forget(cluster)
    while engine.tombstone_gc.waiting:
        cluster.deliver(cluster.packets[0]) if cluster.packets else cluster.load(2)
    assert not state.waiting


def test_a_key_whose_rounds_are_used_up_is_not_forgotten(cluster: Cluster) -> None:
    """The floor, and with it every new key of the cluster, began where it had ended, and could not be written."""
    cluster.engine(2).proposer.history._round_min = ballots.ROUND_MAX - 1
    ask(cluster, 2, operations.INCR, 1)
    ask(cluster, 2, operations.DELETE)
    forget(cluster)
    cluster.settle()
    assert is_void(cluster) == [False] * 3
    assert ask(cluster, 3, operations.PUT, b"new", OTHER).status == operations.OK


def test_a_few_tombstones_are_not_worth_a_floor() -> None:
    """From the first floor on every new key has to be asked for, at two round trips."""
    cluster = Cluster(capacity=Capacity(tombstones=2))
    ask(cluster, 1, operations.PUT, b"old")
    ask(cluster, 1, operations.DELETE)
    forget(cluster)
    cluster.settle()
    assert is_void(cluster) == [False] * 3


def test_an_idle_cluster_forgets_what_was_deleted() -> None:
    """Sweeps see what checkpoints have saved, and nobody made any: deleted keys stayed until others were written."""
    cluster = Cluster(capacity=Capacity(tombstones=3), sweeps=True)
    for number in range(9):
        ask(cluster, 1, operations.PUT, b"v", b"%d" % number)
        if number % 3:
            ask(cluster, 1, operations.DELETE, None, b"%d" % number)
    for _ in range(200):
        cluster.settle(1.0)
        for node in cluster.up:
            if cluster.engine(node).wants_checkpoint:
                cluster.checkpoint(node)
    for node in cluster.up:
        assert set(cluster.nodes[node].disk.records) - {FLOOR_KEY} == {b"0", b"3", b"6"}
        assert not cluster.engine(node).wants_checkpoint, "there is nothing more to do"


def test_a_checkpoint_removes_the_record_and_saves_the_floor(cluster: Cluster) -> None:
    cluster.checkpoint(2)
    assert KEY in cluster.nodes[2].disk.records
    forget(cluster)
    cluster.settle()
    floor = cluster.engine(2).acceptor.floor
    assert floor
    cluster.checkpoint(2)
    assert KEY not in cluster.nodes[2].disk.records
    assert cluster.nodes[2].disk.records[FLOOR_KEY] == floor.to_bytes(8, "big")
    cluster.crash(2)
    cluster.restart(2)
    assert cluster.engine(2).acceptor.floor == floor


def test_a_tombstone_that_a_checkpoint_wrote_back_leaves_with_another_one(cluster: Cluster) -> None:
    """It began between the drop and its commit, so it did not count as a reason for the next."""
    forget(cluster)
    [drop] = [packet for packet in agree(cluster) if packet.target == 2]
    cluster.deliver(drop)
    cluster.checkpoint(2)
    assert KEY in cluster.nodes[2].disk.records
    cluster.settle()
    cluster.engine(2).tick(cluster.now + 11)  # As its sweep would have it do.
    assert cluster.engine(2).wants_checkpoint
    cluster.checkpoint(2)
    assert KEY not in cluster.nodes[2].disk.records


def test_the_saved_floor_is_that_of_the_journals_oldest_row(cluster: Cluster) -> None:
    """B12. Replay would refuse what was acknowledged before the floor rose."""
    for node in (3, 2, 3, 2, 3, 1):
        ask(cluster, node, operations.PUT, b"v", OTHER)
    ask(cluster, 1, operations.DELETE, None, OTHER)
    forget(cluster)
    cluster.settle()
    low = cluster.engine(2).acceptor.floor
    cluster.step_checkpoint(2)
    # While it is under way a key is begun right above that floor, and then the floor rises beyond it.
    ask(cluster, 3, operations.PUT, b"kept", b"late")
    forget(cluster, OTHER)
    cluster.settle()
    high, late = cluster.engine(2).acceptor.floor, cluster.engine(2).records.resident[b"late"].accepted
    assert low < late < high
    while cluster.nodes[2].checkpoint is not None:
        cluster.step_checkpoint(2)
    assert cluster.nodes[2].disk.records[FLOOR_KEY] == low.to_bytes(8, "big")
    cluster.crash(2)
    cluster.restart(2)
    assert cluster.engine(2).records.resident[b"late"].accepted == late
    assert cluster.engine(2).acceptor.floor == high
