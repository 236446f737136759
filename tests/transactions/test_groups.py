"""Transactions that commit together: rules X23 to X27 of docs/internals/transactions.md."""

from random import Random

import pytest
from harness.rules import Rules
from harness.transactions import ROUND_TRIP_S, UNKNOWN, VALUE_BYTES_MAX, World, append, check, get, incr, put

from paxoskv.core import errors, features, transaction
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.guard_operations import Acquire, Commit, Release, Reserve
from paxoskv.core.limits import Retention
from paxoskv.core.operations import CONDITION_FAILED, DELETE, NOT_AN_INTEGER, OK
from paxoskv.core.retry import ID_BYTES, as_resend
from paxoskv.core.transaction import Action
from paxoskv.transactions.queue import MEMBERS_MAX

A, B, C, D = b"a", b"b", b"c", b"d"
QUEUE = "transactions.queue:Queue."
GROUP = "transactions.group:GroupCommit."
DRAFT = "transactions.group:_Draft."
STORE = "core.receipts:store"
FIND = "core.receipts:_find_result"
rules = Rules()
catches = rules.catches


def begin_pair(world, first=b"", **options):
    """Start a group on node 1 with the anchor A. Returns its second member, whose own anchor is B."""
    world.begin(1, incr(A), incr(D))
    return world.begin(1, incr(B), incr(C), retry=first, **options)


def new_world(groups_resends):
    world = World()
    if not groups_resends:
        world.nodes[1].layer.use_features([features.TRANSACTION_GROUPS])
    return world


ONCE = {"a": b"1", "b": b"1", "c": b"1", "d": b"1"}


# X23


@catches("X23", "no_waiting", QUEUE + "_place", "member.overtaken < _OVERTAKEN_MAX", "False")
def test_transactions_that_wait_for_a_key_commit_together_in_order():
    world = World()
    calls = []
    for _ in range(20):
        calls.append(world.begin(1, incr(A), incr(B)))
        world.run(ROUND_TRIP_S / 10)
    assert world.settle() == {"a": b"20", "b": b"20"}
    assert [call.values for call in calls] == [[number, number] for number in range(1, 21)]
    assert (world.count("groups"), world.count("grouped"), world.count("commits")) == (1, 19, 20)


@catches("X23", "no_gate", QUEUE + "add", "self.allows_groups and ", "")
def test_groups_wait_for_their_feature():
    world = World()
    world.nodes[1].layer.use_features(())
    begin_pair(world)
    assert world.settle() == ONCE
    assert world.count("groups") == 0


@catches("X23", "unrelated_members_wait", GROUP + "_lock", "if self._group.waits else", "if True else", B)
@pytest.mark.parametrize("held", [A, B, C, D])
def test_a_locked_key_delays_only_the_member_that_needs_it(held):
    world = World()
    world.transact(2, get(held), hold=7, begins_hold=True, hold_ms=500)
    calls = {keys: world.begin(1, *map(incr, keys)) for keys in ((A, D), (B, C))}
    assert world.settle() == ONCE
    assert all([(call.seconds > 0.4) == (held in keys) for keys, call in calls.items()])


@catches("X23", "any_shards", QUEUE + "add", "self.placement is not None and", "False and")
@catches("X23", "waits_for_each", QUEUE + "_release_unclaimed", "member.shards != group.shards", "False")
def test_a_shard_that_hangs_delays_a_transaction_on_another_only_briefly():
    world = World()
    layer = world.nodes[1].layer
    layer.use_map(ClusterMap.of(range(1, 7), replicas=3))
    layer.use_features([features.TRANSACTION_GROUPS])  # Each resend below is then a group of its own.
    placement = layer._coordinator.queue.placement
    keys = [b"%d" % number for number in range(10, 40)]
    other = max([key for key in keys if placement.replicas(key) is not placement.replicas(keys[0])])
    failed = [key for key in keys if key < other and placement.replicas(key) is placement.replicas(keys[0])]
    for key in failed:
        world.begin(1, incr(key), get(other), retry=as_resend(world.new_id()))
    world.begin(1, incr(failed[0]))
    healthy = [world.begin(1, incr(other), retry=as_resend(world.new_id())) for _ in range(8)]
    while world.now < 0.06:
        world.run(0)
        for key in failed:
            for step in world.pending(1, Acquire, key):
                step.is_intercepted = True
        world.run(ROUND_TRIP_S / 4)
    assert (len(failed) > 4, {call.status for call in healthy}) == (True, {OK})


