"""Health verdicts for partitions, shards, moves and older nodes, and the dashboard's load figures."""

import pytest

from paxoskv.core.errors import BadRequest, OutcomeUnknown, Unavailable
from paxoskv.server.monitoring.load import LoadWindow
from paxoskv.server.monitoring.requests import RequestStats
from paxoskv.server.monitoring.survey import ask_other_members, assess
from paxoskv.wire.vitals import Vitals


def report(node, sees, sets=((1, 2, 3),), epoch=0, **fields):
    members = sorted(set().union(*sets))
    return {
        "up": True,
        "address": f"n{node}",
        "cluster": "c",
        "node": node,
        "joining": False,
        "disk": "ok",
        "peers": {str(each): {"state": "up" if each in sees else "down"} for each in members if each != node},
        "membership": {"epoch": epoch, "members": [{"id": each, "client": f"n{each}"} for each in members]},
        "replica_sets": sets,
    } | fields


def problems(*reports):
    return [member.problem for member in assess(reports).members]


@pytest.mark.parametrize(("up", "spare"), [((1, 2, 3, 4, 5, 6), 1), ((2, 3, 5, 6), 0), ((3, 4, 5, 6), -1), ((), -1)])
def test_the_weakest_replica_set_decides(up, spare):
    health = assess([report(node, up, [(1, 2, 3), (4, 5, 6)]) for node in up])
    assert (health.tolerated_failures, health.quorum) == (spare, spare >= 0)


def test_nodes_that_answer_but_cannot_reach_each_other_are_no_quorum():
    assert not assess([report(node, ()) for node in (1, 2, 3)]).quorum
    assert problems(report(1, ()), report(2, [3]), report(3, [2])) == ["partitioned", None, None]


def test_nodes_connected_only_through_a_failed_node_are_no_quorum():
    assert not assess([report(1, [2, 3], disk="full"), report(2, [1]), report(3, [1])]).quorum


def test_a_move_needs_both_replica_sets_of_the_newest_map():
    assert not assess([report(1, [2]), report(2, [1], [(1, 2, 3), (2, 3, 4)], epoch=1)]).quorum


def test_only_voting_nodes_count_and_each_counts_once():
    first = report(1, [2, 3])
    assert problems(first, report(2, [], disk="full"), report(3, [], joining=True)) == [None, "disk full", "joining"]
    assert not assess([first, first]).quorum


def test_a_wrong_or_unknown_clock_degrades_the_cluster_but_costs_no_vote():
    right = report(1, [2, 3], clock={"known": True, "offset_s": 1.5})
    right["peers"]["3"]["clock_offset_s"] = -60.0
    health = assess([right, report(2, [1, 3], clock={"known": False, "offset_s": None}), report(3, [1, 2])])
    assert (health.quorum, health.tolerated_failures) == (True, 1)
    assert [member.clock_offset_s for member in health.members] == [1.5, None, -60]
    assert health.summary == (
        "degraded: 3 of 3 nodes available; tolerates 1 more failure; "
        "time unknown on node 2; clock 60.0 s behind on node 3"
    )


def test_a_node_without_a_cluster_map_vouches_for_its_peers():
    old = report(1, [2])
    del old["membership"], old["replica_sets"]
    assert problems(old) == [None, None, "down"]
    assert problems(old, {"up": False}, {"up": False}) == [None, "down", "down"]


async def test_another_cluster_at_a_members_address_does_not_count():
    async def ask(address):
        return [report(2, [1]) if address == "n2" else report(3, [1], cluster="other")]

    first = report(1, [2, 3])
    assert problems(first, *await ask_other_members([first], ask)) == [None, None, "down"]


def test_load_figures_cover_only_the_recent_window():
    stats, vitals = RequestStats(), Vitals()
    window = LoadWindow(stats, 0)
    stats.latency["get"].observe(0.002, 90)
    stats.latency["put"].observe(60, 10)
    stats.counts.update(
        {("get", Unavailable.status): 6, ("put", OutcomeUnknown.status): 2, ("get", BadRequest.status): 9}
    )
    window.update(vitals, 2)
    assert vitals.errors_per_s == 4
    assert (vitals.requests_per_s, vitals.p99_ms) == (50, 10_000)
    assert 1 < vitals.p50_ms < 2.5
    for now in (3, 4):
        window.update(vitals, now)
    assert vitals == Vitals(requests_per_s=0, errors_per_s=0)
