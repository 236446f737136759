"""A damaged row costs one key on one replica, and gives no wrong answer (protocol.md section 12)."""

import pytest
from harness.moves import KEY, MovingCluster, key_where
from harness.rules import Rules

from paxoskv.core import errors
from paxoskv.core.blanks import encode_blank, is_blank, promise_of
from paxoskv.core.cluster.map import Member
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import APPEND, DELETE, GET, INCR, OK, PUT, Operation
from paxoskv.core.scan import ScanOperation
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.messages import (
    Accepted,
    Fetch,
    Fetches,
    FindOwners,
    GcRequest,
    Owners,
    Promised,
    Proposals,
    Registers,
    Shortened,
    SyncPage,
    TakeOver,
)
from paxoskv.paxos.move.merge import merge_pages
from paxoskv.paxos.records import with_bound

ABC = (1, 2, 3)
RULES = Rules()
catches = RULES.catches
ACCEPTOR = "paxos.acceptor:Acceptor."
RECOVERY = "paxos.recovery:Recovery."
REPAIR = "paxos.maintain.blank_repair:BlankRepair."
UNAVAILABLE = errors.Unavailable.status


def damage_row(cluster, node, key=KEY):
    """Replace a row by what storage returns for a damaged one."""
    rows = cluster.nodes[node].disk.records
    rows[key] = encode_blank(max([promise_of(row) for name, row in rows.items() if name]))


def damage(cluster, node, key=KEY):
    cluster.evict(node, key)
    damage_row(cluster, node, key)


def load_blank(cluster, node, key=KEY):
    """Damage a row and load it. The node does not begin the repair until its next tick."""
    damage(cluster, node, key)
    cluster.engine(node).loaded({key: cluster.nodes[node].disk.records[key]}, cluster.now)
    return cluster.record(node, key)


def damage_majority(cluster):
    for node in (1, 2):
        damage(cluster, node)
    for node in (1, 2):
        cluster.engine(node).rewrite_rows([KEY], cluster.now)


def restart_with_blanks(cluster, node, keys):
    cluster.checkpoint(node)
    cluster.crash(node)
    damage_row(cluster, node, keys[0])
    rows = cluster.nodes[node].disk.records
    rows.update(dict.fromkeys(keys, rows[keys[0]]))
    cluster.restart(node)


def evict_all(cluster, node):
    records = cluster.engine(node).records
    limit, records.cache_bytes = records.cache_bytes, 1
    for _ in range(20):
        records.evict()
    records.cache_bytes = limit


def stop_repairs(cluster, *nodes):
    for node in nodes:
        cluster.engine(node).blank_repair._next_attempt_at = lambda: float("inf")


def ask(cluster, node, message):
    """Return a replica's replies to a message from another node."""
    sender = node % 3 + 1
    cluster.packets.clear()
    cluster.engine(node).receive(sender, [message], cluster.now)
    cluster.end_iteration(node)
    while cluster.commit(node):
        pass
    return [packet.message for packet in cluster.of(node, sender)]


def votes_for(cluster, node, version, register, key=KEY):
    replies = ask(cluster, node, Proposals(1 << 30, (), (), (), (key,), (version,), (register,)))
    return not next(reply for reply in replies if type(reply) is Accepted).exceptions


def with_write_on_two(**options):
    """Return a cluster in which node 3 has missed the latest write."""
    cluster = MovingCluster(**options)
    cluster.put(ABC, b"old")
    for node in ABC:
        stop_repairs(cluster, node)
        cluster.engine(node).handoff.add = lambda *_: None
    cluster.put((2, 1), b"new")
    return cluster


def scan(cluster, nodes, keys_only=False):
    operation = ScanOperation(b"", None, keys_only, cluster.now + 1.0)
    cluster.scan(nodes[0], operation)
    cluster.run_among(nodes, until=lambda: operation.done)
    return cluster.result(operation).status, [(item.key, item.value) for item in operation.items]


# The repair.


