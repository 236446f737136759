"""A running client trusts the current content of its CA file for new connections."""

import asyncio
import os
import ssl
import subprocess
import sys
import threading
from unittest.mock import Mock

import pytest
from client.tls_node import TlsNode
from harness.waiting import until_status

import paxoskv
import paxoskv.sync
from paxoskv.client.nodes import trust
from paxoskv.client.nodes.trust import CaFile
from paxoskv.core.errors import ConfigurationError


@pytest.fixture(autouse=True)
def no_interval(monkeypatch):
    monkeypatch.setattr(trust, "_CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(trust, "_WAIT_S", 30)


@pytest.fixture
async def node(tmp_path):
    async with TlsNode(tmp_path) as started:
        yield started


@pytest.fixture
def file(node, tmp_path):
    path = tmp_path / "trusted.crt"
    path.write_bytes(pem(node, "ca"))
    return path


def pem(node, *names):
    return b"".join(node.ca_file(name).read_bytes() for name in names)


async def cas(trusted):
    return (await trusted.context()).get_ca_certs(binary_form=True)


async def reconnect(node, ca):
    node.issue(ca)
    await node.stop()
    await node.start()


async def wait_for_cause(kv, cause):
    await until_status(kv, lambda nodes: nodes[0].get("cause") == cause)


@pytest.mark.parametrize("given", ["argument", "variable"])
async def test_an_added_ca_is_trusted_and_a_removed_one_is_not(node, file, monkeypatch, given):
    monkeypatch.chdir(file.parent)
    if given == "variable":
        monkeypatch.setenv("PAXOSKV_TLS_CA", file.name)
    async with paxoskv.connect(node.address, tls=file.name if given == "argument" else None, timeout=30) as kv:
        monkeypatch.chdir("/")
        file.write_bytes(pem(node, "ca", "next"))
        await reconnect(node, "next")
        await wait_for_cause(kv, None)
        file.write_bytes(pem(node, "next"))
        await reconnect(node, "ca")
        await wait_for_cause(kv, "tls")


async def test_a_context_of_the_user_is_left_alone(node, file):
    context = ssl.create_default_context(cafile=file)
    async with paxoskv.connect(node.address, tls=context, timeout=30) as kv:
        file.write_bytes(pem(node, "next"))
        await reconnect(node, "next")
        await wait_for_cause(kv, "tls")
    assert len(context.get_ca_certs()) == 1


async def test_requests_do_not_read_the_file(node, file, monkeypatch):
    async with paxoskv.connect(node.address, tls=file, timeout=30) as kv:
        monkeypatch.setattr(CaFile, "_read", read := Mock())
        await kv.put("k", "v")
    read.assert_not_called()


async def test_a_missing_invalid_or_cut_off_file_keeps_the_previous_trust(node, file, caplog):
    trusted, first, both = CaFile(file), pem(node, "next"), pem(node, "next", "ca")
    before = await trusted.context()
    cuts = [0, 5, 100, len(first) + 40, len(both) - 100, len(both) - 3]
    for content in (b"not a certificate", b"\xff\x00", *[both[:size] for size in cuts]):
        file.write_bytes(content)
        assert await trusted.context() is before, content
    file.unlink()
    caplog.clear()
    assert await trusted.context() is await trusted.context() is before
    assert caplog.text.count("still trusting the previous CAs") == 1
    file.write_bytes("# Zürich\n".encode() + both + b"# The end\n")
    assert len(await cas(trusted)) == 2


@pytest.mark.parametrize("extra", [0, 3, 20])
async def test_a_bundle_that_is_still_growing_keeps_the_previous_trust(node, file, monkeypatch, extra):
    trusted, both = CaFile(file), pem(node, "next", "ca")
    before = await trusted.context()
    file.write_bytes(both[: len(pem(node, "next")) + extra])
    with monkeypatch.context() as patch:
        patch.setattr(trust.green, "block_thread", lambda _: file.write_bytes(both))
        assert await trusted.context() is before
    assert len(await cas(trusted)) == 2


async def test_a_file_that_a_new_client_accepts_replaces_the_old_ca(node, file):
    async with paxoskv.connect(node.address, tls=file, timeout=30) as kv:
        file.write_bytes(pem(node, "next") + b"---\n")
        await reconnect(node, "next")
        await kv.get("k", timeout=10)
        await reconnect(node, "ca")
        await wait_for_cause(kv, "tls")


async def test_the_file_is_checked_once_per_interval(file, monkeypatch):
    monkeypatch.setattr(trust, "_CHECK_INTERVAL_S", 1)
    monkeypatch.setattr(trust, "current_machine", lambda: machine)
    machine = Mock()
    machine.monotonic.return_value = 0
    trusted = CaFile(file)
    monkeypatch.setattr(trusted, "_read", read := Mock(wraps=trusted._read))
    for machine.monotonic.return_value, reads in ((0.9, 0), (1, 1), (1.9, 1), (2, 2)):
        await asyncio.gather(trusted.context(), trusted.context())
        assert read.call_count == reads


async def test_a_read_that_hangs_stalls_neither_requests_nor_new_connections(node, file, monkeypatch):
    monkeypatch.setattr(trust, "_WAIT_S", 0.01)
    readers, released = [], threading.Event()

    def hang(_):
        readers.append(threading.get_ident())
        released.wait(2 if readers[-1] == threading.main_thread().ident else 60)

    async with paxoskv.connect(node.address, tls=file, timeout=30) as kv:
        monkeypatch.setattr(CaFile, "_read", hang)
        for _ in range(2):
            await reconnect(node, "ca")
            await kv.get("k")
    released.set()
    assert len(readers) == 1
    assert readers[0] != threading.main_thread().ident


@pytest.mark.parametrize(
    "patch", ["from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"]
)
def test_the_file_is_read_in_a_real_thread_under_green_threads(file, patch):
    script = f"""
from threading import get_native_id
{patch}
import asyncio, sys
from paxoskv.client.nodes import trust
trust._CHECK_INTERVAL_S, trust._WAIT_S = 0, 30
trusted, readers = trust.CaFile(sys.argv[1]), []
trusted._read = lambda: readers.append(get_native_id()) or trusted._content
asyncio.run(trusted.context())
assert readers and get_native_id() not in readers
"""
    subprocess.run([sys.executable, "-W", "ignore", "-c", script, file], check=True, timeout=60)


async def test_a_read_that_hangs_holds_up_neither_a_forked_child_nor_the_exit(node, file):
    script = """
import asyncio, os, sys, threading
from paxoskv.client.nodes import trust
trust._CHECK_INTERVAL_S, trust._WAIT_S = 0, 0.01
trusted = trust.CaFile(sys.argv[1])
trusted._read = threading.Event().wait
before = asyncio.run(trusted.context())
del trusted._read
os.replace(sys.argv[2], sys.argv[1])
if os.fork() == 0:
    trust._WAIT_S = 30
    os._exit(asyncio.run(trusted.context()) is before)
sys.exit(bool(os.wait()[1]))
"""
    command = [sys.executable, "-c", script, file, node.ca_file("next")]
    await asyncio.to_thread(subprocess.run, command, check=True, timeout=60)


async def test_an_unchanged_file_is_not_parsed_again(file, monkeypatch):
    trusted = CaFile(file)
    monkeypatch.setattr(trust, "client_context", parse := Mock())
    await trusted.context()
    parse.assert_not_called()


async def test_a_replaced_symbolic_link_is_followed(node, file, tmp_path):
    link = tmp_path / "link"
    link.symlink_to(file)
    trusted = CaFile(link)
    link.unlink()
    link.symlink_to(node.ca_file("next"))
    assert await cas(trusted) == await cas(CaFile(node.ca_file("next")))


async def test_a_pipe_is_read_once(node, tmp_path):
    os.mkfifo(pipe := tmp_path / "pipe")
    writer = threading.Thread(target=pipe.write_bytes, args=(pem(node, "ca"),))
    writer.start()
    trusted = CaFile(pipe)
    writer.join()
    assert await cas(trusted) == await cas(CaFile(node.ca_file("ca")))
    # A path such as /dev/fd/63 can come to name an unrelated file.
    node.ca_file("next").replace(pipe)
    assert await cas(trusted) == await cas(CaFile(node.ca_file("ca")))


def test_a_missing_file_is_an_error_at_the_start(tmp_path):
    with pytest.raises(ConfigurationError, match="cannot load the CA certificate"):
        paxoskv.sync.connect("127.0.0.1:1", tls=tmp_path / "absent")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
async def test_a_forked_child_starts_with_its_parents_trust_and_then_follows_the_file(node, file, monkeypatch):
    def put_in_child(key):
        if (child := os.fork()) == 0:
            try:
                kv.put(key, "v")
            finally:
                os._exit(0)
        os.waitpid(child, 0)

    monkeypatch.chdir(file.parent)
    kv = await asyncio.to_thread(paxoskv.sync.connect, node.address, tls=file.name, timeout=30)
    try:
        monkeypatch.chdir("/")
        file.write_bytes(b"")
        await asyncio.to_thread(put_in_child, "first")
        node.issue("next")
        file.write_bytes(pem(node, "next"))
        await asyncio.to_thread(put_in_child, "second")
    finally:
        await asyncio.to_thread(kv.close)
    assert [request.key for request in node.seen] == [b"first", b"second"]
