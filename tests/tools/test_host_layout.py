"""Laying nodes out on hosts, and the placement that results."""

import random
from collections import Counter
from pathlib import Path

import pytest
from msgspec.structs import replace

from paxoskv.core.address import Address
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import preferred_nodes
from paxoskv.core.errors import BadRequest
from paxoskv.server import config
from paxoskv.server.lifecycle.file_entry import find_node
from paxoskv.server.membership import move_plan
from paxoskv.server.modes import MODES
from paxoskv.tools.host_layout import HostPlan, add_hosts, divide_memory, follow_members, lay_out, replace_host
from paxoskv.wire.members import Candidate


def tables_of(hosts="abc", nodes=3):
    return lay_out(hosts, HostPlan(nodes, 7400, "/data", 64, tls=True))


def file_of(tables):
    return config.from_document({"cluster": "c", "nodes": tables}, Path("cluster.toml"))


def map_of(tables):
    return ClusterMap.initial(file_of(tables).as_change().nodes, 3)


def move_to(current, tables):
    return current.begin_move(file_of(tables).as_change().nodes, 3)


def hosts_of(current, nodes):
    return [Address.parse(member.peer).host for member in current.members if member.id in nodes]


def assert_apart(current):
    assert all(len(set(hosts_of(current, row))) == 3 for row in current.replica_sets())


@pytest.mark.parametrize("seed", range(8))
def test_replicas_stay_apart_and_coordinators_rotate_as_hosts_change(seed):
    rng = random.Random(seed)
    names = rng.sample("abcdefghijklmnopqrstuvwxyz", 20)
    nodes = [3, 3, 1, 2, 4, 6, 3, 3][seed]
    current = map_of(tables := tables_of([names.pop() for _ in range(rng.randint(3, 5))], nodes))
    for _ in range(8):
        hosts = sorted({table["zone"] for table in tables})
        host, kind = rng.choice(hosts), rng.choice(["add", "replace", "remove"][: len(hosts) - 1])
        if kind == "add":
            tables = add_hosts(tables, [names.pop()], "", current.last_id)
        elif kind == "replace":
            tables = replace_host(tables, host, rng.choice([host, names.pop()]), "", current.last_id)
        else:
            tables = [table for table in tables if table["zone"] != host]
        joint = move_to(current, tables)
        if kind == "replace":
            assert {each.node for each in move_plan.transfers(joint) if each.gains} == set(joint.move.joining)
        assert_apart(current := joint.finish_move())
        assert follow_members(tables, current, False) == tables
        if len(tables) % 3 == 0:
            load = Counter(hosts_of(current, preferred_nodes(current).values()))
            counts = [load[table["zone"]] for table in tables]
            assert max(counts) - min(counts) <= 1


def test_coordinators_rotate_where_choosing_row_by_row_would_skip_a_host():
    current = map_of(tables := tables_of("cdefg"))
    current = move_to(current, add_hosts(tables, "a", "", 15)).finish_move()
    assert sorted(hosts_of(current, preferred_nodes(current).values())) == list("acdefg")


@pytest.mark.parametrize(("host", "replaces", "zone"), [("a", 0, "a"), ("d", 0, "d"), ("a", 7, "a"), ("d", 7, "d")])
def test_a_node_that_joins_without_a_zone_gets_that_of_its_host(host, replaces, zone):
    current = map_of(tables_of())
    target = move_plan.with_candidate(current, Candidate(f"{host}:1", f"{host}:2", "", "disk"), replaces)
    assert target.members[-1].zone == zone
    assert_apart(current.begin_move(target.members, 3).finish_move())


def test_a_new_host_has_no_zone_if_zones_are_not_hosts():
    tables = [table | {"zone": f"rack-{table['zone']}"} for table in tables_of()]
    for host, zone in (("b", "rack-b"), ("d", "")):
        assert (
            move_plan.with_candidate(map_of(tables), Candidate(f"{host}:1", f"{host}:2", "", "x"), 0).members[-1].zone
            == zone
        )
    with pytest.raises(ValueError, match="--zone"):
        add_hosts(tables, "d", "", 9)
    assert add_hosts(tables, "d", "rack-a", 9)[-1]["zone"] == "rack-a"
    assert replace_host(tables, "c", "d", "", 9)[-1]["zone"] == "rack-c"