@pytest.mark.parametrize("round_trip_s", [0.001, 0.03])
def test_groups_on_hot_keys_stay_large_in_a_sharded_cluster(round_trip_s, monkeypatch):
    monkeypatch.setattr("harness.transactions.ROUND_TRIP_S", round_trip_s)
    world, rng = World(), Random(0)
    world.nodes[1].layer.use_map(ClusterMap.of(range(1, 7), replicas=3))
    keys = [b"%d" % number for number in range(10)]
    for _ in range(8):
        world.transact(1, incr(A))  # The node learns how long a round takes.
    for _ in range(32):
        world.repeat(lambda: world.begin(1, *map(incr, rng.sample(keys, 2))), until=world.now + 100 * round_trip_s)
    world.settle()
    assert world.count("commits") > 300


@catches(
    "X23",
    "stall_blocks_queue",
    QUEUE + "_is_stuck",
    "group.formed_at <= now - head_start_s - extra_s",
    "False",
    0.001,
    0.06,
)
@catches("X23", "stall_hidden", QUEUE + "_is_stuck", "now - stall_s", "-1", 1.0, 0.3)
@pytest.mark.parametrize(("latency_s", "seconds"), [(0.001, 0.06), (1.0, 0.3)])
def test_a_group_that_hangs_gives_way_on_the_keys_that_it_has_not_locked(latency_s, seconds):
    world = World()
    world.nodes[1].layer._scheduler.latency_s = latency_s
    world.begin(1, incr(A), incr(B))
    world.intercept(1, Acquire, A)
    waiter = world.begin(1, incr(B), incr(C))
    world.run(seconds)
    assert waiter.status == OK


@catches("X23", "large_group_gives_way", QUEUE + "_is_stuck", "waiter.awaited_key in group.keys", "False")
def test_a_large_group_keeps_its_waiters_together_for_about_a_second():
    world = World()
    for _ in range(100):
        world.begin(1, incr(A), incr(B))
    world.intercept(1, Acquire, A)
    assert 1.0 < world.wait(world.begin(1, incr(B), incr(C))).seconds < 1.1


@catches("X23", "reservations_spread", QUEUE + "_reserve_free_keys", " and member.awaited_key in ahead.keys", "")
def test_a_held_key_delays_the_other_keys_of_its_waiters_briefly_and_no_further_ones():
    world = World()
    world.transact(2, get(A), hold=7, begins_hold=True, hold_ms=500)
    for _ in range(40):
        world.begin(1, incr(A))
    world.run(0.005)
    calls = [world.begin(1, *map(incr, keys)) for keys in ((A, B), (B, C), (C, D))]
    world.settle()
    assert (calls[1].seconds < 0.06, calls[2].seconds < 0.01) == (True, True)


@catches("X23", "no_merging", QUEUE + "_place", "self._reserve_free_keys(member, ahead)", "pass")
def test_groups_on_hot_keys_stay_large_while_three_nodes_take_turns():
    world, rng = World(), Random(0)
    keys = [b"%d" % number for number in range(10)]
    world.transact(1, get(keys[0]), hold=7, begins_hold=True)
    for node in (1, 2, 3) * 30:
        world.repeat(lambda node=node: world.begin(node, *map(incr, rng.sample(keys, 2))), until=0.3)
        world.run(ROUND_TRIP_S / 10)
    world.settle()
    assert world.count("commits") > 1300


