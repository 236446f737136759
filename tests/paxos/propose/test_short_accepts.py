"""A schedule for each rule of short Accepts (protocol.md section 11). Each fails with its mutants."""

import random

import pytest
from harness.moves import KEY, MovingCluster, key_where
from harness.mutants import JOURNALS_REFUSED_ACCEPTS, SAVES_UNCOMMITTED_PURGE
from harness.rules import Rules

from paxoskv.core import features
from paxoskv.core.errors import ProtocolError
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import APPEND, CONDITION_FAILED, DELETE, EXPIRE, NEVER, OK, PUT, Operation
from paxoskv.paxos import register as registers
from paxoskv.paxos.admission.pending_loads import changes_bytes
from paxoskv.paxos.ballot import make_ballot
from paxoskv.paxos.messages import LacksBase, Proposals, Purged, Shortened, SyncPage, TakeOver
from paxoskv.paxos.register import user_view
from paxoskv.paxos.short_accepts import DamagedBase
from paxoskv.wire import paxos

ABC = (1, 2, 3)
VALUE = bytes(range(256)) * 16
SHORT = "paxos.short_accepts:ShortAccepts."
ROUNDS = "paxos.propose.rounds:Rounds."
APPLY = "paxos.acceptor_service:AcceptorService._apply"
rules = Rules()
catches = rules.catches


def with_value(*keys, **options):
    """Return a cluster in which node 1 owns the keys, and all nodes have their value in storage and not the journal."""
    cluster = MovingCluster(3, take_over=True, **options)
    for key in keys or [KEY]:
        cluster.put(ABC, VALUE, key)
    for node in ABC:
        cluster.checkpoint(node)
    return cluster


def append(cluster, nodes, suffix, key=KEY):
    assert cluster.call(nodes, APPEND, suffix, key).status == OK


def value_at(cluster, node, key=KEY):
    return user_view(cluster.record(node, key).register)[0]


def journal_bytes(cluster, node):
    return sum(len(entry) for row in cluster.nodes[node].disk.rows for entry in row)


def bounce(cluster, node):
    cluster.crash(node)
    try:
        cluster.restart(node)
    except (DamagedBase, IndexError) as error:
        raise AssertionError("the replay has failed") from error


def save_early(cluster, node, *keys):
    """Write records as a checkpoint does that ends before it can trim the journal."""
    records = [cluster.record(node, key) for key in keys]
    cluster.nodes[node].disk.write_records([(each.key, None if each.is_void else each.to_blob()) for each in records])


UNCHANGED = {
    "expire": (OK, lambda: Operation(EXPIRE, KEY, expiry=2**50)),
    "persist": (OK, lambda: Operation(EXPIRE, KEY, expiry=NEVER)),
    "append": (OK, lambda: Operation(APPEND, KEY, b"x")),
    "same value": (OK, lambda: Operation(PUT, KEY, VALUE)),
    "failed put": (CONDITION_FAILED, lambda: Operation(PUT, KEY, b"x", 0)),
    "failed delete": (CONDITION_FAILED, lambda: Operation(DELETE, KEY, None, 1)),
}


@pytest.mark.parametrize("call", UNCHANGED)
@pytest.mark.parametrize("node", [1, 2])
def test_a_call_that_keeps_the_value_neither_proposes_nor_journals_it(call, node):
    cluster, (status, build) = with_value(), UNCHANGED[call]
    cluster.run_among(seconds=5)  # The owner is no longer active, so node 2 takes the key from it.
    operation, sizes = build(), []
    operation.deadline = cluster.now + 1

    def is_done():
        accepts = [each.message for each in cluster.packets if isinstance(each.message, Proposals | Shortened)]
        sizes.extend(len(paxos.CODEC.encode(each)) for each in accepts)
        return operation.done and not cluster.packets

    cluster.submit(node, operation)
    cluster.run_among(until=is_done)
    assert cluster.result(operation).status == status
    assert 0 < max(sizes) < len(VALUE) / 4
    assert all(0 < journal_bytes(cluster, each) < len(VALUE) / 4 for each in ABC)
    assert len({cluster.record(each).register for each in ABC}) == 1


def test_a_small_or_changed_value_is_sent_whole():
    cluster = with_value()
    for value in (VALUE[::-1], VALUE[::-1][:-1], b"small", b"small"):
        cluster.submit(1, Operation(PUT, KEY, value, deadline=cluster.now + 1))
        assert [type(each.message) for each in cluster.of(1, 2)] == [Proposals]
        cluster.run_among(seconds=0.05)


