"""Peer identity checks, and when a new disk may vote."""

import pytest
from msgspec.structs import replace

from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.errors import ProtocolError
from paxoskv.server.peers import evidence
from paxoskv.server.peers.registry import PeerRegistry
from paxoskv.wire.peer import STARTS_MAX, IdTaken, PeerHello, Sighting, Start

OWN = PeerHello("paxos", "c", 1, 1, 1, 100, "disk 1", 0, True, (1, 2, 3), 1024, 1 << 20)


def hello(node: int, **changes: object) -> PeerHello:
    return replace(replace(OWN, node=node, process_nonce=100 * node, storage_uuid=f"disk {node}"), **changes)


def meet(known: PeerRegistry, *others: PeerHello) -> None:
    for other in others:
        known.check(other)
        known.record_hello(other)
        known.record_connection(other)


@pytest.fixture
def known() -> PeerRegistry:
    return PeerRegistry(OWN, {}, ())


def test_a_cluster_forms_once_all_founders_are_connected(known: PeerRegistry) -> None:
    meet(known, hello(2))
    assert known.unmet == [3]
    # A new cluster has nothing to copy. Waiting for all founders is better, because it proves that the cluster is new.
    assert not known.may_vote(caught_up=True, uptime_s=9)
    meet(known, hello(3))
    for node in (1, 2, 3):
        assert not known.is_new_cluster
        known.record_stored_disks(node, ("disk 1", "disk 2", "disk 3"))
    assert known.is_new_cluster
    assert known.may_vote(caught_up=False, uptime_s=9)


def test_a_node_that_enters_a_changed_cluster_must_copy_data(known: PeerRegistry) -> None:
    meet(known, hello(2, founding=False), hello(3))
    assert not known.is_new_cluster
    assert not known.may_vote(caught_up=False, uptime_s=1e9)
    assert known.may_vote(caught_up=True, uptime_s=0)


def test_a_founder_vouches_for_a_disk_when_a_peer_is_unreachable(known: PeerRegistry) -> None:
    meet(known, hello(2))
    assert known.record_heartbeat(2, 5, votes=True, founder=False)
    assert not known.may_vote(caught_up=False, uptime_s=1e9), (
        "a non-founder may never have seen this node's previous disk"
    )
    assert not known.record_heartbeat(2, 6, votes=True, founder=True)
    # The founder has met node 3, so this node probably will soon. The wait for that starts now, whatever the uptime.
    assert not known.may_vote(caught_up=False, uptime_s=100)
    assert not known.may_vote(caught_up=False, uptime_s=101)
    assert known.may_vote(caught_up=False, uptime_s=103)


@pytest.mark.parametrize(
    ("later", "message"),
    [
        (
            {"incarnation": 2, "process_nonce": 7, "commits": 4},
            "lost votes: its disk had 5",
        ),
        ({"incarnation": 1, "process_nonce": 7, "commits": 5}, "incarnation 1 made commits on another copy"),
        (
            {"incarnation": 2, "process_nonce": 7, "commits": 9, "storage_uuid": "disk 2b"},
            "different disk",
        ),
    ],
    ids=["restored", "same incarnation", "new"],
)
def test_another_disk_or_an_older_copy_is_refused(known: PeerRegistry, later: dict[str, object], message: str) -> None:
    meet(known, hello(2))
    known.record_heartbeat(2, 5, votes=True, founder=True)
    known.check(hello(2))  # The same process connects again.
    known.check(hello(2, incarnation=2, process_nonce=7, commits=5))
    with pytest.raises(ProtocolError, match=message):
        known.check(hello(2, **later))


def test_a_duplicate_process_is_not_reported_as_data_loss(known: PeerRegistry) -> None:
    meet(known, hello(2))
    known.record_heartbeat(2, 5, votes=True, founder=True)
    meet(known, hello(2, incarnation=2, process_nonce=7, commits=5))
    with pytest.raises(ProtocolError, match=r"node 2 .* twice.*incarnation 2"):
        known.check(hello(2))