@catches("H9", "no repair", REPAIR + "add", "self.rewrite((blank.key,))", "pass", 3, False)
@pytest.mark.parametrize("take_over", [False, True])
@pytest.mark.parametrize("nodes", [3, 5])
def test_a_blank_gets_its_register_back_under_the_same_client_version(nodes, take_over):
    cluster = MovingCluster(nodes, take_over=take_over)
    version = cluster.put(cluster.up, b"value")
    register = cluster.record(1).register
    load_blank(cluster, 1)
    assert cluster.engine(1).blank_keys() == [KEY]
    cluster.run_among(seconds=0.1)
    assert cluster.record(1).register == register
    assert cluster.call(cluster.up, GET).version == version
    status = cluster.engine(1).status()["engine"]
    assert (status["blank_keys"], status["repaired_blanks"]) == (0, 1)


@catches("H9", "the journal suffices", REPAIR + "_save", "self._unsaved.add(record.key)", "pass")
def test_a_replica_is_lagging_until_a_checkpoint_has_stored_the_repair():
    cluster = MovingCluster()
    cluster.put(ABC, b"value")
    damage(cluster, 1)
    engine = cluster.engine(1)
    engine.rewrite_rows([KEY], cluster.now)
    cluster.run_among(seconds=0.1)
    assert not cluster.record(1).is_blank
    assert engine.is_lagging
    assert engine.wants_checkpoint
    cluster.checkpoint(1)
    assert not engine.is_lagging
    assert not engine.wants_checkpoint
    assert not is_blank(cluster.nodes[1].disk.records[KEY])


def test_a_repair_that_a_running_checkpoint_writes_is_finished_by_the_next():
    cluster = MovingCluster()
    for key in (b"a", b"b", KEY):
        cluster.put(ABC, b"value", key)
    cluster.step_checkpoint(1)
    cluster.engine(1).rewrite_rows([KEY], cluster.now)
    cluster.run_among(seconds=0.1)
    cluster.checkpoint(1)
    cluster.checkpoint(1)
    assert not cluster.engine(1).is_lagging


def test_a_damaged_row_whose_record_is_cached_is_written_again_without_any_message():
    cluster = MovingCluster()
    cluster.put(ABC, b"value")
    cluster.checkpoint(1)
    row = cluster.nodes[1].disk.records[KEY]
    damage_row(cluster, 1)
    cluster.engine(1).rewrite_rows([KEY], cluster.now)
    cluster.tick(0.01, 1)
    cluster.checkpoint(1)
    assert cluster.nodes[1].disk.records[KEY] == row
    assert not cluster.packets


def test_a_start_finds_and_repairs_stored_blanks_that_nobody_reads():
    cluster = MovingCluster(sweeps=True)
    keys = [b"key-%d" % number for number in range(200)]
    for key in keys:
        cluster.put(ABC, key, key)
    cluster.checkpoint(1)
    cluster.crash(1)
    for key in keys:
        damage_row(cluster, 1, key)
    cluster.restart(1)
    cluster.run_among(seconds=3)
    assert cluster.engine(1).status()["engine"]["repaired_blanks"] == len(keys)
    cluster.checkpoint(1)
    assert not cluster.engine(1).is_lagging


def test_a_repair_waits_for_a_quorum_and_begins_as_soon_as_one_returns():
    cluster = MovingCluster()
    cluster.put(ABC, b"value")
    cluster.crash(3)
    load_blank(cluster, 1)
    cluster.run_among(seconds=100)
    assert cluster.engine(1).status()["engine"]["prepares"] == 1
    cluster.restart(3)
    cluster.run_among(seconds=0.05)
    assert cluster.engine(1).blank_keys() == []


def test_a_key_that_is_blank_on_a_majority_is_unavailable_and_costs_no_other_key():
    cluster = MovingCluster(sweeps=True, take_over=True)
    for key in (KEY, b"other"):
        cluster.put(ABC, b"value", key)
    damage_majority(cluster)
    for nodes in (ABC, (3, 2, 1)):
        assert cluster.call(nodes, GET).status == UNAVAILABLE
        assert cluster.call(nodes, PUT, b"new").status >= UNAVAILABLE
        cluster.put(nodes, b"new", b"other")
    cluster.run_among(seconds=60)
    assert [cluster.engine(node).blank_keys() for node in ABC] == [[KEY], [KEY], []]
    assert [cluster.engine(node).is_lagging for node in ABC] == [True, True, False]
    prepares = cluster.engine(1).status()["engine"]["prepares"]
    cluster.run_among(seconds=30)
    assert cluster.engine(1).status()["engine"]["prepares"] < prepares + 30


