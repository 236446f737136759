"""What a node's certificate allows it to do without a login: replace the member at its address, and nothing else."""

import asyncio
import contextlib
import os
import shutil
import uuid
from datetime import timedelta
from unittest.mock import AsyncMock, Mock

import pytest
import redis.asyncio
from harness.members import close_server, read_keys, settled, until_logged, write_keys
from harness.mutants import MethodMutant, Mutant, planted
from harness.native import NativeConnection
from harness.waiting import until_status

import paxoskv
from paxoskv.client.admin import members as client_members
from paxoskv.client.admin.members import ask_to_join
from paxoskv.client.requests.rpc import call
from paxoskv.core.address import Address
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.errors import BadRequest, PaxosKVError, PermissionDenied, Unavailable
from paxoskv.server.admin.member_calls import MemberCalls
from paxoskv.server.auth.tls import NodeTls
from paxoskv.server.membership import standby
from paxoskv.server.membership.standby import StandbyProtocol
from paxoskv.storage.directory import lost_votes
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, free_ports, prepare
from paxoskv.wire import users
from paxoskv.wire.members import Candidate, JoinReply, JoinRequest
from paxoskv.wire.security.certificates import Authority
from paxoskv.wire.security.tls import client_context
from paxoskv.wire.security.users import Rights

DAY = timedelta(days=1)
REFUSAL = 'the node was not admitted by its certificate (for the reason, find "rejoin refused" in the members\' logs)'


class Scene:
    """Node 1's handler for the call. Node 2 is down, and a candidate waits at `address`."""

    def __init__(self, folder):
        self._folder = folder
        self.first, self.address, self.other = (Address("127.0.0.1", port) for port in free_ports(3))
        self.members = {1: self.first, 2: self.address}
        self.up = [1]
        self.has_tls = True
        self.log = Mock()
        self.cluster_in_file = ""

    def _tls(self, cluster, node, address, ca="ca"):
        directory = self._folder / str(uuid.uuid4())
        Authority(self._folder / ca).issue(directory, cluster, node, address, [], DAY)
        return NodeTls(directory if self.has_tls else None, Mock())

    async def rejoin(self, cluster="c", node=2, named=None, ca="ca", asks_for=0, is_own_request=True, **fields):
        """Return the ids of the members that the request leads to. The first arguments describe the certificate."""
        current = ClusterMap.initial([Member(n, f"client:{n}", str(peer)) for n, peer in self.members.items()])
        context = Mock(id=1, cluster_map=current, tls=self._tls("c", 1, self.first), log=self.log)
        context.config.cluster = "c"
        planned = []

        async def begin(planner):
            planned.extend(member.id for member in planner(current).members)

        members = Mock(begin=begin)
        members.describe().members = [Mock(id=each, up=True) for each in self.up]
        waiting, stranger = (Candidate("client:9", str(self.address), "", str(uuid.uuid4()), asks_for) for _ in "ab")
        tls = self._tls(cluster, node, named or self.address, ca)
        server = await asyncio.get_running_loop().create_server(
            lambda: tls.accept_peer(lambda: StandbyProtocol(waiting)), *self.address
        )
        try:
            request = JoinRequest(waiting if is_own_request else stranger, cluster=self.cluster_in_file, **fields)
            reply = await MemberCalls(context, Mock(), Mock(), members, Mock())._rejoin(Mock(), request)
        finally:
            await close_server(server)
            await asyncio.sleep(0.02)  # Let the probe's connection close.
        if not planned:
            raise Unavailable(reply.reason)
        return planned

    @contextlib.contextmanager
    def refused(self, reason):
        """Expect the one refusal that strangers get, and this reason in the member's log."""
        with pytest.raises(PermissionDenied) as refusal:
            yield
        assert str(refusal.value) == REFUSAL
        assert self.log.warning.call_args.args == ("rejoin refused",)
        assert reason in self.log.warning.call_args.kwargs["reason"]


@pytest.fixture
def scene(tmp_path, monkeypatch):
    monkeypatch.setattr(standby, "_TIMEOUT_S", 60)
    return Scene(tmp_path)


