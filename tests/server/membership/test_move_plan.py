"""Planning moves, and the rules that keep cluster.toml from changing the placement of existing data."""

from pathlib import Path

import pytest

from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.cluster.membership import Identity, Membership
from paxoskv.core.errors import BadRequest, Unavailable
from paxoskv.server import config
from paxoskv.server.lifecycle.file_entry import find_node
from paxoskv.server.membership import move_plan
from paxoskv.server.membership.first_map import first_map, layout_digest
from paxoskv.wire.members import Candidate

NEW_DISK = Membership.of_new_disk(Identity("c", 1, "paxos", (1, 2, 3, 4)))


def file_of(*ids, zone="", port=1, **settings):
    nodes = [{"id": n, "client": f"kv-{n}.example:{port}", "peer": f"kv-{n}.example:9", "zone": zone} for n in ids]
    return config.from_document({"cluster": "c", "nodes": nodes, **settings}, Path("cluster.toml"))


SHARDED = first_map(file_of(1, 2, 3, 4, replicas=3, zone="a"), NEW_DISK)


def test_raft_mode_refuses_replicas():
    with pytest.raises(ValueError, match="Raft mode replicates one log"):
        file_of(1, mode="raft", replicas=3)


def test_a_pinned_node_takes_only_addresses_from_the_file():
    pinned = Membership.from_metadata(NEW_DISK.joined(True).pin(SHARDED.encode()).to_metadata())
    moved = pinned.with_file(Identity("c", 1, "paxos", (1, 2, 3, 5), file_epoch=2))
    found = first_map(file_of(1, 2, 3, 5, replicas=1, epoch=2, port=7), moved)
    assert moved.nodes == found.ids == (1, 2, 3, 4)
    assert layout_digest(found) == layout_digest(SHARDED)
    assert found.members[0].client == "kv-1.example:7"


@pytest.mark.parametrize("epoch", [1, 2])
def test_fully_replicated_data_is_sharded_only_by_a_move(epoch):
    file = file_of(1, 2, 3, 4, replicas=3, epoch=epoch)
    found = first_map(file, NEW_DISK.joined(True))
    assert [each.old for each in found.ranges] == [(1, 2, 3, 4)]
    assert (move_plan.from_file(found, file.as_change(), {}, SHARDED.ids) is not None) == (epoch == 2)


def test_an_unpinned_voter_keeps_its_members_and_plans_a_move_to_the_file():
    file = file_of(1, 2, 3, 5, epoch=2)
    found = first_map(file, NEW_DISK.joined(True).with_file(Identity("c", 1, "paxos", (1, 2, 3, 5), file_epoch=2)))
    assert found.ids == (1, 2, 3, 4)
    assert [member.id for member in move_plan.from_file(found, file.as_change(), {5: "disk"}, found.ids).members] == [
        1,
        2,
        3,
        5,
    ]


def test_a_raised_file_epoch_with_new_addresses_needs_no_move():
    assert move_plan.from_file(SHARDED, file_of(1, 2, 3, 4, epoch=2, port=7).as_change(), {}, SHARDED.ids) is None


def test_a_stale_file_cannot_remove_members_or_revive_an_id():
    with pytest.raises(BadRequest, match="omits the members 4"):
        move_plan.from_file(SHARDED, file_of(1, 2, 3, epoch=2).as_change(), {}, SHARDED.ids)
    smaller = SHARDED.begin_move(SHARDED.members[:3], 3).finish_move()
    with pytest.raises(BadRequest, match="never reused"):
        move_plan.from_file(smaller, file_of(1, 2, 3, 4, epoch=2).as_change(), {4: "disk"}, SHARDED.ids)


def test_a_file_replaces_only_members_that_an_earlier_file_listed():
    file = file_of(1, 2, 3, 5, epoch=2)
    assert move_plan.from_file(SHARDED, file.as_change(), {5: "disk"}, listed=(1, 2, 3, 4))
    with pytest.raises(BadRequest, match="omits the members 4"):
        move_plan.from_file(SHARDED, file.as_change(), {5: "disk"}, listed=(1, 2, 3))