@catches("X23", "overtaken_forever", QUEUE + "_place", "member.overtaken += ", "")
def test_a_transaction_on_two_busy_keys_does_not_starve():
    world = World()
    for key in (A, B):
        for _ in range(2):
            world.repeat(lambda key=key: world.begin(1, incr(key), evaluation_s=0.004), until=1.0)
        world.run(0.003)
    both = world.begin(1, get(A), get(B), hold=7, begins_hold=True)
    assert world.wait(both).seconds < 0.2


def test_a_transaction_times_out_in_the_queue_and_its_client_sees_the_queue_move():
    world = World()
    world.transact(1, get(B), hold=7, begins_hold=True, hold_ms=500)
    waiter = world.begin(1, incr(A), incr(B), timeout_s=0.1)
    world.run(0.05)
    assert world.nodes[1].layer.idle_s(A, world.now) == 0
    assert (world.wait(waiter).status, waiter.seconds) == (errors.Unavailable.status, pytest.approx(0.1))
    assert world.settle() == {}


@catches("X23", "no_size_limit", QUEUE + "_can_unite", "members <= MEMBERS_MAX and", "True or", 4, 100, 1)
@pytest.mark.parametrize(("count", "keys", "size"), [(MEMBERS_MAX + 2, 1, 1), (4, 100, 1), (4, 1, 30_000)])
def test_a_group_is_limited_in_members_keys_and_bytes(count, keys, size):
    world = World()
    for number in range(count):
        world.begin(1, *[put(b"%d/%d" % (number, part), bytes(size)) for part in range(keys)])
    assert len(world.settle()) == count * keys
    assert world.count("groups") == 2


# X24 and X25


@catches("X25", "no_receipts", STORE, "for receipt in request.receipts:", "for receipt in ():")
@catches(
    "X25",
    "no_receipt_on_anchor",
    "transactions.attempt:TransactionAttempt.finish",
    "self.name, decision,",
    "self.name, {},",
)
def test_a_resend_of_any_member_returns_its_own_outcome():
    world = World(c=b"10")
    requests = [(incr(A), incr(C)), (incr(A), incr(B)), (incr(B), incr(C))]
    ids = [world.new_id() for _ in requests]
    calls = [world.begin(1, *actions, retry=first) for actions, first in zip(requests, ids, strict=True)]
    world.settle()
    assert world.count("grouped") == 3
    for actions, first, call in zip(requests, ids, calls, strict=True):
        assert world.wait(world.begin(2, *actions, retry=as_resend(first))).results == call.results
    assert world.settle() == {"a": b"2", "b": b"2", "c": b"12"}


@catches(
    "X25",
    "failure_not_stored",
    DRAFT + "add",
    "if retry := _id_of(transaction):",
    "if outcome.writes and (retry := _id_of(transaction)):",
)
def test_a_resend_does_not_succeed_after_the_condition_of_a_member_has_failed():
    world = World(b=b"closed")
    first, actions = world.new_id(), (check(B, b"open"), incr(C))
    world.begin(1, incr(A))
    assert world.wait(world.begin(1, *actions, retry=first)).status == CONDITION_FAILED
    world.call(1, put(B, b"open"))
    assert world.wait(world.begin(2, *actions, retry=as_resend(first))).status == CONDITION_FAILED
    assert world.settle() == {"a": b"1", "b": b"open"}


@catches("X24", "id_not_checked", GROUP + "_remove_duplicates", "attempt.used_ids.get(anchor, {})", "{}", False, True)
@catches("X24", "resent_watermark_ignored", FIND, "table.evicted_resent", "b''", True, True)
@catches("X24", "watermark_ignored", "core.result_table:ResultTable.is_new", "self.evicted_resent", "b''", True, False)
@pytest.mark.parametrize("groups_resends", [False, True])
@pytest.mark.parametrize("is_evicted", [False, True])
def test_a_first_copy_that_a_resend_has_overtaken_does_not_commit_in_a_group(is_evicted, groups_resends):
    world = new_world(groups_resends)
    first = world.new_id()
    world.transact(2, incr(B), incr(C), retry=as_resend(first))
    world.settle()
    if is_evicted:
        world.evict_results(B)
    late = begin_pair(world, first)
    assert world.settle() == ONCE
    assert late.status == (errors.TimestampRefused.status if is_evicted else OK)