@catches("H9", "lasting blanks take all places", REPAIR + "_may_propose", "has_room and ", "")
def test_keys_that_stay_blank_do_not_hold_up_a_new_one():
    cluster = MovingCluster()
    lasting = [b"lasting-%d" % number for number in range(70)]
    for key in (KEY, *lasting):
        cluster.put(ABC, b"value", key)
    for node in (1, 2):
        restart_with_blanks(cluster, node, lasting)
    cluster.engine(1).rewrite_rows(lasting, cluster.now)
    cluster.run_among(seconds=20)
    damage_row(cluster, 1)
    cluster.engine(1).rewrite_rows([KEY], cluster.now)
    cluster.run_among(seconds=0.1)
    assert cluster.engine(1).status()["engine"]["repaired_blanks"] == 1


@pytest.mark.parametrize("take_over", [False, True])
@pytest.mark.parametrize("coordinator", ABC, ids=["owner", "blank", "other"])
def test_a_write_continues_from_the_value_and_replaces_the_blank(coordinator, take_over):
    cluster = MovingCluster(take_over=take_over)
    cluster.put(ABC, b"1")
    stop_repairs(cluster, 2)
    damage(cluster, 2)
    assert cluster.call((coordinator, *ABC), INCR, 1).value == 2
    cluster.run_among(seconds=2)
    assert cluster.get((2, 3)) == b"2"


def test_a_key_that_the_others_have_collected_stays_absent():
    cluster = MovingCluster(capacity=Capacity(tombstones=1))
    key = key_where(cluster.map(1), lambda _, home: home == 1)
    cluster.put(ABC, b"deleted", key)
    cluster.call(ABC, DELETE, key=key)
    cluster.checkpoint(1)
    cluster.collect(ABC, key)
    cluster.crash(1)
    damage_row(cluster, 1, key)
    cluster.restart(1)
    assert cluster.engine(1).blank_keys() == [key]
    cluster.run_among(seconds=0.5)
    assert cluster.engine(1).blank_keys() == []
    assert cluster.get(ABC, key) is None


@catches("H10", "a cached record is not written", REPAIR + "rewrite", "self._records.mark_dirty(record)", "pass")
def test_a_cached_record_is_kept_for_its_damaged_row_while_blanks_take_all_places():
    cluster = MovingCluster()
    lasting = [b"lasting-%d" % number for number in range(64)]
    for key in (KEY, *lasting):
        cluster.put(ABC, b"value", key)
    for node in (1, 2):
        restart_with_blanks(cluster, node, lasting)
    assert cluster.get(ABC) == b"value"
    cluster.engine(1).rewrite_rows(lasting, cluster.now)
    cluster.run_among(seconds=0.1)
    assert KEY in cluster.engine(1).records.resident
    damage_row(cluster, 1)
    cluster.engine(1).rewrite_rows([KEY], cluster.now)
    cluster.run_among(seconds=0.5)
    evict_all(cluster, 1)
    cluster.checkpoint(1)
    assert not is_blank(cluster.nodes[1].disk.records[KEY])


def test_a_new_blank_does_not_wait_for_all_lasting_ones_after_a_reconnect():
    cluster = MovingCluster()
    lasting = [b"lasting-%d" % number for number in range(100)]
    cluster.put(ABC, b"value")
    for node in (1, 2):
        restart_with_blanks(cluster, node, lasting)
    cluster.engine(1).rewrite_rows(lasting, cluster.now)
    cluster.run_among(seconds=30)
    cluster.cut(1, 3)
    cluster.connect(1, 3)
    cluster.run_among(seconds=0.02)
    damage_row(cluster, 1)
    cluster.engine(1).rewrite_rows([KEY], cluster.now)
    began = cluster.now
    cluster.run_among(seconds=30, until=lambda: cluster.engine(1).blank_repair.repaired)
    assert cluster.now - began < 1


