"""Issuing, renewing, validating and reloading certificates."""

import asyncio
import ipaddress
import json
import os
import shutil
import ssl
import sys
import time
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID
from harness.waiting import eventually_async

from paxoskv.cli import main
from paxoskv.core.errors import ConfigurationError
from paxoskv.server import config
from paxoskv.server.auth import reload
from paxoskv.server.auth import tls as server_tls
from paxoskv.server.auth.tls import NodeTls
from paxoskv.wire.security import chain, tls
from paxoskv.wire.security.node_certificate import CertificateFiles, NodeCertificate, PeerIdentity, Role

HOST = "127.0.0.1"
NOW = datetime.now(UTC).replace(microsecond=0)
NODE_1 = PeerIdentity("c", 1, f"{HOST}:7501")
SERVER_ONLY = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
CLIENT_ONLY = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])


def day(number):
    return NOW + timedelta(days=number)


class Certificate:
    """A certificate as another tool would issue it: a CA, unless it has a `uri`."""

    def __init__(self, issuer=None, uri=None, start=None, end=None, usage=None, key=None, name=None, hosts=()):
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self.name = name or x509.Name.from_rfc4514_string(f"CN={x509.random_serial_number()}")
        issuer, start, end = issuer or self, start or day(-9), end or day(500)
        builder = x509.CertificateBuilder(issuer.name, self.name, self.key.public_key(), 1, start, end)
        if uri:
            extensions = [
                x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri), *hosts]),
                *([usage] if usage else []),
            ]
        else:
            extensions = [x509.BasicConstraints(True, None), x509.SubjectKeyIdentifier(b"not the key's SHA-1")]
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        self.pem = builder.sign(issuer.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
        self.key_pem = self.key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )


CA, OTHER_CA = Certificate(), Certificate()


def leaf(issuer=CA, uri=NODE_1.uris[0], **options):
    return Certificate(issuer, uri, **{"end": day(100), **options})


def install(directory, certificate, trusted=(CA,), intermediates=()):
    directory.mkdir(exist_ok=True)
    (directory / "ca.crt").write_bytes(b"".join(each.pem for each in trusted))
    (directory / "tls.crt").write_bytes(b"".join(each.pem for each in (certificate, *intermediates)))
    (directory / "tls.key").write_bytes(certificate.key_pem)
    return directory


def start(directory, log=None, host=HOST):
    return NodeTls(directory, log or Mock(), lambda: Role(NODE_1, host))


def with_latin_1_names(certificate, issuer):
    """Encode each "M?ller" as OpenSSL's legacy default does: a T61String, which `cryptography` cannot parse."""
    [parsed] = chain.parse(certificate.pem)
    old = parsed.tbs_certificate_bytes
    new = old.replace(b"\x0c\x06M?ller", b"\x14\x06M\xfcller")
    assert new != old
    signature = b""
    while len(signature) != len(parsed.signature):  # So that no enclosing length changes.
        signature = issuer.key.sign(new, ec.ECDSA(hashes.SHA256()))
    der = parsed.public_bytes(serialization.Encoding.DER).replace(old, new).replace(parsed.signature, signature)
    certificate.pem = ssl.DER_cert_to_PEM_cert(der).encode()
    return certificate


def latin_1_ca():
    ca = Certificate(name=x509.Name.from_rfc4514_string("O=M?ller"))
    return with_latin_1_names(ca, ca)


def test_expiry_is_the_earliest_in_the_chain_in_use(tmp_path):
    def expiry(*files):
        node = start(install(tmp_path, *files))
        assert node.reload_error == ""
        return datetime.fromtimestamp(node.expires_at, UTC)

    root, intermediate = Certificate(end=day(20)), Certificate(CA, end=day(30))
    renewed_root, below_root = Certificate(key=root.key, name=root.name, end=day(40)), Certificate(root)
    assert expiry(leaf(), [Certificate(end=day(-1)), CA]) == day(100)
    assert expiry(leaf(root), [CA, root]) == day(20)
    assert expiry(leaf(root), [root, renewed_root]) == day(40)
    assert expiry(leaf(intermediate), [CA], [intermediate]) == day(30)
    assert expiry(leaf(below_root), [below_root, root]) == day(20)
    assert NodeTls(None, Mock()).expires_at is None


