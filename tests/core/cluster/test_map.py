import random
from collections import Counter

import pytest
from msgspec.structs import replace
from redis.crc import key_slot as redis_slot

from paxoskv.core.cluster.map import ClusterMap, Member, Range
from paxoskv.core.slots import SLOTS, key_slot


def members(count, zones=0):
    return [Member(node, zone=f"z{node % zones}" if zones else "") for node in range(1, count + 1)]


def copies(joint):
    return sum((end - each.start) * len(set(each.new) - set(each.old)) for each, end in joint.spans())


def test_slots_match_redis():
    rng = random.Random(1)
    for _ in range(3000):
        key = bytes(rng.choices(b"{}ab\xff", k=rng.randrange(1, 8)))
        assert key_slot(key) == redis_slot(key)


@pytest.mark.parametrize("zones", [0, 3])
def test_a_new_node_receives_its_share_and_little_else_moves(zones):
    current = ClusterMap.initial(members(3, zones), 3)
    for count in range(4, 14):
        joint = current.begin_move(members(count, zones), 3)
        assert copies(joint) <= 1.02 * joint.share(count)
        current = joint.finish_move()
        if count % 3 == 0:
            assert len({each.old for each in current.ranges}) == count // 3


@pytest.mark.parametrize("count", [3, 4, 5, 6, 7, 8, 9])
def test_a_replacement_takes_over_exactly_the_old_nodes_slots(count):
    current = ClusterMap.initial(members(count), 3)
    for gone in current.ids:
        joint = current.begin_move([each for each in members(count + 1) if each.id != gone], 3)
        assert copies(joint) == joint.share(count + 1) == current.share(gone)


@pytest.mark.parametrize("seed", range(12))
def test_random_changes_keep_zones_apart_and_shares_equal(seed):
    rng = random.Random(seed)
    names = rng.choice([[""], "a", "ab", "abc", "abcd", ["", "a", "b"], "abcdef"])
    current = ClusterMap.initial([Member(1)], 3)
    for _ in range(12):
        target = [each for each in current.members if rng.random() < 0.85]
        target += [Member(current.last_id + n, zone=rng.choice(names)) for n in range(1, rng.randint(2, 4))]
        replicas = rng.choice([3, 3, 3, 1, 2, 5])
        joint = current.begin_move(target, replicas)
        assert ClusterMap.decode(joint.encode()) == joint
        assert joint.abort_move().ranges == current.ranges
        current = joint.finish_move()
        assert {len(each.old) for each in current.ranges} == {min(replicas, len(target))}
        shares = [current.share(node) for node in current.ids]
        assert min(shares) > 0
        sizes = Counter(each.zone or each.id for each in target)
        if len(sizes) >= replicas:
            assert not current.shared_zones()
        if len(target) % replicas == 0 and max(sizes.values()) <= len(target) // replicas:
            assert max(shares) - min(shares) <= 1


def test_a_returning_replica_records_the_epoch_of_its_return():
    start = ClusterMap.initial(members(3), 3)
    grown = start.begin_move(members(4), 3).finish_move()
    back = grown.begin_move(members(3), 3).finish_move()
    assert {each.entered(1) for each in back.ranges} == {0, 3}
    with pytest.raises(ValueError, match="never reused"):
        back.begin_move(members(4), 3)


def test_a_joint_map_tolerates_only_what_both_sets_do():
    joint = ClusterMap.initial(members(1)).begin_move(members(3), 0)
    assert [joint.tolerated_failures(up) for up in ([1, 2, 3], [2, 3], [1])] == [0, -1, -1]
    assert joint.finish_move().tolerated_failures([1, 2, 3]) == 1


@pytest.mark.parametrize(
    "ranges",
    [
        (),
        (Range(1, (1,), (1,), (0,)),),
        (Range(0, (), (), ()),),
        (Range(0, (9,), (9,), (0,)),),
        (Range(0, (1, 1), (1, 1), (0,)),),
        (Range(0, (1,), (2,), (0, 0)),),
        (Range(0, (1,), (1,), (0,)), Range(SLOTS, (1,), (1,), (0,))),
    ],
)
def test_malformed_maps_are_refused(ranges):
    with pytest.raises(ValueError, match="malformed cluster map"):
        ClusterMap.decode(replace(ClusterMap.initial(members(3)), ranges=ranges).encode())