def test_blanks_cost_nothing_while_no_quorum_is_up():
    cluster = MovingCluster(cache_bytes=25_000)
    keys = [b"key-%d" % number for number in range(200)]
    cluster.put(ABC, b"value")
    cluster.crash(3)
    restart_with_blanks(cluster, 1, keys)
    engine = cluster.engine(1)
    engine.rewrite_rows(keys, cluster.now)
    counts = {"ticks": 0, "checkpoints": 0, "loads": 0}

    def run(seconds):
        end, loads = cluster.now + seconds, engine.records.loads
        counts.update(ticks=0, checkpoints=0)
        while (due := engine.deadline()) is not None and due < end:
            cluster.tick(max(due - cluster.now, 0) + 1e-6, 1)
            counts["ticks"] += 1
            cluster.load(1)
            if engine.wants_checkpoint:
                cluster.checkpoint(1)
                counts["checkpoints"] += 1
        counts["loads"] = engine.records.loads - loads

    run(60)
    run(60)
    assert counts == {"ticks": 0, "checkpoints": 0, "loads": 0}


@pytest.mark.parametrize("is_damaged", [False, True])
def test_the_promises_for_large_values_stay_within_the_budget(is_damaged):
    cluster = MovingCluster()
    keys = [b"key-%d" % number for number in range(64)]
    for key in keys:
        cluster.put((2, 1, 3), bytes(1 << 20), key)
    engine = cluster.engine(1)
    if is_damaged:
        restart_with_blanks(cluster, 1, keys)
        engine = cluster.engine(1)
        engine.rewrite_rows(keys, cluster.now)
        cluster.tick(0.01, 1)
        cluster.load(1)
    else:
        for key in keys:
            engine.proposer.write_identity(key, cluster.record(1, key), cluster.now + 10, True)
        cluster.end_iteration(1)
    asked = sum([len(packet.message.prepare_keys) for packet in cluster.of(1, 2, Proposals)])
    assert 0 < asked << 20 <= engine.context.capacity.iteration_bytes + (2 << 20)


def test_a_repair_without_a_quorum_ends_if_a_peer_replaces_the_blank():
    cluster = MovingCluster()
    cluster.put(ABC, b"value")
    damage(cluster, 1)
    cluster.cut(1, 3)
    engine = cluster.engine(1)
    engine.rewrite_rows([KEY], cluster.now)
    cluster.run_among(seconds=0.2)
    assert engine.blank_keys() == [KEY]
    cluster.put((2, 1, 3), b"new")
    cluster.run_among(seconds=2)
    assert not cluster.record(1).is_blank
    cluster.checkpoint(1)
    cluster.run_among(seconds=35)
    cluster.checkpoint(1)
    evict_all(cluster, 1)
    assert (engine.is_lagging, engine.blank_keys()) == (False, [])


def test_a_value_expires_after_its_repair():
    cluster = MovingCluster(sweeps=True)
    expiry = cluster.engine(1).context.wall_ms + 3000
    cluster.submit(1, Operation(PUT, KEY, b"v", expiry=expiry, deadline=9))
    cluster.run_among(seconds=0.2)
    damage(cluster, 1)
    cluster.engine(1).rewrite_rows([KEY], cluster.now)
    cluster.run_among(seconds=1)
    assert cluster.record(1).register.endswith(b"v")
    for node in ABC:
        cluster.engine(node).wall(expiry + 1000)
    cluster.run_among(seconds=8)
    assert not [node for node in ABC if cluster.record(node).register.endswith(b"v")]


def test_a_ceiling_in_the_last_round_is_an_error():
    with pytest.raises(ValueError, match="last ballot"):
        with_bound(encode_blank(ballots.make_ballot(ballots.ROUND_MAX, 1)), 0)


# The acceptor.


@catches(
    "H2",
    "the bound ignores the ceiling",
    "paxos.records:with_bound",
    "blanks.promise_of(blank)",
    "0",
    also=["paxos.engine"],
)
@catches(
    "H4",
    "any vote replaces a blank",
    ACCEPTOR + "accept",
    "= version >> ballots.STEP_BITS",
    "= max(version >> ballots.STEP_BITS, record.promised)",
)
def test_a_blank_does_not_vote_for_the_version_on_which_the_others_agree():
    """The owner may have counted the lost vote for a later step."""
    cluster = MovingCluster()
    for nodes in (ABC, (2, 3, 1), ABC):
        cluster.put(nodes, b"old")
    agreed = cluster.record(3)
    cluster.submit(1, Operation(PUT, KEY, b"new"))
    cluster.packets.clear()
    cluster.commit(1)
    cluster.crash(1)
    cluster.restart(1)
    load_blank(cluster, 1)
    assert not votes_for(cluster, 1, agreed.accepted, agreed.register)