def test_the_warning_begins_30_days_or_a_quarter_of_the_lifetime_before_the_first_expiry(tmp_path):
    def warning(*files):
        return datetime.fromtimestamp(start(install(tmp_path, *files)).warning_at, UTC)

    old_ca = Certificate(start=day(-900), end=day(32))
    assert warning(leaf(start=day(-1), end=day(7))) == day(5)
    assert warning(leaf(start=day(-1), end=day(364))) == day(334)
    assert warning(leaf(old_ca, start=day(-1), end=day(7)), [old_ca]) == day(2)


FLAWS = {
    "another node": ({"uri": tls.node_uri("c", 2)}, "another cluster or node"),
    "another address": ({"uri": tls.address_uri("c", f"{HOST}:7502")}, "another cluster or node"),
    "another cluster": ({"uri": tls.node_uri("d", 1)}, "another cluster or node"),
    "another CA": ({"issuer": OTHER_CA}, "not signed by a CA in ca.crt"),
    "expired": ({"end": day(-1)}, "has expired"),
    "future": ({"start": day(1)}, "not valid yet"),
    "server only": ({"usage": SERVER_ONLY}, "both server and client"),
    "client only": ({"usage": CLIENT_ONLY}, "both server and client"),
}


@pytest.mark.parametrize(("flaw", "reason"), FLAWS.values(), ids=FLAWS)
async def test_a_flawed_certificate_is_reported_once_and_not_reloaded(tmp_path, flaw, reason):
    log, good = Mock(), leaf()
    node = start(install(tmp_path, good), log)
    context = node.dial_context
    install(tmp_path, leaf(**flaw))
    await node.reload()
    await node.reload()
    assert reason in node.reload_error
    log.warning.assert_called_once_with("certificates not reloaded", reason=node.reload_error)
    install(tmp_path, good)
    await node.reload()
    assert node.reload_error == ""
    assert node.dial_context is context


@pytest.mark.parametrize(("flaw", "reason"), FLAWS.values(), ids=FLAWS)
async def test_a_node_starts_with_a_flawed_certificate_and_can_renew_it(tmp_path, flaw, reason):
    log = Mock()
    node = start(install(tmp_path, leaf(**flaw)), log)
    assert reason in log.error.call_args.kwargs["reason"]
    context = node.dial_context
    install(tmp_path, leaf(**flaw))
    await node.reload()
    assert node.dial_context is not context
    assert reason in node.reload_error
    install(tmp_path, leaf(uri=NODE_1.uris[1]))
    await node.reload()
    assert node.reload_error == ""


@pytest.mark.parametrize("name", ["ca.crt", "tls.crt", "tls.key"])
@pytest.mark.parametrize("damage", [os.unlink, lambda path: path.write_text("damaged")], ids=["missing", "damaged"])
async def test_an_unloadable_file_stops_a_start_but_not_a_running_node(tmp_path, name, damage):
    node = start(install(tmp_path, leaf()))
    context = node.dial_context
    damage(tmp_path / name)
    await node.reload()
    assert node.dial_context is context
    with pytest.raises(ConfigurationError, match=f"{name}.*paxoskv certs") as raised:
        start(tmp_path)
    assert node.reload_error == str(raised.value)


async def test_files_may_be_copied_one_at_a_time(tmp_path, monkeypatch):
    monkeypatch.setattr(server_tls, "_RELOAD_INTERVAL_S", 0.01)
    node, renewed = start(install(tmp_path, leaf())), leaf(end=day(200))
    reloading = asyncio.create_task(node.reload_on_change())
    (tmp_path / "tls.crt").write_bytes(renewed.pem)
    await eventually_async(lambda: "not a matching pair" in node.reload_error)
    (tmp_path / "tls.key").write_bytes(renewed.key_pem)
    await eventually_async(lambda: not node.reload_error)
    assert node.expires_at == day(200).timestamp()
    reloading.cancel()


async def test_a_certificate_is_accepted_once_it_becomes_valid(tmp_path):
    running, valid_from = start(install(tmp_path, leaf())), datetime.now(UTC) + timedelta(seconds=2)
    booted = start(install(tmp_path, leaf(start=valid_from, end=day(200))))
    await running.reload()
    await eventually_async(lambda: time.time() > valid_from.timestamp() + 0.1)
    for node in (running, booted):
        await node.reload()
        assert (node.reload_error, node.expires_at) == ("", day(200).timestamp())


@pytest.mark.skipif(sys.platform != "linux", reason="needs in-memory files")
def test_contexts_are_built_from_the_bytes_that_were_read(tmp_path):
    files = CertificateFiles.read(install(tmp_path / "node", leaf()))
    shutil.rmtree(files.directory)
    assert NodeCertificate(files).find_flaws(Role(NODE_1)) == []