@pytest.mark.parametrize("node", [2, 0])
async def test_a_certificate_replaces_the_member_at_its_address_whatever_the_request_names(scene, node):
    assert await scene.rejoin(node=node, replaces=1) == [1, 3]


async def test_another_nodes_certificate_is_refused(scene):
    with scene.refused("belongs to another cluster or node"):
        await scene.rejoin(node=1, named=scene.first)


async def test_a_certificate_for_an_unused_id_is_refused(scene):
    with scene.refused("choose its id"):
        await scene.rejoin(node=9, named=scene.other, asks_for=9)


async def test_another_clusters_certificate_is_refused(scene):
    with scene.refused("belongs to another cluster or node"):
        await scene.rejoin(cluster="other")
    with scene.refused("not signed by the trusted CA"):
        await scene.rejoin(ca="other")


async def test_a_certificate_adds_no_member(scene):
    scene.members[2] = scene.other
    with scene.refused("cannot add one"):
        await scene.rejoin()


async def test_a_request_from_anyone_but_the_certificates_holder_is_refused(scene):
    with scene.refused("another node answers"):
        await scene.rejoin(is_own_request=False)


async def test_a_connected_member_is_not_replaced(scene):
    scene.up.append(2)
    with scene.refused("still connected"):
        await scene.rejoin()


async def test_nothing_is_proven_without_tls(scene):
    scene.has_tls = False
    with scene.refused("does not use TLS"):
        await scene.rejoin()


async def test_only_a_proven_node_learns_the_clusters_name(scene):
    scene.cluster_in_file = "other"
    with scene.refused("another node answers"):
        await scene.rejoin(is_own_request=False)
    with pytest.raises(BadRequest, match="belongs to 'c'"):
        await scene.rejoin()


def request_from(peer):
    return JoinRequest(Candidate("client:9", peer, "", str(uuid.uuid4())), rejoin=True)


def handler_with_members_down(log):
    current = ClusterMap.initial([Member(n, f"client:{n}", f"peer:{n}") for n in (1, 2, 3)])
    members = Mock()
    members.describe().members = []
    calls = MemberCalls(Mock(cluster_map=current, log=log, now=lambda: 0.0), Mock(), Mock(), members, Mock())
    return lambda peer: calls._rejoin(Mock(), request_from(peer))


@pytest.mark.interpreted
async def test_a_silent_member_delays_no_other_request(monkeypatch):
    async def probe(context, address):
        if address.port == 2:
            await asyncio.Event().wait()

    monkeypatch.setattr(standby, "probe", probe)
    rejoin = handler_with_members_down(Mock())
    for _ in range(2):  # A cancelled probe makes room for the next.
        first = asyncio.ensure_future(rejoin("peer:2"))
        await asyncio.sleep(0)
        async with asyncio.timeout(5):
            assert "busy" in (await rejoin("peer:2")).reason
            with pytest.raises(PermissionDenied):
                await rejoin("peer:3")
        assert first.cancel()
        await asyncio.wait([first])


async def test_strangers_cannot_flood_the_log():
    rejoin = handler_with_members_down(log := Mock())
    for port in range(10, 20):
        with pytest.raises(PermissionDenied):
            await rejoin(f"peer:{port}")
    assert log.warning.call_count == 1


async def test_a_refused_node_asks_again_unless_its_login_is_wrong(monkeypatch, tmp_path):
    def ask():
        answers = [JoinReply(), PermissionDenied(REFUSAL), paxoskv.AuthenticationFailed("no")]
        monkeypatch.setattr(client_members, "call", AsyncMock(side_effect=answers))
        return ask_to_join([], request_from("peer:2"), tmp_path, lambda *_, **__: contextlib.nullcontext(Mock()))

    monkeypatch.delenv("PAXOSKV_USER", raising=False)
    assert REFUSAL in (await ask()).reason
    monkeypatch.setenv("PAXOSKV_USER", "root")
    with pytest.raises(paxoskv.AuthenticationFailed):
        await ask()