@catches("X24", "resend_in_group", QUEUE + "add", "self.groups_resends", "True", False)
@catches("X24", "resend_checked_like_first_copy", FIND, "if retry[ID_BYTES] else", "if False else", True)
@pytest.mark.parametrize("groups_resends", [False, True])
def test_a_resend_whose_first_copy_was_evicted_does_not_commit_in_a_group(groups_resends):
    world = new_world(groups_resends)
    first = world.new_id()
    world.transact(2, incr(B), incr(C), retry=first)
    world.settle()
    world.evict_results(B)
    resend = begin_pair(world, as_resend(first))
    assert (world.settle(), resend.status) == (ONCE, errors.TimestampRefused.status)


@catches("X24", "duplicate_runs_alone", GROUP + "_remove_duplicates", "used[copy]", "None")
def test_resends_share_one_group_in_which_each_used_id_gets_its_stored_result():
    world = World()
    ids = [world.new_id() for _ in range(6)]
    for first in ids[:3]:
        world.transact(2, incr(A), incr(B), retry=first)
    world.settle()
    resends = [world.begin(1, incr(A), incr(B), retry=as_resend(first)) for first in ids]
    assert world.settle() == {"a": b"6", "b": b"6"}
    assert [call.values for call in resends] == [[number, number] for number in range(1, 7)]
    assert (world.count("groups"), world.count("grouped"), world.count("aborts")) == (1, 3, 0)


def test_a_member_does_not_get_the_stored_result_of_a_different_request():
    world = World()
    used = as_resend(world.new_id())
    world.transact(2, incr(B), retry=used)
    other = begin_pair(world, used)
    assert (world.settle(), other.status) == ({"a": b"1", "b": b"1", "d": b"1"}, errors.BadRequest.status)


def begin_stale_commit(world, retry):
    """Pause node 2 with a copy's Commit in flight, and abort that attempt. Returns the call and the Commit."""
    call = world.begin(2, incr(B), incr(C), retry=retry)
    stale = world.intercept(2, Commit)
    world.pause(2)
    world.call(3, incr(C, 0))
    world.run(0.1)
    return call, stale


@catches("X24", "abort_ends_the_check", FIND, "retry = next_id(retry)", "return None")
def test_a_resend_in_a_group_finds_the_commit_that_followed_an_abort():
    world = World()
    first = world.new_id()
    world.complete(begin_stale_commit(world, first)[1])
    world.resume(2)
    world.settle()
    resend = begin_pair(world, as_resend(first))
    assert (world.settle(), resend.values) == (ONCE, [1, 1])


@catches("X24", "repeated_id", GROUP + "_remove_duplicates", "in kept:", "in ():")
def test_two_requests_with_one_id_commit_once():
    world = World()
    first = world.new_id()
    copies = [begin_pair(world, first), world.begin(1, incr(B), incr(C), retry=as_resend(first))]
    assert world.settle() == ONCE
    assert [copy.values for copy in copies] == [[1, 1]] * 2


@catches("X24", "future_id", GROUP + "_collect_needs", "retry[:TIMESTAMP_BYTES] > latest", "False")
def test_a_member_with_an_id_from_the_future_is_refused():
    world = World()
    member = begin_pair(world, world.ids.issue(world.wall_ms + 60_000))
    assert world.settle() == {"a": b"1", "d": b"1"}
    assert member.status == errors.TimestampRefused.status