@catches("U4", "no feature gate", SHORT + "shorten", "self.is_enabled and registers", "registers")
def test_nothing_is_shortened_until_the_feature_is_enabled():
    cluster = with_value()
    for node in ABC:
        cluster.engine(node).use_features(set(features.ALL) - {features.SHORT_ACCEPTS})
    cluster.submit(1, Operation(APPEND, KEY, b"x", deadline=cluster.now + 1))
    assert not cluster.of(1, 2, Shortened)
    cluster.run_among(seconds=0.05)
    assert all(journal_bytes(cluster, each) > len(VALUE) for each in ABC)


# A replica without the base.


@catches("U1", "not sent again", ROUNDS + "on_lacks_base", "self._context.send(sender, batch.whole)", "pass", b"x")
@pytest.mark.parametrize("missed", [b"x", None])
def test_a_replica_that_lacks_the_base_gets_the_whole_register_without_a_timeout(missed):
    cluster, key = with_value(), KEY if missed else b"never seen"
    cluster.put((1, 2), VALUE + (missed or b""), key)
    operation = Operation(APPEND, key, b"y", deadline=cluster.now + 1)
    cluster.submit(1, operation)
    cluster.deliver(cluster.of(1, 3, Shortened)[0])
    assert cluster.of(3, 1, LacksBase)
    assert not cluster.nodes[3].disk.queued
    assert cluster.engine(3).acceptor.conflicts == 0
    cluster.exchange(1, 3)
    assert operation.done
    assert value_at(cluster, 3, key) == VALUE + (missed or b"") + b"y"


@catches("U1", "any base", SHORT + "expand", ".accepted != base", ".accepted < base")
def test_a_replica_that_is_ahead_of_the_base_does_not_take_its_own_vote_for_damage():
    cluster = with_value()
    cluster.submit(1, Operation(APPEND, KEY, b"x", deadline=cluster.now + 1))
    [packet] = cluster.of(1, 3, Shortened)
    cluster.exchange(*ABC)
    cluster.packets.append(packet)
    cluster.deliver(packet)
    assert cluster.of(3, 1, LacksBase)
    assert cluster.engine(3).acceptor.conflicts == 0


@catches("U1", "a storm", ROUNDS + "flush", " or node in self._whole_until", "", 10)
@catches("U1", "whole for ever", ROUNDS + "on_accepted", "del self._whole_until[sender]", "pass", 10)
@pytest.mark.parametrize("delay_steps", [10, 80])
def test_one_lost_batch_costs_a_distant_replica_only_a_few_round_trips_of_whole_batches(delay_steps):
    """Batches share keys, so each ignored one deprives later ones of a base. The longer delay outlasts the batches."""
    keys, rng, delayed, forms = [b"%d" % number for number in range(12)], random.Random(1), [], []
    cluster = with_value(*keys)
    for step in range(8 * delay_steps):
        cluster.submit(1, *[Operation(APPEND, key, b"x", deadline=cluster.now + 5) for key in rng.sample(keys, 3)])
        sent = [each for each in cluster.packets if 3 in (each.source, each.target)]
        cluster.exchange(1, 2)
        if step >= 7 * delay_steps:
            forms += [type(each.message) for each in sent]
        delayed.append(sent if step else [])
        for packet in delayed[step - delay_steps] if step >= delay_steps else ():
            cluster.packets.append(packet)
            cluster.deliver(packet)
        while cluster.commit(3):
            pass
        cluster.tick(0.004)
    assert forms.count(Shortened) == delay_steps
    assert LacksBase not in forms


@catches("U1", "unbounded work", "paxos.durability:Durability.is_row_full", "self._iteration_bytes >", "0 >")
def test_a_backlog_of_short_accepts_expands_to_no_more_than_one_iteration_may_take():
    cluster, backlog = with_value(capacity=Capacity(iteration_bytes=3 * len(VALUE))), []
    for _ in range(10):
        cluster.submit(1, Operation(APPEND, KEY, b"x", deadline=cluster.now + 1))
        backlog += [each.message for each in cluster.of(1, 3, Shortened)]
        cluster.exchange(1, 2)
    cluster.engine(3).receive(1, backlog, cluster.now)
    assert (len(backlog), value_at(cluster, 3)) == (10, VALUE + b"xxx")


def test_a_short_accept_that_waits_for_its_base_counts_with_its_whole_size():
    cluster = with_value()
    cluster.submit(1, Operation(APPEND, KEY, b"x", deadline=cluster.now + 1))
    assert changes_bytes(cluster.of(1, 3, Shortened)[0].message) > len(VALUE)


