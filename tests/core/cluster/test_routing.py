"""The preferred nodes of a cluster map, and its routing setting."""

import msgspec
import pytest
from msgspec.structs import replace

from paxoskv.core.cluster.map import SPREAD, ClusterMap, Member
from paxoskv.core.cluster.placement import Placement, preferred_nodes


def members(count, zones="abc"):
    return [Member(node, zone=zones and zones[(node - 1) % len(zones)]) for node in range(1, count + 1)]


def test_a_single_replica_set_prefers_its_oldest_node():
    assert preferred_nodes(ClusterMap.initial(members(5, "cba"))) == {(1, 2, 3, 4, 5): 1}


@pytest.mark.parametrize("zones", ["", "abc"])
@pytest.mark.parametrize("count", [4, 5, 6, 7, 8, 9, 10])
def test_replica_sets_prefer_different_nodes(count, zones):
    chosen = preferred_nodes(ClusterMap.initial(members(count, zones), 3))
    assert all(node in nodes for nodes, node in chosen.items())
    assert len(set(chosen.values())) == len(chosen) > 1


def test_rows_prefer_different_zones():
    assert list(preferred_nodes(ClusterMap.initial(members(9), 3)).values()) == [1, 5, 9]


@pytest.mark.parametrize("zones", ["", "abc"])
@pytest.mark.parametrize(("added", "removed"), [((7,), 0), ((7, 8, 9), 0), ((7,), 1), ((7,), 4)])
def test_a_move_changes_no_preference_until_it_ends_and_then_only_those_of_changed_sets(added, removed, zones):
    before = ClusterMap.initial(members(6, zones), 3)
    joint = before.begin_move([each for each in members(max(added), zones) if each.id != removed], 3)
    old, new = preferred_nodes(before), preferred_nodes(joint.finish_move())
    assert preferred_nodes(joint) == old
    assert {old[nodes] == new[nodes] for nodes in old.keys() & new.keys()} == {True}


def test_the_setting_selects_the_coordinator_and_leaves_the_home():
    default = ClusterMap.of((1, 2, 3))
    preferred, spread = Placement(default), Placement(replace(default, routing=SPREAD))
    for key in [b"%d" % number for number in range(20)]:
        assert (preferred.coordinator(key), preferred.home(key)) == (1, spread.coordinator(key))


def test_only_a_setting_other_than_the_default_is_encoded():
    default = ClusterMap.of((1, 2, 3))
    released = [
        0,
        [[node, "", "", "", ""] for node in (1, 2, 3)],
        0,
        [[0, [1, 2, 3], [1, 2, 3], [0, 0, 0]]],
        3,
        None,
        0,
        0,
    ]
    spread = replace(default, routing=SPREAD)
    assert default.encode() == msgspec.msgpack.encode(released)
    assert spread.encode() == msgspec.msgpack.encode([*released, SPREAD])
    assert ClusterMap.decode(spread.encode()) == spread
    assert spread.begin_move(members(4), 3).finish_move().routing == SPREAD