@catches("X25", "chain_not_followed", STORE, "else table.resent", "else ()", False, "resend", "first")
@catches("X25", "first_copys_abort_not_skipped", STORE, "table.results if", "table.resent if", False, "first", "resend")
@catches("X25", "first_copy_not_refused", STORE, "if is_resend and", "if False and", True, "first", "resend")
@pytest.mark.parametrize(("alone", "grouped"), [("resend", "first"), ("first", "resend"), ("resend", "resend")])
@pytest.mark.parametrize("is_evicted", [False, True])
def test_a_copy_that_uses_up_the_id_while_the_group_holds_its_locks_finds_the_receipt(is_evicted, alone, grouped):
    world = World()
    first = world.new_id()
    copies = {"first": first, "resend": as_resend(first)}
    call, stale = begin_stale_commit(world, copies[alone])
    begin_pair(world, copies[grouped])
    commit = world.intercept(1, Commit)
    assert commit.operation.key == A
    world.complete(stale)
    if is_evicted:
        world.evict_results(B)
    world.complete(commit)
    world.resume(2)
    assert world.settle() == ONCE
    assert call.status == (errors.TimestampRefused.status if is_evicted else OK)


@catches("X25", "recovery_drops_receipts", "transactions.recovery:release_of", "change.receipts", "()")
def test_a_member_takes_effect_once_wherever_its_coordinator_crashes():
    point = 0
    while True:
        world = World()
        ids = [world.new_id(), world.new_id()]
        requests = [(incr(A), incr(D)), (incr(B), incr(C), incr(D))]
        for actions, first in zip(requests, ids, strict=True):
            world.begin(1, *actions, retry=first)
        world.run((point // 2 + 0.5) * ROUND_TRIP_S / 2)
        if not world.steps:
            break
        if point % 2 and world.steps[-1].result is None:
            world.execute(world.steps[-1])
        world.crash(1)
        for actions, first in zip(requests, ids, strict=True):
            world.transact(2, *actions, retry=as_resend(first))
        world.sweep()
        assert world.settle() == {**ONCE, "d": b"2"}
        point += 1
    assert point == 20


@catches("X25", "receipt_repeated", STORE, "else table.resent", "else table.results")
def test_a_repeated_release_does_not_crowd_the_result_table():
    world = World()
    begin_pair(world, world.new_id())
    release = world.intercept(1, Release, B)
    world.execute(release)
    world.lose(release)
    assert (world.settle(), len(world.registers[B].table.results)) == (ONCE, 1)


@catches("X25", "no_acknowledgements", STORE, "table.acknowledge(retry)", "pass")
def test_a_receipt_brings_its_acknowledgements():
    world, first = World(), b""
    for _ in range(3):
        first = world.ids.issue(world.wall_ms) + first[:ID_BYTES]
        world.wait(begin_pair(world, first))
        world.settle()
    assert len(world.registers[B].table.results) == 1


# X26


@catches(
    "X26", "one_version", DRAFT + "_write", "next(self._reserved[key], 0) if key in self._reserved else 0", "version"
)
@catches("X26", "lock_name_installed", "core.guard:_install", "write.version or ", "")
@catches("X26", "lock_name_read", "transactions.reads:Reads._read_through", "write.version or ", "")
def test_each_writer_of_a_key_gets_its_own_version():
    world = World()
    calls = [world.begin(1, incr(A), incr(B)) for _ in range(3)]
    release = world.intercept(1, Release, B)
    assert world.count("grouped") == 3
    for position, key in enumerate((A, B)):
        versions = [call.results[position].version for call in calls]
        assert versions == sorted(set(versions))
        assert world.call(2, get(key)).version == versions[-1]
    world.complete(release)
    assert world.call(2, incr(B)).version > versions[-1]


@catches(
    "X26",
    "version_before_lock",
    "transactions.attempt:TransactionAttempt._acquire",
    " > self.states[key].next_version",
    "",
)
def test_a_version_that_was_reserved_before_the_lock_is_not_used():
    world = World()
    calls = [world.begin(1, incr(A)) for _ in range(2)]
    reserve = world.intercept(1, Reserve)
    world.execute(reserve)
    reserve.is_intercepted, reserve.due = False, world.now + ROUND_TRIP_S
    world.settle()
    assert calls[0].results[0].version < calls[1].results[0].version


@catches("X26", "no_version_left", DRAFT + "add", "if not states[key].next_version:", "if False:")
def test_a_writer_without_a_version_commits_later():
    world = World()
    calls = [world.begin(1, incr(A)) for _ in range(2)]
    world.lose(world.intercept(1, Reserve))
    assert world.settle() == {"a": b"2"}
    assert 0 < calls[0].results[0].version < calls[1].results[0].version


def test_a_member_sees_a_key_that_an_earlier_one_has_deleted_as_absent():
    world = World(a=b"old")
    world.begin(1, Action(DELETE, A))
    assert world.transact(1, check(A, 0), append(A, b"new")) == [None, 3]
    assert (world.settle(), world.count("grouped")) == ({"a": b"new"}, 2)


# X27


def test_a_member_that_fails_does_not_affect_the_others():
    world = World(b=b"text")
    calls = [world.begin(1, incr(A), action) for action in (incr(C), incr(B), check(B, b"other"), incr(C))]
    assert world.settle() == {"a": b"2", "b": b"text", "c": b"2"}
    assert [call.status for call in calls] == [OK, NOT_AN_INTEGER, CONDITION_FAILED, OK]
    assert world.count("grouped") == 4


@catches("X27", "late_member_evaluated", GROUP + "_time_out", "if member in self._results and", "if False and", Commit)
@catches(
    "X27",
    "shortest_deadline",
    GROUP + "_time_out",
    "each.transaction.operation.deadline <= scheduler.now",
    "True",
    Acquire,
)
@pytest.mark.parametrize("kind", [Acquire, Commit])
def test_each_member_has_its_own_deadline(kind):
    world = World()
    hasty = begin_pair(world, timeout_s=0.02)
    step = world.intercept(1, kind)
    assert world.wait(hasty).seconds == pytest.approx(0.02)
    world.complete(step)
    if kind is Commit:
        assert (hasty.status, world.settle()) == (UNKNOWN.status, ONCE)
    else:
        assert (hasty.status, world.settle()) == (errors.Unavailable.status, {"a": b"1", "d": b"1"})


def test_the_members_of_an_aborted_group_commit_later():
    world = World()
    member = begin_pair(world, world.new_id())
    commit = world.intercept(1, Commit)
    world.pause(1)
    world.call(2, incr(C, 0))
    world.complete(commit)
    world.resume(1)
    assert world.settle() == ONCE
    assert member.values == [1, 1]


@catches("X27", "doubt_is_retried", GROUP + "_conclude", "is_in_doubt(verdict.result)", "False")
def test_the_members_of_a_group_whose_commit_stays_in_doubt_are_not_run_again():
    world = World()
    member = begin_pair(world)
    commit = world.intercept(1, Commit)
    world.execute(commit)
    world.evict_results(A)
    world.lose(commit)
    assert world.settle() == ONCE
    assert member.status == UNKNOWN.status


@catches("X27", "no_byte_limit", DRAFT + "add", "if size > self._room:", "if False:")
def test_members_whose_writes_exceed_one_transaction_together_all_commit():
    large = bytes(VALUE_BYTES_MAX - 1)
    world = World(a=large, b=large, c=large)
    calls = [world.begin(1, append(key, b"!")) for key in (A, B, C)]
    too_large = world.begin(1, append(D, b"!"), *[get(key) for key in (A, B)])
    assert world.settle() == dict.fromkeys("abc", large + b"!")
    assert [call.status for call in (*calls, too_large)] == [OK, OK, OK, errors.BadRequest.status]


@catches("X27", "no_read_limit", GROUP + "_lock", "attempt.read_bytes > READ_BYTES_MAX or ", "")
def test_members_that_read_too_much_together_run_alone():
    keys = [b"%02d" % number for number in range(transaction.READ_BYTES_MAX // VALUE_BYTES_MAX + 1)]
    world = World(**dict.fromkeys([key.decode() for key in keys], bytes(VALUE_BYTES_MAX)))
    calls = [world.begin(1, check(key, -1), incr(key + b"+")) for key in keys]
    world.settle()
    assert ({call.status for call in calls}, world.count("grouped")) == ({OK}, 0)


@catches("X27", "no_result_limit", "transactions.services:Services.start_evaluation", "if outcomes and", "if False and")
def test_large_results_of_small_values_count_against_the_nodes_memory():
    world = World(a=bytes(1000))
    services = world.nodes[1].layer._coordinator._services
    object.__setattr__(services, "read_bytes_max", 40_000)
    calls = [world.begin(1, *[get(A)] * 20) for _ in range(10)]
    world.settle()
    assert sorted([call.status for call in calls]) == [OK] * 3 + [errors.Overloaded.status] * 7
    assert world.wait(world.begin(1, *[get(A)] * 20)).status == OK


@pytest.mark.parametrize("count", [1, 2])
def test_a_lack_of_memory_is_not_stored_as_the_result_of_an_id(count):
    world = World(b=bytes(1000))
    object.__setattr__(world.nodes[1].layer._coordinator._services, "read_bytes_max", 0)
    ids, actions = [as_resend(world.new_id()) for _ in range(count)], [incr(A), *[get(B)] * 20]
    for node, status, total in ((1, errors.Overloaded.status, None), (2, OK, b"%d" % count)):
        calls = [world.begin(node, *actions, retry=each) for each in ids]
        assert (world.settle().get("a"), {call.status for call in calls}) == (total, {status})


@catches("X27", "resends_count_once", "transactions.group:_table_bytes", "if receipt.retry[ID_BYTES]", "if False")
def test_the_receipts_of_resends_fit_into_a_result_table_three_times():
    """Releases up to 0.4.0 have tables of a third of the size, and may own the key during an upgrade."""
    world = World()
    for _ in range(MEMBERS_MAX):
        world.begin(1, incr(A), retry=as_resend(world.new_id()))
    for _ in range(3):
        world.execute(release := world.intercept(1, Release))
        world.lose(release)
    assert len(world.registers[A].table.encode()) <= Retention().table_bytes // 3


@catches("X27", "no_receipt_limit", DRAFT + "add", "if len(receipts) > 1 and", "if False and")
def test_one_group_does_not_overflow_a_result_table():
    world = World(b=bytes(1500))
    for _ in range(12):
        world.begin(1, incr(A), get(B), retry=world.new_id())
    assert len(world.intercept(1, Commit).operation.argument) < 9000


def test_members_that_find_no_room_commit_in_the_next_groups():
    world = World(b=bytes(1500))
    for _ in range(30):
        world.begin(1, incr(A), get(B), retry=world.new_id())
    assert (world.settle()["a"], world.count("grouped")) == (b"30", 30)


def test_a_member_on_free_keys_does_not_pay_for_each_locked_key_of_the_others():
    world, keys = World(), [b"%02d" % number for number in range(20)]
    world.transact(2, *map(get, keys), hold=7, begins_hold=True)
    for key in keys:
        world.begin(1, incr(key))
    assert world.wait(world.begin(1, incr(A))).seconds < 5 * ROUND_TRIP_S


@catches(
    "X27", "evaluations_overlap", GROUP + "_evaluate", "not running_keys.isdisjoint(member.transaction.keys)", "False"
)
def test_members_wait_for_their_evaluations_at_the_same_time_unless_they_share_a_key():
    world = World()
    calls = [world.begin(1, incr(key), evaluation_s=0.01) for key in (A, B, C, A)]
    assert world.settle() == {"a": b"2", "b": b"1", "c": b"1"}
    assert [call.seconds for call in calls[:3]] == [pytest.approx(0.013)] * 3


def test_a_slow_evaluation_does_not_hold_up_the_other_members():
    world = World()
    slow, fast = world.begin(1, incr(A), evaluation_s=1.0), world.begin(1, incr(B), evaluation_s=0.001)
    assert world.settle() == {"a": b"1", "b": b"1"}
    assert (slow.status, fast.seconds < 0.06) == (OK, True)


test_each_mutant_is_caught = rules.mutant_test()