@catches("H2", "the bound ignores the floor", ACCEPTOR + "shared_ballot", "ballots.ballot_of(self.floor)", "0", "floor")
@catches("H2", "the bound ignores the reservation", ACCEPTOR + "shared_ballot", "self.reserved", "0", "reservation")
@pytest.mark.parametrize("shared", ["floor", "reservation"])
def test_a_bound_is_above_what_the_node_may_have_promised_without_a_record(shared):
    cluster = MovingCluster()
    cluster.put(ABC, b"value")
    ballot, acceptor = ballots.make_ballot(50, 2), cluster.engine(1).acceptor
    if shared == "floor":
        acceptor.raise_floor(ballot << ballots.STEP_BITS | 1)
    else:
        acceptor.reserved = ballots.start_of_round(51)
    assert load_blank(cluster, 1).promised > ballot


@catches("H4", "a blank ignores the floor", ACCEPTOR + "accept", " or record.is_blank", "")
def test_a_blank_refuses_a_vote_below_a_floor_that_has_passed_its_bound():
    """If the row hides a drop, and is readable after a crash, the replay would refuse that vote."""
    cluster = MovingCluster()
    cluster.put(ABC, b"value")
    load_blank(cluster, 1)
    floor = ballots.make_ballot(50, 2) << ballots.STEP_BITS | 1
    cluster.engine(1).acceptor.raise_floor(floor)
    assert not votes_for(cluster, 1, floor, cluster.record(2).register)
    cluster.run_among(seconds=0.5)
    assert cluster.engine(1).blank_keys() == []


@catches("H3", "a blank promises", ACCEPTOR + "prepare", " or record.is_blank", "")
def test_a_blank_and_a_replica_that_missed_a_write_are_no_quorum():
    cluster = with_write_on_two()
    damage(cluster, 1)
    assert cluster.call((3, 1), APPEND, b"!").status == UNAVAILABLE
    assert cluster.call((1, 3), APPEND, b"!").status >= UNAVAILABLE
    assert cluster.get((3, 2, 1)).startswith(b"new")


@catches("H3", "a blank grants a take-over", ACCEPTOR + "_refuse_take_overs", "elif record.is_blank:", "elif False:")
def test_a_blank_refuses_a_take_over_even_above_its_bound():
    cluster = MovingCluster(take_over=True)
    cluster.put(ABC, b"value")
    base = (load_blank(cluster, 1).promised + 2) << ballots.STEP_BITS | 1
    version = base + (1 << 30)
    request = TakeOver(1, (), (), (), (KEY,), (version,), (cluster.record(2).register,), bases=(base,))
    assert ask(cluster, 1, request)[0].exceptions


@catches(
    "H3", "a node builds on its blank", "paxos.propose.fast_path:FastPath._acquire", " and not record.is_blank", ""
)
def test_a_node_does_not_take_a_key_over_from_its_own_blank():
    cluster = MovingCluster(take_over=True)
    for _ in range(2):
        cluster.put(ABC, b"value")
    stop_repairs(cluster, 1)
    bound = load_blank(cluster, 1).promised
    cluster.engine(1).context.note_floor(bound)
    cluster.put(ABC, b"reserves ballots", b"other")
    assert cluster.call(ABC, APPEND, b"!").status == OK
    assert cluster.get(ABC) == b"value!"


@catches(
    "H3", "the refusal ends the ballot", "paxos.propose.rounds:Rounds._refused", "refusal.promised < ballot", "False"
)
def test_a_proposer_above_the_bound_waits_for_the_other_replicas():
    cluster = MovingCluster()
    cluster.put(ABC, b"value")
    cluster.engine(2).context.note_floor(load_blank(cluster, 1).promised)
    cluster.submit(2, Operation(PUT, KEY, b"new"))
    cluster.deliver(cluster.of(2, 1, Proposals)[0])
    cluster.deliver(cluster.of(1, 2, Promised)[0])
    assert cluster.engine(2).status()["engine"]["prepares"] == 1