def test_certificates_load_without_in_memory_files(tmp_path, monkeypatch):
    monkeypatch.setattr("paxoskv.wire.security.node_certificate.open_memory_file", lambda: None)
    assert start(install(tmp_path, leaf())).reload_error == ""


async def test_names_that_only_openssl_can_parse_do_not_stop_a_node(tmp_path):
    ca, node = latin_1_ca(), start(install(tmp_path, leaf()))
    own = with_latin_1_names(leaf(ca, end=day(200), hosts=[x509.DirectoryName(ca.name)]), ca)
    for certificate, end in ((leaf(), day(100)), (own, day(200))):
        install(tmp_path, certificate, (CA, ca))
        await node.reload()
        for each in (node, start(tmp_path)):
            assert (each.reload_error, each.expires_at) == ("", end.timestamp())


async def test_an_exception_during_validation_keeps_the_old_certificate(tmp_path, monkeypatch):
    node = start(install(tmp_path, leaf()))
    install(tmp_path, leaf(end=day(200)))
    with monkeypatch.context() as patch:
        patch.setattr(NodeCertificate, "find_flaws", Mock(side_effect=RuntimeError("surprise")))
        await node.reload()
    assert "surprise" in node.reload_error
    assert node.expires_at == day(100).timestamp()
    await node.reload()
    assert (node.reload_error, node.expires_at) == ("", day(200).timestamp())


@pytest.mark.parametrize(
    ("host", "name"), [(HOST, x509.IPAddress(ipaddress.ip_address(HOST))), ("KV.a.test", x509.DNSName("*.a.test"))]
)
async def test_a_certificate_must_keep_covering_the_client_host(tmp_path, host, name):
    node, other = start(install(tmp_path, leaf()), host=host), x509.DNSName("other.test")
    for names, is_accepted in (([other], True), ([name], True), ([other], False), ([other, name], True)):
        context = node.dial_context
        install(tmp_path, leaf(hosts=names))
        await node.reload()
        assert (node.dial_context is not context) == is_accepted
        assert (f"is not valid for {host}" in node.reload_error) != is_accepted


@pytest.mark.parametrize(("flaw", "reason"), [FLAWS["expired"], FLAWS["future"]])
async def test_a_tolerated_flaw_does_not_hide_the_dates(tmp_path, flaw, reason):
    node = start(install(tmp_path, leaf(OTHER_CA)))
    context = node.dial_context
    install(tmp_path, leaf(OTHER_CA, **flaw))
    await node.reload()
    assert node.dial_context is context
    assert reason in node.reload_error


async def test_peer_checks_apply_only_while_there_are_other_members(tmp_path):
    get_role = Mock(return_value=Role(NODE_1, HOST, has_peers=False))
    node = NodeTls(install(tmp_path, leaf(uri="spiffe://a/b", usage=SERVER_ONLY)), Mock(), get_role)
    assert node.reload_error == ""
    get_role.return_value = Role(NODE_1, HOST)
    await node.reload()
    assert "another cluster or node" in node.reload_error
    assert "both server and client" in node.reload_error


class Pair:
    """Two nodes under the old CA, each with an open connection to the other."""

    def __init__(self, folder):
        self.folder = folder
        self.logs = [Mock(), Mock()]
        self.nodes = [start(install(folder / str(index), leaf()), self.logs[index]) for index in (0, 1)]
        self.servers, self.links, self.accepted = [], [], 0

    async def connect(self, dialer, listener):
        def accept():
            self.accepted += 1
            return listener.accept_peer(asyncio.Protocol)

        self.servers.append(await asyncio.get_running_loop().create_server(accept, HOST, 0))
        link = await dialer.dial(Mock, HOST, self.servers[-1].sockets[0].getsockname()[1])
        self.links.append(link.connection_made.call_args.args[0])

    async def give(self, index, *files):
        """Replace a node's files, and return whether it takes them."""
        context = self.nodes[index].dial_context
        install(self.folder / str(index), *files)
        await self.nodes[index].reload()
        return self.nodes[index].dial_context is not context


@pytest.fixture
async def pair(tmp_path, monkeypatch):
    monkeypatch.setattr(server_tls, "_PROBE_S_MAX", 60)  # A probe that times out takes the peer to be down.
    pair = Pair(tmp_path)
    await pair.connect(*pair.nodes)
    await pair.connect(*reversed(pair.nodes))
    yield pair
    for each in pair.links + pair.servers:
        each.close()
    await asyncio.sleep(0.01)  # Let the accepted connections close.