VERIFY = "paxoskv.server.membership.rejoin:CertificateCheck._check"
MUTANTS = [
    (
        Mutant("rejoin works without TLS", "", VERIFY, "context.tls.dial_context is None", "False"),
        test_nothing_is_proven_without_tls,
    ),
    (
        Mutant("a rejoining node chooses its id", "", VERIFY, "if candidate.id:", "if False:"),
        test_a_certificate_for_an_unused_id_is_refused,
    ),
    (
        Mutant("rejoin skips the probe", "", VERIFY, "await standby.check_reachable(context, candidate)", "pass"),
        test_a_request_from_anyone_but_the_certificates_holder_is_refused,
    ),
    (
        MethodMutant("any certificate will do", "", "paxoskv.server.auth.tls:NodeTls.check_peer", lambda *_: None),
        test_another_nodes_certificate_is_refused,
    ),
    (
        Mutant(
            "a certificate adds a member",
            "",
            "paxoskv.server.membership.rejoin:require_predecessor",
            "raise PermissionDenied",
            "PermissionDenied",
            also=("paxoskv.server.admin.member_calls",),
        ),
        test_a_certificate_adds_no_member,
    ),
]


@pytest.mark.interpreted
@pytest.mark.parametrize(("mutant", "test"), MUTANTS, ids=[mutant.name for mutant, _ in MUTANTS])
async def test_the_mutant_is_caught(scene, mutant, test):
    with planted(mutant), pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        await test(scene)


@contextlib.asynccontextmanager
async def cluster_with_users(folder, mode, has_tls, options=("--rejoin",)):
    cluster = LocalCluster(prepare(folder, 3, free_base_port(3), mode, secure=has_tls), options)
    for node in cluster.config.nodes.values() if has_tls else ():
        Authority(folder / "certs").issue(node.tls_dir, cluster.config.cluster, node.id, node.peer, [], DAY)
    options = {"tls": has_tls and folder / "certs/ca.crt", "timeout": 60}
    cluster.start_all()
    try:
        async with paxoskv.connect(cluster.endpoints, **options) as kv:
            await settled(kv, 1, 2, 3)
            await call(kv, users.ADD, users.UserChange("root", "pw", Rights(admin=True)), type(None))
        async with paxoskv.connect(cluster.endpoints, user="root", password="pw", **options) as kv:
            yield cluster, kv
    finally:
        cluster.stop_all()


def lose_volume(cluster, number):
    cluster.kill(number)
    shutil.rmtree(cluster.config.node(number).data)
    cluster.start(number)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
async def test_one_certificate_serves_through_two_lost_volumes_and_a_restart(tmp_path, mode):
    async with cluster_with_users(tmp_path, mode, has_tls=True) as (cluster, kv):
        expected = await write_keys(kv, 10)
        for new in (4, 5):
            lose_volume(cluster, 3)
            await settled(kv, 1, 2, new)
        # Nodes 2 and 5 are no quorum for the move, so they must have learned that it is over.
        await until_status(kv, lambda nodes: not any(node.get("membership", {}).get("moving", True) for node in nodes))
        cluster.stop_all()
        cluster.start(2)
        cluster.start(3)
        await settled(kv, 2, 5)
        assert await read_keys(kv) == expected


@pytest.mark.parametrize(("name", "size"), [("paxoskv.db", 5000), ("paxoskv.journal", 5000), ("paxoskv.db", None)])
async def test_a_node_with_a_truncated_or_missing_file_replaces_itself(tmp_path, name, size):
    async with cluster_with_users(tmp_path, "paxos", has_tls=True) as (cluster, kv):
        expected, path = await write_keys(kv, 10), cluster.config.node(3).data / name
        for new in (4, 5):
            cluster.stop(3)
            path.unlink() if size is None else os.truncate(path, size)
            cluster.start(3)
            await settled(kv, 1, 2, new)
        assert len(list(path.parent.glob("damaged-*/paxoskv.journal"))) == 2
        cluster.stop(1)
        assert await read_keys(kv) == expected