@catches("H6", "a blank is dropped", ACCEPTOR + "_has_lost_tombstone", "if record.is_blank:", "if False:")
def test_a_blank_confirms_no_tombstone_and_is_not_dropped():
    cluster = MovingCluster()
    cluster.put(ABC, b"value")
    version = (load_blank(cluster, 1).promised + 2) << ballots.STEP_BITS | 1
    for drop in (False, True):
        assert ask(cluster, 1, GcRequest(1, drop, (KEY,), (version,)))[0].exceptions == (0,)
    assert cluster.record(1).is_blank


# Reads.


@catches(
    "H5",
    "a read fetches from a blank",
    "paxos.read.repair:ReadRepair.begin",
    "any(map(ballots.is_bound, column))",
    "False",
    (3, 1),
)
@pytest.mark.parametrize("nodes", [(1, 3), (3, 1)])
def test_a_read_that_meets_a_blank_needs_a_quorum_without_it(nodes):
    cluster = with_write_on_two()
    damage(cluster, 1)
    assert cluster.call(nodes, GET).status == UNAVAILABLE
    assert not cluster.engine(nodes[0]).status()["engine"]["fetches"]
    assert cluster.get((*nodes, 2)) == b"new"


def with_equal_bounds():
    cluster = MovingCluster()
    cluster.put(ABC, b"value")
    stop_repairs(cluster, 1, 2)
    assert load_blank(cluster, 1).accepted == load_blank(cluster, 2).accepted
    return cluster


@catches("H5", "equal bounds agree", "paxos.read.reader:Reader._answer_agreed", "if self.expects_blanks", "if False")
def test_a_read_does_not_take_equal_bounds_for_an_absent_key():
    assert with_equal_bounds().call((1, 2), GET).status == UNAVAILABLE


@catches(
    "H5",
    "a scan omits a blank",
    "paxos.read.scanner:Scanner._proceed",
    "if register and",
    "if register is not None and",
    False,
)
@pytest.mark.parametrize("keys_only", [False, True])
def test_a_scan_does_not_take_equal_bounds_for_an_absent_key(keys_only):
    assert scan(with_equal_bounds(), (1, 2), keys_only)[0] == UNAVAILABLE


@pytest.mark.parametrize("nodes", [ABC, (3, 1, 2)])
def test_a_scan_returns_a_key_whose_blank_is_only_on_disk(nodes):
    cluster = with_write_on_two()
    damage(cluster, 1)
    assert scan(cluster, nodes) == (OK, [(KEY, b"new")])


@catches("H5", "a fetch gets a bound", "paxos.acceptor_service:AcceptorService.on_fetches", " if register else 0", "")
def test_a_fetch_from_a_blank_gets_nothing():
    cluster = MovingCluster()
    cluster.put(ABC, b"value")
    load_blank(cluster, 1)
    [reply] = ask(cluster, 1, Fetches((Fetch(1, KEY),)))
    assert type(reply) is Registers
    assert (reply.items[0].version, reply.items[0].register) == (0, b"")


@catches(
    "H5", "a blank is handed off", "paxos.maintain.hinted_handoff:HintedHandoff.tick", "and register:", "and version:"
)
def test_a_blank_is_not_handed_off():
    cluster = MovingCluster()
    cluster.put(ABC, b"value")
    stop_repairs(cluster, 1)
    load_blank(cluster, 1)
    cluster.engine(1).handoff.add(3, [KEY])
    cluster.engine(1).tick(cluster.now)
    cluster.end_iteration(1)
    assert not cluster.of(1, 3, Proposals)


@catches(
    "H5",
    "a bound is a version",
    "paxos.maintain.catch_up:CatchUp._compare",
    "VERSION_MAX if not version or is_bound(version)",
    "0 if is_bound(version)",
    True,
)
@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_replica_is_lagging_while_a_blank_hides_the_write_that_it_has_missed(is_damaged):
    cluster = MovingCluster(sweeps=True)
    cluster.put(ABC, b"old")
    cluster.run_among(seconds=1)
    cluster.crash(3)
    cluster.put((2, 1), b"new")
    if is_damaged:
        damage(cluster, 1)
    cluster.crash(2)
    cluster.restart(3)
    cluster.run_among(seconds=5)
    assert cluster.engine(3).is_lagging or cluster.record(3).register.endswith(b"new")