BOTH = (CA, OTHER_CA)


async def test_the_old_ca_is_dropped_only_after_the_peers_have_left_it(pair):
    own, node = leaf(OTHER_CA), pair.nodes[0]
    assert await pair.give(1, leaf(), BOTH)
    assert await pair.give(0, own, BOTH)
    assert not await pair.give(0, own, [OTHER_CA])
    assert f"peers at {HOST}:" in node.reload_error
    assert await pair.give(1, leaf(OTHER_CA), BOTH)
    await node.reload()  # The open connection still has the peer's old certificate.
    assert node.reload_error == ""
    assert len(node.dial_context.get_ca_certs()) == 1


async def test_a_certificate_waits_until_the_peers_trust_its_ca(pair):
    own = leaf(OTHER_CA)
    assert await pair.give(0, leaf(), BOTH)
    assert not await pair.give(0, own, BOTH)
    assert "would cut off the peers" in pair.nodes[0].reload_error
    assert await pair.give(1, leaf(), BOTH)
    assert await pair.give(0, own, BOTH)
    assert pair.nodes[0].reload_error == ""


async def test_a_peer_that_is_down_does_not_hold_back_a_certificate(pair):
    pair.servers[0].close()
    assert await pair.give(0, leaf(OTHER_CA), BOTH)


async def test_nodes_that_get_a_certificate_with_both_cas_do_not_wait_for_each_other(pair):
    own = leaf(OTHER_CA)
    assert not await pair.give(0, own, BOTH)
    assert await pair.give(1, leaf(OTHER_CA), BOTH)
    assert await pair.give(0, own, BOTH)


async def test_a_ca_that_came_with_held_files_is_dropped_when_they_are_withdrawn(pair):
    own = leaf()
    assert await pair.give(0, own)
    assert not await pair.give(0, leaf(OTHER_CA), BOTH)
    await pair.give(0, own)
    assert len(pair.nodes[0].dial_context.get_ca_certs()) == 1


async def test_a_swap_of_all_files_is_taken_and_reported_until_the_peers_follow(pair):
    node = pair.nodes[0]
    assert await pair.give(0, leaf(OTHER_CA), [OTHER_CA])
    assert not pair.links[0].is_closing()
    pair.links[0].close()
    await node.reload()
    assert "cannot be reached" in node.reload_error
    pair.logs[0].warning.assert_called_once_with("the CA was replaced in one step", reason=node.reload_error)
    assert await pair.give(1, leaf(OTHER_CA), [OTHER_CA])
    await node.reload()
    assert [each.reload_error for each in pair.nodes] == ["", ""]


async def test_a_swap_can_be_undone(pair):
    assert await pair.give(0, leaf(OTHER_CA), [OTHER_CA])
    assert await pair.give(0, leaf())
    assert pair.nodes[0].reload_error == ""


async def test_a_swap_stops_waiting_for_an_address_that_is_no_longer_dialed(pair, monkeypatch):
    assert await pair.give(0, leaf(OTHER_CA), [OTHER_CA])
    pair.links[0].close()
    monkeypatch.setattr(server_tls, "_PEER_MEMORY_S", 0)
    await pair.nodes[0].reload()
    assert pair.nodes[0].reload_error == ""


async def test_held_files_are_built_once_and_probed_ever_less_often(pair, monkeypatch):
    monkeypatch.setattr(reload, "NodeCertificate", build := Mock(wraps=NodeCertificate))
    assert not await pair.give(0, leaf(OTHER_CA), BOTH)
    probed = []
    for poll in range(1, 25):
        before = pair.accepted
        await pair.nodes[0].reload(back_off=True)
        probed += [poll] if pair.accepted > before else []
    assert (build.call_count, probed) == (1, [1, 2, 4, 8, 16, 24])


@pytest.fixture
def certs(tmp_path):
    def certs(*words, ca=None):
        if ca:
            (tmp_path / "certs").mkdir()
            (tmp_path / "certs/ca.crt").write_bytes(ca.pem)
            (tmp_path / "certs/ca.key").write_bytes(ca.key_pem)
        return CliRunner().invoke(main, ["certs", "--config", str(tmp_path / "cluster.toml"), *words])

    (tmp_path / "cluster.toml").write_text(config.render("c", "paxos", [(1, f"{HOST}:7401", f"{HOST}:7501", "data")]))
    return certs


