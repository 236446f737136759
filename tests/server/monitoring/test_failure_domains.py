"""Health reports name the hosts and zones whose failure the layout does not tolerate."""

import pytest
from click.testing import CliRunner

from paxoskv.cli import main
from paxoskv.cli.cluster import health as health_command
from paxoskv.core.cluster.layout import assign_slots
from paxoskv.core.slots import SLOTS
from paxoskv.server.monitoring.health import check_stop
from paxoskv.server.monitoring.survey import assess, view_of


def statuses(hosts, zones=None, sets=None, down=()):
    """Return the reports of a cluster whose node n runs on hosts[n - 1]."""
    nodes = range(1, len(hosts) + 1)
    members = [
        {"id": n, "client": f"n{n}:1", "peer": f"{hosts[n - 1]}:{7500 + n}", "zone": zones[n - 1] if zones else ""}
        for n in nodes
    ]
    return [
        {
            "up": True,
            "address": f"n{node}:1",
            "node": node,
            "joining": False,
            "clock": {"offset_s": None, "known": True},
            "peers": {str(each): {"state": "down" if each in down else "up"} for each in nodes if each != node},
            "membership": {"epoch": 0, "members": members},
            "replica_sets": sets or [list(nodes)],
        }
        for node in nodes
        if node not in down
    ]


def run_health(monkeypatch, reports, *options):
    async def survey(endpoints, timeout):
        return reports, []

    monkeypatch.setattr(health_command, "survey", survey)
    return CliRunner().invoke(main, ["health", *options])


@pytest.mark.parametrize(
    ("hosts", "zones", "kinds", "margin"),
    [
        ("abc", None, [], "1 more failure"),
        ("aaa", None, [], "1 more failure"),
        ("aaa", "xxy", [], "1 more failure"),
        (["localhost", "127.0.0.1", "[::1]"], None, [], "1 more failure"),
        ("abc", "xxx", [], "1 more failure"),
        ("aAb", None, ["replicas-share-host"], "1 more node failure, but no host failure"),
        ("aab", "aab", ["replicas-share-host"], "1 more node failure, but no host failure"),
        ("aab", "xyz", ["replicas-share-host"], "1 more node failure, but no host failure"),
        (["127.0.0.2", "127.0.0.2", "127.0.0.3"], None, ["replicas-share-host"], "1 more node failure, but no host"),
        ("abc", "xxy", ["replicas-share-zone"], "1 more node failure, but no zone failure"),
        ("abc", ["x", "", ""], [], "1 more failure"),
        ("aabbc", None, [], "2 more node failures, but only 1 host failure"),
        ("aaabc", None, ["replicas-share-host"], "2 more node failures, but no host failure"),
    ],
)
def test_a_domain_that_holds_a_quorum_is_a_finding(hosts, zones, kinds, margin):
    health = assess(statuses(hosts, zones))
    assert [each.kind for each in health.findings] == kinds
    assert f"; tolerates {margin}" in health.summary


def test_strict_fails_and_names_the_host(monkeypatch):
    assert run_health(monkeypatch, statuses("aab")).exit_code == 0
    result = run_health(monkeypatch, statuses("aab"), "--strict")
    assert result.exit_code == 1
    assert "without host a (it runs nodes 1 and 2)" in result.output


def test_margins_count_only_the_nodes_that_remain():
    assert assess(statuses("aabbc", down=[5])).summary.endswith("1 more node failure, but no host failure")
    assert check_stop(view_of(statuses("aabbc")), [5]).summary.endswith("1 more node failure, but no host failure")


def test_a_node_that_has_moved_counts_on_its_new_host():
    reports = statuses("aab")
    reports[1]["peer"] = "c:7502"
    assert not assess(reports).findings


def test_naming_hosts_as_zones_ends_the_finding():
    hosts, rows = "aabbcc", [(1, 2, 3), (4, 5, 6)]
    assert len(assess(statuses(hosts, sets=rows)).findings) == 2
    moved = assign_slots(dict(enumerate(hosts, 1)), 3, [rows[slot % 2] for slot in range(SLOTS)])
    assert not assess(statuses(hosts, hosts, sorted(set(moved)))).findings


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({"lagging_followers": [3], "lag_keys": [[3, 125_609]]}, "about 125,609 keys left"),
        ({"lagging_followers": [3], "lag_entries": [[3, 70]]}, "up to 70 log entries behind"),
        ({"lagging_followers": [3]}, "no estimate yet"),
        ({"lacks_keys": True}, "still copying"),
    ],
)
def test_a_node_that_is_catching_up_is_not_printed_as_ok(fields, line, monkeypatch):
    reports = statuses("abc")
    reports[2] |= fields
    result = run_health(monkeypatch, reports, "--without", "1")
    assert result.exit_code == 1
    assert all(text in result.output for text in ("node 3: catching up", line, "node 3 must catch up first"))


def test_no_stop_is_safe_while_followers_name_a_leader_that_has_stopped():
    reports = [each | {"raft": {"leader": 5}} for each in statuses("abcde", down=[5])]
    assert not check_stop(view_of(reports), [1]).safe