@pytest.mark.parametrize("row", ["none", "blank"])
def test_a_replica_reports_the_ballot_of_a_possibly_absent_key_only_after_phase_1(row):
    """M10. The others may have a floor above the ballot, and a write that is sent to it then has no result (B6)."""
    cluster = MovingCluster()
    if row == "blank":
        cluster.put(ABC, b"value")
        cluster.call(ABC, DELETE)
        stop_repairs(cluster, 1)
        load_blank(cluster, 1)
    cluster.engine(1).receive(2, [FindOwners(1, (KEY,), 0)], cluster.now)
    cluster.end_iteration(1)
    assert not cluster.of(1, 2, Owners)


def test_a_peers_blanks_do_not_stop_the_comparison_of_later_keys():
    cluster = MovingCluster(sweeps=True)
    cluster.scan_records = 100
    keys = [b"a%04d" % number for number in range(600)]
    cluster.put(ABC, b"v", keys[0])
    cluster.run_among(seconds=1)
    cluster.crash(3)
    cluster.put((2, 1), b"new", b"z")
    cluster.crash(2)
    restart_with_blanks(cluster, 1, keys)
    cluster.restart(3)
    cluster.engine(3).set_client_load(1.0)
    cluster.run_among(seconds=5)
    catch_up = cluster.engine(3).sweeps.catch_up
    assert not catch_up._unchecked, len(catch_up.wanted)


def test_a_page_bounds_the_version_that_a_blank_hides():
    cluster = MovingCluster()
    version = cluster.put(ABC, b"value")
    damage(cluster, 1)
    operation = ScanOperation(b"", None, True, cluster.now + 1.0)
    cluster.scan(2, operation)
    cluster.run_among(until=lambda: operation.done)
    assert [item.version for item in operation.items] == [version]
    assert operation.version_bound >= version


# Moves.