def test_a_founder_vouches_even_after_another_vouched_node_has_restarted():
    nodes = (1, 2, 3, 4, 5)
    known = PeerRegistry(replace(OWN, nodes=nodes), {}, ())
    meet(known, hello(2, nodes=nodes), hello(3, nodes=nodes, founding=False))
    known.record_heartbeat(2, 1, votes=True, founder=True)
    assert not known.may_vote(caught_up=False, uptime_s=0)
    assert known.may_vote(caught_up=False, uptime_s=3)


def test_founders_must_agree_on_the_layout(known):
    with pytest.raises(ProtocolError, match="place keys differently"):
        known.check(hello(2, layout="other"))


def test_the_map_identifies_the_disks_of_members_that_were_never_connected(known):
    joint = ClusterMap.of((1, 2, 3)).begin_move([Member(1), Member(2), Member(4, disk="disk 4")], 0)
    known.follow(joint.finish_move())
    known.check(hello(4))
    known.check(hello(3))  # A removed node may connect in order to learn the map.
    for empty in (hello(4, storage_uuid="empty"), hello(3, joining=True)):
        with pytest.raises(IdTaken):
            known.check(empty)


def test_a_ticket_admits_only_one_database(known):
    known.follow(ClusterMap.of((1, 2, 3)).begin_move([Member(1), Member(2), Member(4, disk="ticket")], 0))
    meet(known, hello(4, ticket="ticket"))
    with pytest.raises(IdTaken):
        known.check(hello(4, ticket="ticket", storage_uuid="recreated"))


@pytest.mark.parametrize("writer", ["current", "0.3.0"])
def test_an_old_copy_is_still_refused_after_a_restart(known, writer):
    meet(known, hello(2))
    known.record_heartbeat(2, 5, votes=True, founder=True)
    stored = evidence.to_metadata(OWN.starts, known.sightings)
    if writer == "0.3.0":
        stored = {"peer_commits": f"[[2, {hello(2).process_nonce}, 5]]"}
    restarted = PeerRegistry(OWN, {}, (), evidence.load_sightings(stored, {}))
    restarted.check(hello(2))
    with pytest.raises(ProtocolError, match="has lost votes"):
        restarted.check(hello(2, incarnation=2, process_nonce=7, commits=4))


def test_a_late_heartbeat_does_not_lower_the_known_commits(known):
    meet(known, hello(2))
    for commits in (5, 3):
        known.record_heartbeat(2, commits, votes=True, founder=True)
    assert known.reported_commits(2) == 5


def test_a_restart_does_not_hide_the_loss_of_a_disk_whose_list_of_starts_is_full() -> None:
    metadata: dict[str, str] = {}

    def start(incarnation: int, commits: int) -> tuple[Start, ...]:
        starts = evidence.load_starts(metadata, Start(incarnation, nonce=incarnation, commits=commits))
        metadata.update(evidence.to_metadata(starts, {}))
        return starts

    for incarnation in range(1, STARTS_MAX + 1):
        start(incarnation, commits=0)
    seen = Sighting("disk 2", incarnation=STARTS_MAX, nonce=STARTS_MAX, start_commits=0, commits=50)
    # The disk returns from an image, outgrows its loss, and restarts before it meets the witness.
    start(STARTS_MAX + 1, commits=40)
    starts = start(STARTS_MAX + 2, commits=60)
    assert len(starts) == STARTS_MAX, "a handshake has room for a limited number"
    assert "started with 40" in evidence.find_loss(starts, 60, seen)


def test_the_counts_that_an_old_release_has_stored_do_not_override_later_sightings(known):
    meet(known, hello(2))
    stored = {"peer_commits": "[[2, 1, 1]]"} | evidence.to_metadata(OWN.starts, known.sightings)
    assert evidence.load_sightings(stored, {}) == known.sightings


def test_a_copy_that_was_refused_before_an_upgrade_stays_refused_however_much_it_has_written(known):
    meet(known, hello(2))
    known.sightings[2] = replace(known.sightings[2], copy_incarnation=2)
    with pytest.raises(ProtocolError, match="outdated at incarnation 2"):
        known.check(hello(2, incarnation=3, process_nonce=7, commits=100))
    known.check(hello(2, incarnation=3, process_nonce=7, commits=100, earlier_starts=hello(2).starts))