@pytest.mark.parametrize("words", [[], ["--json"], ["--peer", "[::1]:7504"]])
def test_only_the_run_that_creates_a_ca_warns_of_it(certs, words):
    first = certs(*words)
    assert (first.exit_code, "will not trust" in first.stderr) == (0, True)
    assert certs(*words).stderr == ""


def test_renewal_covers_joined_nodes_and_keeps_host_names(certs, tmp_path):
    certs("--days", "1", "--host", "first.test")
    certs("--days", "1", "--peer", "[::1]:7504", "--host", "joined.test")
    install(tmp_path / "certs/peer-foreign-1", leaf(uri=tls.address_uri("d", "foreign:1")))
    result = certs("--json")
    assert "peer-foreign-1 is not renewed" in result.stderr
    first, joined = json.loads(result.stdout)["certificates"]
    assert (first["hosts"], joined["hosts"]) == ([HOST, "first.test"], ["::1", "joined.test"])
    assert first["renewed"]
    [renewed] = chain.parse((tmp_path / "certs/peer-::1-7504/tls.crt").read_bytes())
    assert renewed.not_valid_after_utc == datetime.fromisoformat(joined["expires_at"]) >= day(365)
    assert chain.uris(renewed) == [tls.address_uri("c", "[::1]:7504")]
    assert len(json.loads(certs("--node", "1", "--json").stdout)["issued"]) == 1
    shutil.rmtree(tmp_path / "certs/node-1")
    assert f"issued {tmp_path}/certs/node-1 for {HOST}, valid until" in certs().stdout


def test_a_shared_certificate_fits_every_node_and_keeps_the_added_ones(certs, tmp_path):
    nodes = [(node, f"client-{node}:7401", f"peer-{node}:7501", "data") for node in (1, 2)]
    (tmp_path / "cluster.toml").write_text(config.render("c", "paxos", nodes))
    certs("--shared", "--peer", "peer-3:7501", "--host", "service")
    assert f"renewed {tmp_path}/certs/shared " in certs("--shared").stdout
    assert [path.name for path in (tmp_path / "certs").glob("*/")] == ["shared"]
    shared = NodeCertificate(CertificateFiles.read(tmp_path / "certs/shared"))
    fits = [not shared.find_flaws(Role(PeerIdentity("c", 9, f"peer-{node}:7501"))) for node in (1, 2, 3, 4)]
    assert fits == [True, True, True, False]
    assert all(map(shared.covers, ["client-1", "client-2", "peer-3", "service"]))
    assert "shared is not renewed; for that, give --shared" in certs().stderr
    assert certs("--shared", "--node", "1").exit_code == 2


def test_a_certificate_verifies_under_a_ca_with_its_own_key_identifier(certs, tmp_path):
    assert certs(ca=CA).stderr == ""
    assert start(tmp_path / "certs/node-1").reload_error == ""


def test_a_ca_that_expires_first_sets_the_reported_end(certs):
    result = certs(ca=Certificate(end=day(10)))
    assert f"valid until {day(10):%Y-%m-%d}" in result.stdout
    assert f"the CA expires on {day(10):%Y-%m-%d}" in result.stderr


def test_an_expired_ca_issues_nothing(certs, tmp_path):
    result = certs(ca=Certificate(end=day(-1)))
    assert result.exit_code != 0
    assert "expired on" in result.stderr
    assert not (tmp_path / "certs/node-1").exists()


def test_a_ca_name_that_cannot_be_parsed_matters_only_for_the_issuer(certs, tmp_path):
    ca = latin_1_ca()
    assert "unsupported encoding" in certs(ca=ca).stderr
    (tmp_path / "certs/ca.crt").write_bytes(CA.pem + ca.pem)
    (tmp_path / "certs/ca.key").write_bytes(CA.key_pem)
    result = certs()
    assert (result.exit_code, result.stderr) == (0, "")


def test_an_intermediate_ca_needs_its_root(certs, tmp_path):
    intermediate = Certificate(CA)
    result = certs(ca=intermediate)
    assert result.exit_code == 0
    assert "intermediate CA without its root" in result.stderr
    assert "lacks the root CA" in start(tmp_path / "certs/node-1").reload_error
    (tmp_path / "certs/ca.crt").write_bytes(intermediate.pem + CA.pem)
    assert certs().stderr == ""
    assert start(tmp_path / "certs/node-1").reload_error == ""
