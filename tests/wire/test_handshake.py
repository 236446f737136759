"""Version negotiation with older and newer releases."""

import pytest
from msgspec.structs import astuple, replace

from paxoskv.core.errors import ProtocolError
from paxoskv.wire import checksums, client, framing, peer, peer_refusal
from paxoskv.wire.clock import ClockReport
from paxoskv.wire.vitals import Vitals

PROGRESS, CLOCK = (0, True, 0, 1.0, False), ClockReport(1, 0, None, None)
PEER = peer.PeerHello("paxos", "c", 1, 2, 1, 7, "disk", 0, True, (1, 2, 3), 1024, 1 << 20, "ab12", ("future",))
NODE = client.NodeHello("c", 1, 1024, 2048, "ab12", (client.CLUSTER_ID,))


def test_newer_releases_may_offer_more_versions_fields_and_capabilities() -> None:
    client.parse_hello((client.HELLO, 99, 1, ("future",), "", "new")).check_version()
    assert client.parse_node_hello((client.HELLO, client.WIRE_VERSION, *astuple(NODE), "new")) == NODE
    assert peer.parse_hello((peer.PEER_HELLO, 99, 1, *astuple(PEER), "new")) == (peer.VERSIONS.newest, PEER)
    heartbeat = peer.Heartbeat(
        1, True, True, 0, True, "ab12", (0, 0, ""), (), False, PROGRESS, b"", Vitals(), (), CLOCK
    )
    assert peer.parse_frame(framing.encode((peer.HEARTBEAT, *astuple(heartbeat), "new"))) == heartbeat


@pytest.mark.parametrize(("offer", "older"), [((3,), "client"), ((99, 98), "node"), ((3, 4), "client")])
def test_a_client_without_a_common_version_is_refused(offer: tuple[int, ...], older: str) -> None:
    with pytest.raises(ProtocolError, match=f"upgrade the {older}"):
        client.parse_hello((client.HELLO, *offer)).check_version()


@pytest.mark.parametrize(
    "body",
    [
        (peer.PEER_HELLO, 9, *astuple(PEER)[:12]),
        (peer.PEER_HELLO, 99, 98, "another layout"),
        (peer.GOODBYE, "the peer speaks version 10 of the peer protocol, this node 9"),
    ],
)
def test_a_peer_version_mismatch_names_the_remedy(body: tuple[object, ...]) -> None:
    with pytest.raises(ProtocolError, match=r"upgrade (all nodes to 0\.6\.0 first|this node)"):
        peer.parse_hello(body)


@pytest.mark.parametrize(
    "change", [{"node": 0}, {"incarnation": 2**24}, {"cluster_id": "a\n"}, {"features": ("a b",)}, {"epoch": "1"}]
)
def test_invalid_fields_are_refused(change: dict[str, object]) -> None:
    with pytest.raises(ProtocolError, match="malformed peer HELLO"):
        peer.parse_hello(framing.unpack(peer.pack_hello(replace(PEER, **change))[framing.LENGTH_BYTES :]))


@pytest.mark.parametrize("witness", [None, PEER])
def test_a_goodbye_has_the_kind_of_refusal_only_for_a_peer_that_understands_it(witness) -> None:
    error = peer.IdTaken("another disk", peer_refusal.DIFFERENT_DISK, 3)
    for with_kind, expected in ((True, error.refusal), (False, peer_refusal.Refusal())):
        body = checksums.unpack_sealed(peer.pack_goodbye(error, witness, with_kind)[framing.LENGTH_BYTES :])
        with pytest.raises(peer.Refused, match="another disk") as refused:
            peer.parse_hello(body)
        assert (refused.value.refusal, refused.value.witness) == (expected, witness)
    assert len(body) == (4 if witness else 2), "release 0.5.0 takes any fourth field for a handshake"