async def test_a_damaged_node_rejoins_by_its_certificate_without_any_option(tmp_path):
    async with cluster_with_users(tmp_path, "paxos", has_tls=True, options=()) as (cluster, kv):
        expected, data = await write_keys(kv, 10), cluster.config.node(3).data
        for new, arguments in ((4, ()), (5, ("--data", str(data)))):
            cluster.stop(3)
            lost_votes.mark(data, lost_votes.DAMAGE + "injected")
            cluster.start(3, arguments)
            await settled(kv, 1, 2, new)
        cluster.stop(1)
        assert await read_keys(kv) == expected


async def test_a_damaged_node_that_needs_a_login_keeps_its_files_and_asks_for_an_operator(tmp_path):
    async with cluster_with_users(tmp_path, "paxos", has_tls=False, options=()) as (cluster, _):
        data = cluster.config.node(3).data
        cluster.stop(3)
        lost_votes.mark(data, lost_votes.DAMAGE + "injected")
        assert cluster.start(3).wait(60) == 3
        assert "needs an admin's login" in cluster.nodes[3].log_tail
        assert (data / "paxoskv.db").exists()


async def test_a_certificate_does_not_let_a_node_that_has_left_replace_its_successor(scene):
    scene.members = {1: scene.first, 3: scene.address}
    with pytest.raises(BadRequest, match="already been removed"):
        await scene.rejoin(former_ids=(2,))


async def test_a_refused_node_is_admitted_once_its_certificate_is_corrected(tmp_path):
    async with cluster_with_users(tmp_path, "paxos", has_tls=True) as (cluster, kv):
        own, authority = cluster.config.node(3), Authority(tmp_path / "certs")
        cluster.kill(3)
        shutil.rmtree(own.data)
        authority.issue(own.tls_dir, cluster.config.cluster, 3, Address("127.0.0.1", 1), [], DAY)
        cluster.start(3)
        await until_logged(cluster, 3, "not admitted by its certificate")
        authority.issue(own.tls_dir, cluster.config.cluster, 3, own.peer, [], DAY)
        await settled(kv, 1, 2, 4)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
async def test_an_empty_node_that_its_peers_refuse_does_not_claim_that_there_are_no_users(tmp_path, mode):
    """A client would give up on its credentials, and `paxoskv health` would blame them."""
    async with cluster_with_users(tmp_path, mode, has_tls=True) as (cluster, _):
        own = cluster.config.node(3)
        cluster.kill(3)
        shutil.rmtree(own.data)
        Authority(tmp_path / "certs").issue(own.tls_dir, cluster.config.cluster, 1, Address("127.0.0.1", 1), [], DAY)
        cluster.start(3)
        await until_logged(cluster, 3, "event=refused")
        with NativeConnection(own.client, client_context(own.tls_dir / "ca.crt")) as connection:
            assert connection.try_call(users.LOGIN, ("root", "pw")).status == Unavailable.status
        tls = {"ssl": True, "ssl_ca_certs": str(own.tls_dir / "ca.crt"), "ssl_check_hostname": False}
        for protocol in (2, 3):  # AUTH, and HELLO with AUTH.
            client = redis.asyncio.Redis(
                host="127.0.0.1", port=own.client.port, username="root", password="pw", protocol=protocol, **tls
            )
            with pytest.raises(redis.ResponseError, match=r"^UNAVAILABLE .*cluster's users"):
                async with client:
                    await client.ping()


async def test_without_tls_a_rejoin_needs_an_admin(tmp_path, monkeypatch):
    async with cluster_with_users(tmp_path, "paxos", has_tls=False) as (cluster, kv):
        lose_volume(cluster, 3)
        assert await asyncio.to_thread(cluster.nodes[3].wait, 60) != 0
        assert "admin's login" in cluster.nodes[3].log_path.read_text()
        monkeypatch.setenv("PAXOSKV_USER", "root")
        monkeypatch.setenv("PAXOSKV_PASSWORD", "pw")
        stranger = JoinRequest(Candidate("127.0.0.1:1", "127.0.0.1:2", "", str(uuid.uuid4())), cluster="other")
        with pytest.raises(PaxosKVError, match="is for cluster 'other'"):
            await ask_to_join(cluster.endpoints[:1], stranger)
        cluster.start(3)
        await settled(kv, 1, 2, 4)