def test_a_take_over_whose_base_the_peer_lacks_is_still_a_take_over_when_it_is_sent_whole():
    cluster = with_value()
    cluster.put((2, 1, 3), b"", b"reserves ballots")
    cluster.run_among(seconds=0.02)
    append(cluster, (1, 2), b"x")
    cluster.run_among((1, 2), seconds=0.01)
    operation = Operation(APPEND, KEY, b"y", deadline=cluster.now + 1)
    cluster.submit(2, operation)
    [packet] = cluster.of(2, 3, Shortened)
    cluster.deliver(packet)
    cluster.deliver(cluster.of(3, 2, LacksBase)[0])
    assert cluster.of(2, 3, TakeOver)
    cluster.exchange(2, 3)
    assert operation.done
    assert value_at(cluster, 2) == value_at(cluster, 3) == VALUE + b"xy"


def damage(record):
    record.register = record.register[:-1] + b"!"


@catches("U2", "no checksum", SHORT + "_rebuild", "crc32(register) != message.checksums[index]", "False")
def test_a_damaged_base_is_replaced_and_counted_instead_of_becoming_a_new_version():
    cluster = with_value()
    damage(cluster.record(3))
    append(cluster, ABC, b"x")
    assert [value_at(cluster, each) for each in ABC] == [VALUE + b"x"] * 3
    assert cluster.engine(3).acceptor.conflicts == 1


def test_a_replay_over_a_damaged_base_fails():
    cluster = with_value()
    append(cluster, ABC, b"x")
    cluster.crash(3)
    cluster.nodes[3].disk.records[KEY] = cluster.nodes[3].disk.records[KEY][:-1] + b"!"
    with pytest.raises(ValueError, match="is damaged"):
        cluster.restart(3)


# Replay.


@catches("U3", "never replayed", SHORT + "expand_entry", "resident[keys[index]].accepted == base", "False")
def test_a_replay_rebuilds_a_chain_of_votes_from_the_stored_base():
    cluster = with_value()
    for suffix in (b"a", b"b", b"c"):
        append(cluster, ABC, suffix)
    for node in ABC:
        before = cluster.record(node).to_blob()
        bounce(cluster, node)
        assert cluster.record(node).to_blob() == before
    assert cluster.get(ABC) == VALUE + b"abc"


@catches("U3", "any base", SHORT + "expand_entry", "resident[keys[index]].accepted == base", "True", 1)
@pytest.mark.parametrize("saved_after", [1, 2, 3])
def test_a_replay_skips_the_votes_that_a_checkpoint_has_saved_and_applies_the_later_ones(saved_after):
    cluster = with_value()
    for count, suffix in enumerate((b"a", b"b", b"c"), 1):
        append(cluster, ABC, suffix)
        if count == saved_after:
            save_early(cluster, 3, KEY)
    bounce(cluster, 3)
    assert value_at(cluster, 3) == VALUE + b"abc"


@catches("U3", "all or nothing", SHORT + "expand_entry", "keys[index]].accepted == base", "keys[0]].accepted == base")
def test_a_replay_applies_the_rest_of_a_batch_of_which_a_checkpoint_has_saved_one_key():
    keys = [b"saved", b"unsaved"]
    cluster = with_value(*keys)
    cluster.submit(1, *[Operation(APPEND, key, b"x", deadline=cluster.now + 1) for key in keys])
    assert len(cluster.of(1, 3, Shortened)[0].message.bases) == 2
    cluster.exchange(*ABC)
    save_early(cluster, 3, b"saved")
    bounce(cluster, 3)
    assert [value_at(cluster, 3, key) for key in keys] == [VALUE + b"x"] * 2


@catches("U3", "a dropped base", SHORT + "expand_entry", ".accepted == base", ".accepted <= base", False)
@pytest.mark.parametrize("is_written_again", [False, True])
def test_a_replay_skips_the_votes_of_a_key_whose_drop_a_checkpoint_has_saved(is_written_again):
    cluster = with_value(capacity=Capacity(tombstones=1))
    append(cluster, ABC, b"a")
    assert cluster.call(ABC, DELETE).status == OK
    rows = cluster.nodes[3].disk.rows
    cluster.collect(ABC)
    assert cluster.record(3).is_void
    assert any(type(paxos.CODEC.decode(entry)) is Shortened for row in rows for entry in row)
    save_early(cluster, 3, KEY)
    if is_written_again:
        cluster.put(ABC, VALUE[::-1])
        append(cluster, ABC, b"b")
    bounce(cluster, 3)
    assert value_at(cluster, 3) == (VALUE[::-1] + b"b" if is_written_again else None)