def test_a_replacement_takes_the_zone_and_exactly_the_slots_of_its_predecessor():
    candidate = Candidate("kv-4.example:1", "kv-4.example:9", "", "disk")
    target = move_plan.with_candidate(SHARDED, candidate, replaces=4)
    joint = SHARDED.begin_move(target.members, target.replicas)
    assert {each.node: each.gains for each in move_plan.transfers(joint) if each.gains} == {5: SHARDED.share(4)}
    assert move_plan.warnings(joint) == ("some keys have several replicas in one zone (a)",)
    assert move_plan.with_candidate(joint, candidate, replaces=4) is None
    assert move_plan.without_nodes(joint, [4]) is None
    with pytest.raises(BadRequest, match="there is no node 6"):
        move_plan.without_nodes(joint, [1, 6])


@pytest.mark.parametrize(("name", "node"), [("kv-1", 1), ("KV-10.example", 10), ("pod-0", 1), ("pod-2.svc", 10)])
def test_a_host_name_identifies_a_node(name, node):
    assert find_node(file_of(1, 2, 10), name) == node


@pytest.mark.parametrize("name", ["kv", "pod-3", "kv-0"])
def test_an_unknown_host_name_is_refused(name):
    assert find_node(file_of(1, 2, 10), name) == 0


def moving(old, new, replicas=0):
    return ClusterMap.of(old, replicas).begin_move(map(Member, new), replicas)


@pytest.mark.parametrize("replicas", [0, 3])
def test_a_join_that_needs_the_newcomer_while_a_member_is_down_is_refused(replicas):
    joint = moving((1, 2, 3), (1, 2, 3, 4), replicas)
    down = next(node for each in joint.ranges if 4 in each.new for node in each.new)
    with pytest.raises(Unavailable, match=f"--replace {down}"):
        move_plan.check_quorums(joint, {1, 2, 3, 4} - {down})


@pytest.mark.parametrize(
    ("old", "new", "down"),
    [
        ((1,), (1, 2), ()),
        ((1,), (2,), ()),
        ((1, 2, 3), (1, 2, 4), (3,)),
        ((1, 2, 3), (2, 3, 4), (3,)),
        ((1, 2, 3, 4), (1, 2, 3, 4, 5), (4,)),
        ((1, 2, 3, 4, 5), (1, 2, 3, 4, 6), (4, 5)),
    ],
)
def test_other_joins_are_allowed(old, new, down):
    move_plan.check_quorums(moving(old, new), {*old, *new} - {*down})


def test_the_replacement_of_a_lost_joiner_takes_over_its_role():
    candidate = Candidate("kv-6.example:1", "kv-6.example:9", "", "disk")
    joint = SHARDED.begin_move([*SHARDED.members[:3], Member(5, zone="b")], 3)
    for current in (joint.abort_move(), joint.finish_move()):
        target = move_plan.in_place_of_joiner(current, candidate, 5, joint)
        assert [(member.id, member.zone) for member in target.members] == [(1, "a"), (2, "a"), (3, "a"), (6, "b")]


def test_an_undecided_abort_names_the_nodes_that_it_needs():
    joint = moving((1, 2, 3), (1, 2, 3, 4))
    with pytest.raises(move_plan.Busy, match=r"nodes 1, 2, 3;.*\(2, 3\)"):
        move_plan.check_abort_quorum(joint, (1, 4))
    move_plan.check_abort_quorum(joint, (1, 2))
    assert "unreachable nodes (3, 4)" in move_plan.explain_late_abort(joint, (1, 2))
    assert not move_plan.explain_late_abort(joint, (1, 2, 3))


@pytest.mark.parametrize(("successor", "warns"), [(252, False), (253, True)])
def test_a_move_warns_if_it_leaves_fewer_ids_than_members(successor, warns):
    joint = ClusterMap.of([1, 2, 3]).begin_move(map(Member, (1, 2, successor)), 0)
    assert any("node ids" in each for each in move_plan.warnings(joint)) == warns