@pytest.mark.parametrize("successor", ["c", "d"])
def test_a_replacement_that_was_not_applied_is_undone(successor):
    current = map_of(tables := tables_of())
    edited = replace_host(tables, "c", successor, "", 9)
    assert edited[-1] == tables[-1] | {
        "id": 12,
        "zone": successor,
        "client": f"{successor}:7403",
        "peer": f"{successor}:7503",
        "tls_dir": "certs/node-12",
    }
    assert follow_members(edited, current, True) == tables
    assert follow_members(edited, move_to(current, edited).abort_move(), False) == tables


def test_members_that_joined_by_themselves_are_listed_with_their_predecessors_directory():
    tables = [{"id": node, "client": f"h{node}:1", "peer": f"h{node}:2"} for node in (1, 2, 3)]
    first = map_of(tables)
    members = [
        *first.members[:2],
        replace(first.members[2], id=4),
        replace(first.members[0], id=5, client="x:1", peer="x:2"),
    ]
    followed = follow_members(tables, first.begin_move(members, 3).finish_move(), False)
    assert add_hosts(followed, ["y"], "", 5)[-1] == {"id": 6, "client": "y:1", "peer": "y:2"}
    assert followed[2:] == [
        {"id": 4, "client": "h3:1", "peer": "h3:2", "data": "node-3"},
        {"id": 5, "client": "x:1", "peer": "x:2"},
    ]


def test_a_member_that_advertises_another_peer_address_keeps_its_settings():
    tables = tables_of()
    current = map_of([tables[0] | {"peer": "nat:1"}, *tables[1:]])
    assert follow_members(add_hosts(tables, "d", "", 9), current, True) == tables


def test_a_node_that_joined_after_an_edit_is_not_taken_for_a_new_node_of_the_file():
    first = map_of(tables := tables_of())
    target = move_plan.with_candidate(first, Candidate("a:1", "a:2", "", "disk"), 0)
    current, edited = first.begin_move(target.members, 3).finish_move(), add_hosts(tables, "d", "", 9)
    with pytest.raises(BadRequest, match="node 10 is at a:2, but the file lists it at d:7501"):
        move_plan.check_not_outdated(current, replace(file_of(edited).as_change(), epoch=2))
    with pytest.raises(ValueError, match="lacks node 10 at a:2"):
        follow_members(edited, current, True)


def test_edits_that_cannot_work_are_refused():
    tables = tables_of()
    with pytest.raises(ValueError, match="already runs members"):
        add_hosts(tables, "a", "", 9)
    with pytest.raises(ValueError, match="already runs members"):
        replace_host(tables, "a", "b", "", 9)
    with pytest.raises(ValueError, match="the hosts are a, b, c"):
        replace_host(tables, "x", "x", "", 9)
    with pytest.raises(ValueError, match="all members run on a"):
        replace_host(tables_of("a", 1), "a", "b", "", 1)
    with pytest.raises(ValueError, match="lacks node 10 at d:7501"):
        follow_members(tables, move_to(map_of(tables), add_hosts(tables, "d", "", 9)).finish_move(), False)
    with pytest.raises(ValueError, match="node 10 has no `tls_dir`"):
        add_hosts([*tables, {"id": 10, "client": "a:1", "peer": "a:2", "zone": "a"}], "d", "", 10)
    with pytest.raises(ValueError, match="ids up to 256"):
        add_hosts(tables, "d", "", 253)
    with pytest.raises(ValueError, match="second address, public:1"):
        add_hosts([tables[0] | {"client": "public:1"}, *tables[1:]], "d", "", 9)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("nodes", [1, 3, 16])
def test_the_nodes_of_a_host_fit_its_memory(mode, nodes):
    needed = nodes * MODES[mode].memory_needed(divide_memory(8 << 30, nodes, mode) << 20, 0)
    assert 0.99 * (7 << 30) < needed <= 7 << 30


def test_a_host_name_and_client_port_select_a_node():
    file = file_of(tables_of(["kv-0.example", "kv-1.example", "::1"]))
    names = ["kv-1:7402", "KV-1.example:7401", "[::1]:7403", "kv-1", "kv-1:7404", "kv-1:7502", "other-1.example:7401"]
    assert [find_node(file, name) for name in names] == [5, 4, 9, 0, 0, 0, 0]