@catches("U3", "a purged base", SHORT + "expand_entry", ".accepted == base", ".accepted <= base", False)
@pytest.mark.parametrize("returns", [False, True])
def test_a_replay_skips_the_votes_of_a_key_whose_purge_a_checkpoint_has_saved(returns):
    cluster = MovingCluster(4, take_over=True)
    key = key_where(cluster.map(1).begin_move(cluster.map(1).members, 3).finish_move(), lambda nodes, _: 1 not in nodes)
    cluster.put(cluster.up, VALUE, key)
    cluster.checkpoint(1)
    append(cluster, cluster.up, b"a", key)
    cluster.begin_move(cluster.up, cluster.up, 3)
    cluster.finish_move(cluster.up)
    cluster.run_among()
    assert cluster.record(1, key).is_void
    save_early(cluster, 1, key)
    if returns:
        cluster.begin_move(cluster.up, cluster.up, 0)
        cluster.finish_move(cluster.up)
        append(cluster, cluster.up, b"b", key)
    bounce(cluster, 1)
    assert value_at(cluster, 1, key) == (VALUE + b"ab" if returns else None)


def raise_floors(cluster):
    """Collect a tombstone with a higher ballot than node 1's first one."""
    nodes = (*cluster.up[1:], 1)
    cluster.put(nodes, b"", b"deleted")
    assert cluster.call(nodes, DELETE, None, b"deleted").status == OK
    cluster.collect(nodes, b"deleted")
    assert all(cluster.engine(node).acceptor.floor for node in nodes)


def checkpoint_until(cluster, node, is_saved):
    """Run a checkpoint until the condition holds, or else to its end."""
    cluster.step_checkpoint(node)
    while not is_saved() and cluster.nodes[node].checkpoint is not None:
        cluster.step_checkpoint(node)


@rules.catches_mutant(JOURNALS_REFUSED_ACCEPTS)
def test_a_replay_does_not_put_a_refused_vote_between_a_short_vote_and_its_base():
    first = b"a"
    cluster = with_value(capacity=Capacity(tombstones=1))
    raise_floors(cluster)
    cluster.put(ABC, bytes(300_000), first)  # It ends the first sync page.

    # Node 4 replaces node 3. It has the floor from the first page, and the key's page is on its way from node 2.
    cluster.begin_move(ABC, (1, 2, 4))
    cluster.run_among(seconds=5, until=lambda: any(KEY in each.message.keys for each in cluster.of(2, 4, SyncPage)))
    held = cluster.of(2, 4)
    cluster.packets = [each for each in cluster.packets if each not in held]
    cluster.exchange(1, 2, 3, 4)

    # Node 4 grants one write of a batch, and its floor refuses the other. Then its page brings the version before.
    deadline = cluster.now + 1
    cluster.submit(1, Operation(APPEND, KEY, b"1", deadline=deadline), Operation(PUT, first, b"x", deadline=deadline))
    while not cluster.of(1, 4, Proposals):  # The short form is answered with LacksBase.
        cluster.deliver((cluster.of(1, 4) or cluster.of(4, 1))[0])
    [batch] = cluster.of(1, 4)
    cluster.packets.remove(batch)
    cluster.exchange(*ABC)
    cluster.crash(1)
    for packet in [batch, *held]:
        cluster.deliver(packet, keep=True)
    assert (value_at(cluster, 4, first), value_at(cluster, 4)) == (b"x", VALUE)
    cluster.checkpoint(4)  # Those two rows are not committed yet, so they stay in the journal.
    cluster.finish_move((2, 3, 4))
    cluster.crash(3)

    append(cluster, (2, 4), b" acknowledged")
    bounce(cluster, 4)
    cluster.restart(1)
    assert cluster.get((1, 4)) == VALUE + b"1 acknowledged"