@catches("H7", "equal bounds are not compared", "paxos.move.merge:_blank_keys", "is_bound(version)", "False")
def test_a_sync_disputes_a_key_with_equal_bounds_and_copies_the_bound_as_a_promise():
    bound = ballots.start_of_round(7)
    page = SyncPage(1, b"", (KEY,), (bound,), (bound << ballots.STEP_BITS,), (b"",), None, 0)
    merged, disputed = merge_pages(MovingCluster().engine(1).context.placement, 4, {1: page, 2: page})
    assert (disputed, merged.promised, merged.versions) == ([KEY], (bound,), (0,))


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("members", [(1, 2, 4), (3, 4, 5), (1, 2, 3, 4, 5)])
def test_a_move_keeps_a_write_that_a_source_has_lost(members, is_loaded):
    cluster = with_write_on_two()
    (load_blank if is_loaded else damage)(cluster, 1)
    cluster.begin_move(ABC, members)
    cluster.finish_move(cluster.up)
    assert cluster.get(members[::-1][: len(members) // 2 + 1]) == b"new"


@catches("H3", "a blank ends an abort", "paxos.move.abort:Abort._grants", "refusals[0].promised < min(", "0 > min(")
def test_the_old_replicas_abort_a_move_although_one_has_a_blank_map():
    cluster = MovingCluster()
    cluster.begin_move(ABC, (4, 5, 6))
    cluster.run_among(ABC, 0.02)
    stop_repairs(cluster, 1)
    load_blank(cluster, 1, MAP_KEY)
    aborted = cluster.map(2).abort_move()
    for _ in range(5):
        cluster.engine(2).propose_map(aborted, cluster.now)
        cluster.end_iteration(2)
        cluster.run_among(ABC, 0.1)
    assert cluster.map(2) == aborted


def test_a_move_to_two_replicas_waits_for_a_blank_until_it_is_aborted():
    cluster = MovingCluster()
    cluster.put(ABC, b"value")
    damage(cluster, 1)
    cluster.begin_move(ABC, (1, 2))
    cluster.run_among(seconds=3)
    assert cluster.engine(1).blank_keys() == [KEY]
    cluster.propose((2, 1, 3), cluster.map(2).abort_move())
    cluster.run_among(seconds=3)
    assert cluster.engine(1).blank_keys() == []
    assert cluster.get(ABC) == b"value"


def test_a_purge_deletes_a_blank_and_ends_its_repair():
    cluster = MovingCluster(replicas=3)
    joint = cluster.map(1).begin_move(map(Member, range(1, 7)), 3)
    key = key_where(joint.finish_move(), lambda nodes, _: 1 not in nodes)
    cluster.put(ABC, b"value", key)
    cluster.checkpoint(1)
    cluster.begin_move(ABC, range(1, 7), 3)
    cluster.finish_move(cluster.up)
    cluster.crash(1)
    damage_row(cluster, 1, key)
    cluster.restart(1)
    cluster.run_among(seconds=1)
    cluster.checkpoint(1)
    assert key not in cluster.nodes[1].disk.records
    assert not cluster.engine(1).is_lagging


# The replay.


def restart_with_damaged_row(cluster, node=1):
    cluster.crash(node)
    damage_row(cluster, node)
    cluster.restart(node)
    stop_repairs(cluster, node)


@catches(
    "H8",
    "the bound ignores the journal",
    RECOVERY + "_raise_bounds_above",
    "record.raise_bound(ballot)",
    "pass",
    "promise",
)
@catches(
    "H8", "the bound ignores a short Accept", "paxos.recovery:_highest_ballot", "entry.accept_versions", "()", "short"
)
@pytest.mark.parametrize("entry", ["promise", "short"])
def test_a_replay_raises_the_bound_above_what_it_cannot_apply(entry):
    cluster = MovingCluster(take_over=True)
    cluster.put((2, 1, 3), bytes(5000))
    cluster.checkpoint(1)
    record, ballot = cluster.record(1), ballots.make_ballot(900, 2)
    version, register = ballot << ballots.STEP_BITS | 1, record.register
    if entry == "promise":
        ask(cluster, 1, Proposals(1, (KEY,), (ballot,), (0,), (), (), ()))
    else:
        assert votes_for(cluster, 1, version, register)
        assert type(cluster.codec.decode(cluster.nodes[1].disk.rows[-1][-1])) is Shortened
    restart_with_damaged_row(cluster)
    assert cluster.record(1).is_blank
    assert not votes_for(cluster, 1, version - (1 << 30), register)


@catches("H8", "a blank is not stored", REPAIR + "rewrite", "self._records.mark_dirty(record)", "pass")
def test_the_raised_bound_outlasts_the_journal():
    cluster = MovingCluster()
    cluster.put(ABC, b"value")
    cluster.checkpoint(1)
    ballot, register = ballots.make_ballot(900, 2), cluster.record(1).register
    ask(cluster, 1, Proposals(1, (KEY,), (ballot,), (0,), (), (), ()))
    restart_with_damaged_row(cluster)
    cluster.checkpoint(1)
    cluster.crash(1)
    cluster.restart(1)
    cluster.engine(1).loaded({KEY: cluster.nodes[1].disk.records[KEY]}, cluster.now)
    assert not votes_for(cluster, 1, (ballot - 1) << ballots.STEP_BITS | 1, register)


@catches("H8", "the bound ignores a later floor", RECOVERY + "replay", "self._raise_all_bounds()", "pass")
def test_a_replay_leaves_the_bound_above_a_floor_that_rose_after_the_keys_last_entry():
    cluster = MovingCluster()
    cluster.put(ABC, b"old")
    cluster.checkpoint(1)
    cluster.put(ABC, b"new")
    floor = ballots.make_ballot(900, 2) << ballots.STEP_BITS | 1
    cluster.run_among(seconds=0.1)
    cluster.nodes[1].disk.rows.append([cluster.codec.encode(GcRequest(1, True, (b"other",), (floor,)))])
    restart_with_damaged_row(cluster)
    assert cluster.record(1).accepted > floor


def test_a_row_that_is_readable_again_after_a_crash_has_the_votes_cast_on_its_blank():
    cluster = MovingCluster(take_over=True)
    cluster.put(ABC, bytes(5000))
    row = cluster.evict(1)
    load_blank(cluster, 1)
    assert cluster.call((2, 1, 3), APPEND, b"!").status == OK
    cluster.run_among(seconds=1)
    cluster.crash(1)
    cluster.nodes[1].disk.records[KEY] = row
    cluster.restart(1)
    assert cluster.record(1).to_blob() == cluster.record(2).to_blob()


test_mutant = RULES.mutant_test()
