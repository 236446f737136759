"""Health verdicts for partitions, shards, moves and older nodes, and the dashboard's load figures."""

import itertools
import json
import random
import time
from unittest.mock import AsyncMock, MagicMock

import msgspec
import pytest
from click.testing import CliRunner

from paxoskv.cli import main
from paxoskv.core.errors import AuthenticationFailed, BadRequest, OutcomeUnknown, Unavailable
from paxoskv.frontends.request_stats import RequestStats
from paxoskv.server.monitoring import health
from paxoskv.server.monitoring.domains import Place
from paxoskv.server.monitoring.findings import DAY_S, KINDS
from paxoskv.server.monitoring.health import check_stop, spare_connected_nodes, spare_nodes
from paxoskv.server.monitoring.load import LoadWindow
from paxoskv.server.monitoring.survey import ask_other_members, assess, view_of
from paxoskv.wire.vitals import Vitals


def report(node, sees, sets=((1, 2, 3),), epoch=0, **fields):
    members = sorted(set().union(*sets))
    return {
        "up": True,
        "address": f"n{node}",
        "cluster": "c",
        "node": node,
        "joining": False,
        "clock": {"offset_s": None, "known": True},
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


@pytest.mark.parametrize(
    ("sets", "down", "blank", "state"),
    [
        ([(1, 2, 3)], (), (1,), "degraded"),  # The other two serve the key.
        ([(1, 2, 3)], (), (1, 2), "no quorum"),
        ([(1, 2, 3)], (), (1, 2, 3), "no quorum"),
        ([(1, 2, 3)], (3,), (1,), "no quorum"),
        ([(1, 2, 3, 4, 5)], (3,), (1,), "degraded"),
        ([(1, 2, 3), (4, 5, 6)], (6,), (1,), "degraded"),
        ([(1, 2, 3), (4, 5, 6)], (6,), (4,), "no quorum"),
    ],
)
def test_a_node_with_lasting_blanks_counts_towards_no_quorum(sets, down, blank, state):
    up = sorted(set().union(*sets).difference(down))
    health = assess([report(node, up, sets, lasting_blanks=int(node in blank)) for node in up])
    assert (health.state, health.quorum, health.slot_quorum) == (state, state == "degraded", True)
    assert (health.tolerated_failures >= 0) == health.quorum
    assert not any("replace it" in each.remedy for each in health.findings)


@pytest.mark.parametrize(("count", "ending"), [(10, "k8, k9)"), (23, "k8, k9 and 13 more)")])
def test_health_fails_for_blank_keys_and_counts_those_that_it_does_not_name(count, ending, monkeypatch):
    statuses = [report(1, [2], lasting_blanks=count), report(2, [1])]
    monkeypatch.setattr("paxoskv.cli.cluster.health.survey", AsyncMock(return_value=(statuses, [])))
    monkeypatch.setattr("paxoskv.cli.cluster.health.connect", MagicMock())
    monkeypatch.setattr("paxoskv.cli.cluster.health.call", AsyncMock(return_value=[b"k%d" % n for n in range(10)]))
    result = CliRunner().invoke(main, ["health"])
    assert result.exit_code == 3, result.output
    assert ending in result.output
    assert "no quorum: 2 of 3 nodes available; node 1 cannot get a quorum for blank keys" in result.output


def test_nodes_that_answer_but_cannot_reach_each_other_are_no_quorum():
    assert not assess([report(node, ()) for node in (1, 2, 3)]).quorum
    assert problems(report(1, ()), report(2, [3]), report(3, [2])) == ["partitioned", None, None]


def test_nodes_connected_only_through_a_failed_node_are_no_quorum():
    assert not assess([report(1, [2, 3], disk="full"), report(2, [1]), report(3, [1])]).quorum


@pytest.mark.parametrize(
    ("down", "count", "blockers"), [(3, 10_000, [3]), (3, 9_999, []), (6, 10_000, []), (0, 10**6, [])]
)
def test_many_tombstones_are_reported_for_a_missing_node_that_shares_keys_with_their_holder(down, count, blockers):
    up = [node for node in range(1, 7) if node != down]
    health = assess([report(node, up, [(1, 2, 3), (4, 5, 6)], tombstones=count * (node == 1)) for node in up])
    found = [each for each in health.findings if each.kind == "tombstones-waiting"]
    assert [each.node for each in found] == blockers
    assert all("node 1 has about 10,000" in each.message for each in found)


def test_a_move_needs_both_replica_sets_of_the_newest_map():
    assert not assess([report(1, [2]), report(2, [1], [(1, 2, 3), (2, 3, 4)], epoch=1)]).quorum


def test_only_voting_nodes_count_and_each_counts_once():
    first = report(1, [2, 3])
    assert problems(first, report(2, [], disk="full"), report(3, [], joining=True)) == [None, "disk full", "joining"]
    assert not assess([report(1, [])] * 2).quorum


def test_a_wrong_or_unknown_clock_degrades_the_cluster_but_costs_no_vote():
    right = report(1, [2, 3], clock={"known": True, "offset_s": 1.5})
    behind = report(3, [1, 2], clock={"known": True, "offset_s": -60.0})
    health = assess([right, report(2, [1, 3], clock={"known": False, "offset_s": None}), behind])
    assert (health.quorum, health.tolerated_failures) == (True, 1)
    assert [member.clock_offset_s for member in health.members] == [1.5, None, -60]
    assert health.summary == (
        "degraded: 3 of 3 nodes available; tolerates 1 more failure; "
        "time unknown on node 2; clock 60.0 s behind on node 3"
    )


def test_clocks_are_not_blamed_while_too_few_nodes_run_to_know_the_time():
    unknown, sets = {"known": False, "offset_s": None}, [(1, 3, 5), (2, 4, 6)]
    health = assess([report(1, [2], sets, clock=unknown), report(2, [1], sets, clock=unknown)])
    assert {each.kind for each in health.findings} == {"no-quorum", "node-down"}


def test_a_node_without_a_cluster_map_vouches_for_its_peers():
    old = report(1, [2])
    del old["membership"], old["replica_sets"]
    assert problems(old) == [None, None, "down"]
    assert problems(old, {"up": False}, {"up": False}) == [None, None, "down"]
    assert not check_stop(view_of([old, {"up": False}, {"up": False}]), [3]).safe


async def test_another_cluster_at_a_members_address_does_not_count():
    async def ask(address):
        return [report(2, [1]) if address == "n2" else report(3, [1], cluster="other")]

    first = report(1, [2])
    assert problems(first, *await ask_other_members([first], ask)) == [None, None, "down"]


def linked(broken, sets=((1, 2, 3),), **fields):
    nodes = sorted(set().union(*sets))
    return [report(node, [each for each in nodes if {node, each} not in broken], sets, **fields) for node in nodes]


def kinds(*reports):
    return [(each.kind, each.node) for each in assess(reports).findings]


def failed(node, cause):
    return {"up": False, "address": f"n{node}", "error": f"n{node}: why", "cause": cause}


def test_a_broken_link_costs_the_spare_node():
    reports = linked([{1, 2}])
    health = assess(reports)
    assert (
        health.summary == "degraded: 3 of 3 nodes available; tolerates no more failures; node 1 has no link to node 2"
    )
    assert [check_stop(view_of(reports), [node]).safe for node in (1, 2, 3)] == [True, True, False]


def test_a_link_that_only_one_end_reports_as_down_is_broken():
    assert assess([report(1, [2, 3]), report(2, [3]), report(3, [1, 2])]).tolerated_failures == 0


def test_a_link_between_shards_matters_only_during_a_move():
    reports = linked([{1, 4}], [(1, 2, 3), (4, 5, 6)])
    assert (assess(reports).tolerated_failures, kinds(*reports)) == (1, [("link-broken", 1)])
    reports[0]["membership"]["moving"] = True
    assert assess(reports).tolerated_failures == 0


def test_the_margin_is_that_of_the_best_fully_connected_group():
    rng = random.Random(1)
    for _ in range(300):
        nodes = range(1, rng.randint(2, 8))
        sets = [rng.sample(nodes, rng.randint(1, len(nodes))) for _ in range(rng.randint(1, 3))]
        broken = [pair for pair in itertools.combinations(nodes, 2) if rng.random() < 0.2]
        groups = [group for size in range(len(nodes) + 1) for group in itertools.combinations(nodes, size)]
        connected = [group for group in groups if not set(itertools.combinations(group, 2)) & set(broken)]
        best = max(-1, *[spare_nodes(group, sets) for group in connected])
        assert spare_connected_nodes(nodes, broken, sets, is_moving=True) == best


def test_a_search_that_is_cut_short_still_finds_a_group():
    nodes = range(1, 102)
    assert spare_connected_nodes(nodes, [(node, node + 1) for node in range(1, 80, 2)], [nodes], False) == 10


def test_a_joiners_vote_completes_a_quorum_but_adds_no_margin():
    first, joiner = report(1, [2], [(1,), (1, 2)]), report(2, [1], [(1,), (1, 2)], joining=True)
    assert not assess([first, joiner]).quorum
    first["peers"]["2"]["votes"] = True
    assert assess([first, joiner]).summary == "degraded: 1 of 2 nodes available; tolerates no more failures"


@pytest.mark.parametrize(("cause", "kind"), [("login", "login-failed"), ("tls", "tls-failed")])
def test_a_failed_login_or_handshake_is_not_a_lost_quorum(cause, kind):
    refusing = [failed(2, cause), failed(3, cause)]
    assert (assess(refusing).state, kinds(*refusing)) == ("unknown", [(kind, None), (kind, None)])
    partly = [report(1, [2, 3]), *refusing]
    assert (assess(partly).state, assess(partly).quorum, kinds(*partly)) == ("unknown", False, [(kind, 2), (kind, 3)])
    assert assess([report(1, []), *refusing]).state == "no quorum", "node 1 does not reach them either"
    assert not check_stop(view_of([report(1, [2, 3]), report(2, [1, 3]), refusing[1]]), [1]).safe


def one_way_in(**vitals):
    """Only node 1 answers. `vitals` are those of node 3."""
    first = report(1, [2, 3])
    first["peers"]["2"]["vitals"] = {"reaches": [1, 3]}
    first["peers"]["3"]["vitals"] = {"reaches": [1, 2]} | vitals
    return [first, failed(2, "unreachable"), failed(3, "unreachable")]


def test_members_that_only_their_peers_reach_are_judged_by_their_heartbeats():
    not_reached = [("node-not-reached", 2), ("node-not-reached", 3)]
    assert assess(one_way_in()).summary == "healthy: 3 of 3 nodes available; tolerates 1 more failure; 2 warnings"
    assert kinds(*one_way_in()) == not_reached
    assert kinds(*one_way_in(disk="hangs")) == [("disk-hangs", 3), *not_reached]
    assert kinds(*one_way_in(reaches=[1])) == [("link-broken", 2), *not_reached]


def test_the_status_of_a_node_overrules_its_older_heartbeat():
    first = report(1, [2])
    first["peers"]["2"]["vitals"] = {"reaches": [1, 3]}
    assert kinds(first, report(2, [1]), failed(3, "unreachable")) == [("node-down", 3)]


def test_a_node_that_does_not_pass_on_heartbeats_proves_a_quorum_but_no_margin():
    health = assess([report(1, [2, 3]), failed(2, "unreachable"), failed(3, "unreachable")])
    assert (health.quorum, health.tolerated_failures) == (True, 0)


def test_no_stop_is_safe_that_relies_on_a_node_that_did_not_answer():
    first, _, third = one_way_in()
    view = view_of([first, report(2, [1, 3]), third])
    assert [check_stop(view, [node]).safe for node in (1, 2, 3)] == [False, False, True]
    assert check_stop(view, [1]).summary.endswith("the cluster would need node 3, which did not answer")


def test_a_member_that_a_move_adds_is_joining_also_if_it_does_not_answer():
    reports = one_way_in()
    reports[0]["membership"]["members"][2]["state"] = "joining"
    assert problems(*reports) == [None, None, "joining"]


def test_without_any_answer_the_quorum_is_unknown():
    health = assess([failed(1, "unreachable")])
    assert (health.summary, health.quorum) == ("unknown: no node answered", False)
    assert kinds(failed(1, "unreachable")) == [("no-answer", None)]


def test_a_link_that_loses_large_packets_keeps_its_quorum_but_adds_no_margin():
    reports = [*linked([])[:2], report(3, [1, 2], mtu_black_holes=[1, 2])]
    assert (kinds(*reports), assess(reports).tolerated_failures) == ([("mtu-black-hole", 3)], 0)
    assert [check_stop(view_of(reports), [node]).safe for node in (1, 2, 3)] == [False, False, True]
    assert assess([report(2, [3]), report(3, [2], mtu_black_holes=[1, 2])]).quorum


@pytest.mark.parametrize(
    ("fields", "kind", "node", "state"),
    [
        ({"certificate_expires_at": time.time() + 29 * DAY_S}, "certificate-expiring", 3, "healthy"),
        ({"certificate_expires_at": time.time() - 1}, "certificate-expired", 3, "degraded"),
        ({"certificate_rejected": True}, "certificate-rejected", 3, "healthy"),
        ({"disk_size_bytes": 100 << 30, "disk_available_bytes": 9 << 30}, "disk-low", 3, "healthy"),
        ({"disk": "behind"}, "disk-behind", 3, "healthy"),
        ({"disk": "full", "disk_size_bytes": 100, "disk_available_bytes": 0}, "disk-full", 3, "degraded"),
        ({"disk_size_bytes": 100 << 30, "disk_available_bytes": 0}, "disk-full", 3, "degraded"),
        ({"lagging_followers": [2]}, "node-lagging", 2, "degraded"),
        ({"lacks_keys": True}, "node-syncing", 3, "degraded"),
        ({"clients": 90, "clients_max": 100}, "connections-high", 3, "healthy"),
        ({"recent_refusals": 7, "recent_wait_ms": 250}, "node-overloaded", 3, "healthy"),
        ({"last_node_id": 253}, "node-ids-low", None, "healthy"),
        ({"release": "9.0"}, "mixed-releases", None, "healthy"),
        ({"restore_unfinished": True}, "restore-unfinished", None, "degraded"),
        ({"state": "refused", "refusal": "why"}, "node-refused", 3, "degraded"),
        ({"joining": True}, "node-joining", 3, "degraded"),
    ],
)
def test_each_condition_has_one_finding(fields, kind, node, state):
    reports = [*linked([])[:2], report(3, [1, 2], **fields)]
    assert (kinds(*reports), assess(reports).state) == ([(kind, node)], state)
    assert assess(reports).findings[0].remedy == KINDS[kind].remedy


@pytest.mark.parametrize("fields", [{"clients": 89, "clients_max": 100}, {"clients": 9999}, {"last_node_id": 252}])
def test_enough_connections_and_ids_have_no_finding(fields):
    assert kinds(*linked([])[:2], report(3, [1, 2], **fields)) == []


@pytest.mark.parametrize(
    ("loads", "is_found"),
    [((0.9, 0.3, 0.4), True), ((0.9, 0.3, 0.7), False), ((0.7, 0.1, 0.1), False), ((0.3, 0.9, 0.3), False)],
)
def test_spreading_is_advised_if_only_the_preferred_node_is_saturated(loads, is_found):
    reports = [each | {"cpu_load": load} for each, load in zip(linked([]), loads, strict=True)]
    reports[0]["preferred_over"] = [2, 3]
    assert (kinds(*reports), assess(reports).state) == ([("preferred-node-saturated", 1)] * is_found, "healthy")


@pytest.mark.parametrize(
    ("load", "idle_cores", "hosts", "count"),
    [(0.9, 3.0, "abc", 3), (0.9, 60, "abc", 8), (0.7, 3, "abc", 0), (0.9, 1, "abc", 0), (0.9, 3, "aaa", 0)],
)
def test_more_nodes_are_advised_if_one_is_saturated_beside_idle_cores(load, idle_cores, hosts, count):
    view = view_of([*linked([])[:2], report(3, [1, 2], cpu_load=load, idle_cores=idle_cores)])
    view = msgspec.structs.replace(view, places={node: Place(host, "") for node, host in enumerate(hosts, 1)})
    remedies = [each.remedy for each in health.judge(view).findings if each.kind == "cores-unused"]
    assert [f"set-nodes-per-host {count} " in each for each in remedies] == [True] * bool(count)


@pytest.mark.parametrize("fields", [{"certificate_expires_at": 1.0}, {"disk_available_bytes": 0}])
def test_a_node_that_is_about_to_fail_adds_no_margin(fields):
    reports = [*linked([])[:2], report(3, [1, 2], **fields)]
    assert assess(reports).tolerated_failures == 0
    assert [check_stop(view_of(reports), [node]).safe for node in (1, 2, 3)] == [False, False, True]


def test_it_is_not_safe_to_stop_a_node_that_could_not_come_back():
    reports = [*linked([])[:2], report(3, [1, 2], certificate_rejected=True)]
    assert [check_stop(view_of(reports), [node]).safe for node in (1, 2, 3)] == [True, True, False]


@pytest.mark.parametrize(("problem", "needs_file"), [("", True), ("it is invalid", False), ("it is invalid", True)])
def test_a_wrong_file_makes_a_stop_unsafe_only_if_the_host_needs_it_to_find_the_node(problem, needs_file):
    reports = [*linked([])[:2], report(3, [1, 2], file_problem=problem, needs_file=needs_file)]
    is_safe = not (problem and needs_file)
    assert [check_stop(view_of(reports), [node]).safe for node in (1, 2, 3)] == [True, True, is_safe]
    assert kinds(*reports) == [("config-not-used", 3)] * bool(problem)


def test_the_clock_of_a_node_that_is_cut_off_is_not_blamed():
    reports = [report(1, [2]), report(2, [1]), report(3, [], clock={"known": False, "offset_s": None})]
    assert kinds(*reports) == [("link-broken", 3)]


def test_no_stop_is_safe_without_a_raft_leader():
    assert not check_stop(view_of(linked([], raft={"leader": 0})), [3]).safe


def test_no_stop_is_safe_if_an_endpoint_belongs_to_another_cluster():
    reports = [*linked([]), failed(9, "refused")]
    assert kinds(*reports) == [("check-rejected", None)]
    assert not check_stop(view_of(reports), [3]).safe


def test_ample_space_and_a_distant_expiry_are_no_findings():
    fields = {"certificate_expires_at": time.time() + 31 * DAY_S, "disk_size_bytes": 1 << 40}
    assert kinds(*linked([], disk_available_bytes=50 << 30, **fields)) == []


def test_a_cluster_without_a_leader_or_without_spare_copies_has_a_finding():
    assert kinds(*linked([], raft={"leader": 0})) == [("no-leader", None)]
    assert kinds(*linked([], [(1,), (2,), (3,)])) == [("too-few-replicas", None)]
    assert kinds(*linked([], [(1,)])) == []


def test_a_lost_copy_is_a_warning_and_a_lost_shard_is_critical():
    sets = [(1, 2, 3), (3, 4, 5)]
    [lost_copy] = assess([report(node, (1, 2, 3, 4), sets) for node in (1, 2, 3, 4)]).findings
    assert (lost_copy.severity, lost_copy.message) == ("warning", "node 5 is down or unreachable")
    lost_shard = assess([report(node, (1, 2, 3), sets) for node in (1, 2, 3)]).findings[0]
    assert lost_shard.severity == "critical"
    assert lost_shard.message == "some keys, and all scans, are unavailable without nodes 4 and 5"


def test_text_from_a_node_cannot_control_the_terminal():
    [found] = assess([*linked([])[:2], report(3, [], state="refused", refusal="\x1b[2J")]).findings
    assert found.message.isprintable()


@pytest.fixture
def health_of(monkeypatch):
    def run(reports, *arguments):
        async def survey(endpoints, timeout):
            if isinstance(reports, Exception):
                raise reports
            return reports, []

        monkeypatch.setattr("paxoskv.cli.cluster.health.survey", survey)
        return CliRunner().invoke(main, ["health", "--endpoints", "n:1", *arguments])

    return run


def test_strict_and_without_fail_with_1_and_only_a_lost_quorum_with_3(health_of):
    def codes(reports):
        return [health_of(reports, *each).exit_code for each in ([], ["--strict"], ["--without", "3"])]

    assert codes(linked([])) == [0, 0, 0]
    assert codes(linked([], disk="behind")) == [0, 1, 0]
    assert codes(linked([{1, 2}])) == [0, 1, 1]
    assert codes([report(1, [])]) == codes([failed(1, "unreachable")]) == codes([failed(1, "tls")]) == [3, 3, 3]
    both = json.loads(health_of(linked([]), "--without", "1", "--without", "2", "--json").stdout)
    assert (both["tolerated_failures"], both["without"]["nodes"], both["without"]["safe"]) == (1, [1, 2], False)


def test_health_and_status_do_not_call_a_node_down_that_its_peers_reach(health_of, monkeypatch):
    async def survey(endpoints, timeout):
        return one_way_in(), []

    monkeypatch.setattr("paxoskv.cli.cluster.status.survey", survey)
    status = CliRunner().invoke(main, ["status", "--endpoints", "n:1"])
    assert "via peers" in status.stdout
    for result in (status, health_of(one_way_in()), health_of(one_way_in(), "--json")):
        assert result.exit_code == 0
        assert not [word for word in ("down", "NO", "no quorum", "salvage") if word in result.output]


def test_a_wrong_password_gives_an_unknown_state_beside_the_usual_error(health_of):
    result = health_of(AuthenticationFailed("wrong"), "--json")
    verdict = json.loads(result.stdout)
    assert (result.exit_code, verdict["state"], verdict["error"]) == (3, "unknown", "authentication-failed")
    assert "authentication-failed: wrong" in result.stderr


def test_without_takes_an_id_a_host_name_or_an_address(health_of):
    reports = linked([])
    for member, address in zip(
        reports[0]["membership"]["members"], ["db-0.kv:1", "10.0.0.2:1", "10.0.0.2:2"], strict=True
    ):
        member["client"] = address
    for name, node in [("2", 2), ("DB-0", 1), ("db-0.kv", 1), ("10.0.0.2:2", 3)]:
        assert f"\nsafe to stop node {node}:" in health_of(reports, "--without", name).stdout
    assert "not safe to stop nodes 2 and 3" in health_of(reports, "--without", "10.0.0.2").stdout
    for name, error in [("10", "is not a member"), ("", "is not a member")]:
        result = health_of(reports, "--without", name)
        assert (result.exit_code, error in result.stderr) == (2, True)


def test_load_figures_cover_only_the_recent_window():
    stats, vitals = RequestStats(), Vitals()
    window = LoadWindow(stats, 0)
    for count, name, status, seconds in [
        (81, "get", 0, 0.002),
        (9, "get", BadRequest.status, 0.002),
        (10, "put", OutcomeUnknown.status, 60),
        (20, "connection", Unavailable.status, None),
    ]:
        for _ in range(count):
            stats.record(name, status, seconds)
    window.update(vitals, 2)
    assert (vitals.requests_per_s, vitals.errors_per_s, vitals.p99_ms) == (60, 15, 10_000)
    assert 1 < vitals.p50_ms < 2.5
    for now in (3, 4):
        window.update(vitals, now)
    assert vitals == Vitals(requests_per_s=0, errors_per_s=0)