@rules.catches_mutant(SAVES_UNCOMMITTED_PURGE, PUT)
@pytest.mark.parametrize("unchosen", [APPEND, PUT], ids=["short vote", "whole vote"])
def test_an_unchosen_vote_does_not_return_after_a_crash_during_its_purge(unchosen):
    cluster = MovingCluster(5, take_over=True, capacity=Capacity(tombstones=1))
    key = key_where(cluster.map(1).begin_move(cluster.map(1).members, 3).finish_move(), lambda nodes, _: 1 not in nodes)
    disk, others = cluster.nodes[1].disk, (2, 3, 4, 5)
    cluster.put(cluster.up, VALUE, key)
    raise_floors(cluster)
    cluster.checkpoint(1)
    # Only node 1 votes for this write, and the others move the slot away from it.
    cluster.submit(1, Operation(unchosen, key, b"unchosen", deadline=cluster.now + 0.001))
    cluster.packets.clear()
    while cluster.commit(1):
        pass
    cluster.crash(1)
    cluster.begin_move(others, (1, *others), 3)
    cluster.finish_move(others)
    cluster.restart(1)

    def is_purge_queued():
        entries = [paxos.CODEC.decode(entry) for _, row in disk.queued for entry in row]
        return any(type(entry) is Purged and key in entry.keys for entry in entries)

    # A checkpoint has its chance to save the deletion, and the power fails before the purge is committed.
    cluster.run_among(seconds=10, until=is_purge_queued)
    assert is_purge_queued()
    checkpoint_until(cluster, 1, lambda: key not in disk.records)
    bounce(cluster, 1)
    cluster.run_among(seconds=3)
    # The slot returns, and a checkpoint that does not finish saves the base again.
    cluster.begin_move(cluster.up, cluster.up, 0)
    cluster.finish_move(cluster.up)
    checkpoint_until(cluster, 1, lambda: disk.records.get(key) == cluster.record(1, key).to_blob())
    append(cluster, (2, 1, 3), b"acknowledged", key)
    bounce(cluster, 1)
    assert cluster.get((4, 1, 5), key) == VALUE + b"acknowledged"


@catches("D3", "refused short vote journaled", APPLY, "without_short_accepts(shortened, refused)", "shortened")
def test_the_granted_part_of_a_batch_is_still_journaled_in_short_form():
    keys = (b"refused", b"granted")
    cluster = with_value(*keys)
    cluster.engine(3).receive(2, [Proposals(0, keys[:1], (make_ballot(99, 2),), (0,), (), (), ())], cluster.now)
    cluster.end_iteration(3)
    cluster.submit(1, *[Operation(APPEND, key, b"x", deadline=cluster.now + 1) for key in keys])
    cluster.deliver(cluster.of(1, 3, Shortened)[0])
    while cluster.commit(3):
        pass
    [entry] = map(paxos.CODEC.decode, cluster.nodes[3].disk.rows[-1])
    assert entry.request.accept_keys == (b"granted",)
    bounce(cluster, 3)
    assert [value_at(cluster, 3, key) for key in keys] == [VALUE, VALUE + b"x"]


@catches("U3", "no checkpoint", SHORT + "wants_checkpoint", "self.replay_bytes >", "0 >")
def test_omitted_values_bring_on_a_checkpoint_also_after_a_restart():
    cluster = with_value(capacity=Capacity(replay_bytes=3 * len(VALUE)))
    for count in range(1, 4):
        append(cluster, ABC, b"x")
        assert cluster.engine(3).wants_checkpoint == (count == 3)
    bounce(cluster, 3)
    assert cluster.engine(3).wants_checkpoint
    cluster.checkpoint(3)
    assert not cluster.engine(3).wants_checkpoint


def test_a_hung_disk_stops_the_votes_after_as_many_short_accepts_as_whole_ones():
    """Until its commit, each vote keeps a whole register in memory."""
    cluster = with_value(capacity=Capacity(backlog_bytes=4 * len(VALUE)))
    for _ in range(6):
        cluster.submit(1, Operation(APPEND, KEY, b"x", deadline=cluster.now + 1))
        for packet in cluster.of(1, 3):
            cluster.deliver(packet)
        cluster.exchange(1, 2)
    assert len(cluster.nodes[3].disk.queued) == 4


@pytest.mark.parametrize("field", ["bases", "checksums", "epoch"])
def test_a_short_accept_whose_fields_disagree_is_malformed(field):
    cluster = with_value()
    cluster.submit(1, Operation(APPEND, KEY, b"x", deadline=cluster.now + 1))
    message = cluster.of(1, 2, Shortened)[0].message
    assert paxos.CODEC.decode(paxos.CODEC.encode(message)) == message
    setattr(message, field, 7 if field == "epoch" else ())
    with pytest.raises(ProtocolError):
        paxos.CODEC.decode(paxos.CODEC.encode(message))


@pytest.mark.parametrize("register", [b"\1", registers.beginning(0)])
def test_a_base_for_a_malformed_register_or_one_without_a_value_is_refused(register):
    cluster = with_value()
    cluster.submit(1, Operation(APPEND, KEY, b"x", deadline=cluster.now + 1))
    message = cluster.of(1, 2, Shortened)[0].message
    message.request.accept_registers = (register,)
    with pytest.raises(ProtocolError):
        paxos.CODEC.decode(paxos.CODEC.encode(message))


test_mutant = rules.mutant_test()
