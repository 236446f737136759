"""Leases and `delete_prefix` on real clusters. The faults are in tests/sim/system/test_leases.py, in virtual time."""

import gc
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner
from harness.processes import running_cluster
from harness.waiting import eventually
from sim.system import scripted

import paxoskv.sync
from paxoskv.cli import main
from paxoskv.client import window

pytestmark = pytest.mark.cluster("sharded", "raft")

WAIT_S = 30
one_mode = pytest.mark.parametrize("cluster", ["sharded"], indirect=True)


def keys(kv, prefix):
    return [found.key for found in kv.scan(prefix, keys_only=True)]


def test_threads_share_a_blocking_lease_which_deletes_only_its_own_values(kv):
    with ThreadPoolExecutor(4) as threads, kv.lease(ttl=60) as lease:
        waiter = threads.submit(lease.wait_lost)
        assert all(threads.map(lambda number: lease.put(f"shared/{number}", "mine"), range(20)))
        assert (lease.delete("shared/0"), len(keys(kv, "shared/"))) == (True, 19)
        assert (lease.holds("shared/0"), lease.holds("shared/1"), lease.lost) == (False, True, {})
        kv.put("shared/1", "mine")
    assert (waiter.result(), keys(kv, "shared/")) == (None, [b"shared/1"])


def test_a_blocking_lease_renews_and_reports_another_writer(kv):
    with kv.lease(ttl=1.5) as lease:
        version = lease.put("renewed", "mine")
        eventually(lambda: kv.get("renewed").version > version)
        kv.put("renewed", "theirs")
        while not (loss := lease.wait_lost(WAIT_S)).is_final:  # A busy machine may miss a renewal.
            pass
        assert re.search(r"'renewed'.*another writer", str(loss))
    assert kv.get("renewed").value == b"theirs"


@one_mode
def test_closing_a_blocking_client_ends_the_wait_and_leaves_the_keys(cluster, kv):
    with ThreadPoolExecutor(1) as threads, paxoskv.sync.connect(cluster.endpoints, timeout=WAIT_S) as own:
        with own.lease(ttl=60) as lease:
            lease.put("left", "mine")
            waiter = threads.submit(lease.wait_lost)
            own.close()
        assert isinstance(waiter.exception(), paxoskv.ClientClosed)
    assert (lease.holds("left"), kv.get("left").value) == (False, b"mine")


@one_mode
def test_a_blocking_lease_keeps_its_client_from_being_collected(cluster, kv):
    lease = paxoskv.sync.connect(cluster.endpoints, timeout=WAIT_S).lease(60)
    gc.collect()
    lease.put("collected", "mine")
    assert (lease.holds("collected"), lease.close()) == (True, True)
    lease._client.close()


BLOCKING_SERVICE = """
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with paxoskv.sync.connect(endpoints) as kv, kv.lease(60) as lease:
    print(lease.put("terminated", "v"), flush=True)
    while True:
        lease.wait_lost(1)
"""
ASYNCIO_SERVICE = """
async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    async with paxoskv.connect(endpoints) as kv, kv.lease(60) as lease:
        print(await lease.put("terminated", "v"), flush=True)
        await lease.wait_lost()
asyncio.run(main())
"""


@one_mode
@pytest.mark.parametrize("service", [BLOCKING_SERVICE, ASYNCIO_SERVICE], ids=["blocking", "asyncio"])
def test_with_a_handler_sigterm_deletes_the_keys(cluster, kv, service):
    script = f"import asyncio, signal, sys, paxoskv.sync\nendpoints = {cluster.endpoints!r}\n{service}"
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE) as process:
        version = process.stdout.readline()
        process.send_signal(signal.SIGTERM)
    assert (int(version) > 0, kv.get("terminated").value) == (True, None)


@one_mode
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_neither_holds_nor_deletes_the_keys_of_its_parent(cluster):
    script = f"""
import asyncio, os, signal, sys, paxoskv.sync
run = asyncio.new_event_loop().run_until_complete
other = run(paxoskv.connect({cluster.endpoints!r}))
awaited = other.lease(60)
run(awaited.put("fork/awaited", "v"))
with paxoskv.sync.connect({cluster.endpoints!r}) as kv, kv.lease(60) as lease:
    lease.put("fork/parent", "v")
    if (child := os.fork()) == 0:
        signal.alarm(20)
        assert not lease.holds("fork/parent") and list(lease.lost) == [b"fork/parent"]
        assert not awaited.holds("fork/awaited") and not run(awaited.close())
        try:
            lease.put("fork/inherited", "v")
        except paxoskv.ClientClosed:
            with kv.lease(60) as own:
                own.put("fork/child", "v")
            sys.exit(0)
        sys.exit(2)
    print(os.waitpid(child, 0)[1], lease.holds("fork/parent"), *[found.key.decode() for found in kv.scan("fork/")])
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == ["0", "True", "fork/awaited", "fork/parent"], done


@one_mode
@pytest.mark.parametrize(
    "call",
    [
        lambda kv: kv.lease(0.01),
        lambda kv: kv.lease(None),
        lambda kv: kv.lease(float("nan")),
        lambda kv: kv.lease().put("k", 1.5),
        lambda kv: kv.lease().put("", "v"),
        lambda kv: kv.lease().put("k", "v", timeout=0),
        lambda kv: kv.lease().wait_lost(-1),
        lambda kv: kv.delete_prefix(""),
        lambda kv: kv.delete_prefix(None, all_keys=True),
        lambda kv: kv.delete_prefix("", all_keys="no"),
    ],
)
def test_invalid_arguments_are_refused(kv, call):
    with pytest.raises(paxoskv.BadRequest):
        call(kv)


def test_delete_prefix_deletes_exactly_its_keys_and_counts_them(kv):
    inside = [b"p/", b"p/\xff", *[b"p/%d" % number for number in range(2 * window.CALLS_MAX)]]
    kv.put_many(dict.fromkeys([*inside, b"p", b"p0"], b"v"))
    assert (kv.delete_prefix("p/"), kv.delete_prefix("p/")) == (len(inside), 0)
    assert keys(kv, "p") == [b"p", b"p0"]
    assert kv.delete_prefix("", all_keys=True) >= 2
    assert keys(kv, "") == []


def test_missing_rights_and_a_changed_password_are_reported(tmp_path):
    with running_cluster(tmp_path, 1) as cluster:

        def user(*words, password="", login="root"):
            variables = {"PAXOSKV_USER": login, "PAXOSKV_PASSWORD": login and "root-password"}
            arguments = ["user", *words, "--endpoints", cluster.endpoints[0], "--timeout", str(WAIT_S)]
            result = CliRunner().invoke(main, arguments, input=password, env=variables)
            assert result.exit_code == 0, result.output

        user("add", "root", "--admin", password="root-password", login=None)
        rights = "--read a/ --write a/ --write b/ --read b/x --read c/ --write c/x"
        user("add", "app", *rights.split(), password="app-password")
        with paxoskv.sync.connect(cluster.endpoints, user="app", password="app-password", timeout=WAIT_S) as kv:
            kv.put_many({"a/1": "v", "b/x": "v", "b/y": "v", "c/x": "v"})
            for prefix, right in (("b/", "read"), ("c/", "write"), ("", "write")):
                with pytest.raises(paxoskv.PermissionDenied, match=f"lacks the {right} right"):
                    kv.delete_prefix(prefix, all_keys=True)
            assert (kv.delete_prefix("a/"), keys(kv, "")) == (1, [b"b/x", b"c/x"])
            with kv.lease(ttl=1) as lease:
                with pytest.raises(paxoskv.PermissionDenied):
                    lease.put("b/y", "v")
                lease.put("a/k", "v")
                user("passwd", "app", password="another-password")
                while (loss := lease.wait_lost(WAIT_S)).cause == "outage":
                    pass
                assert (loss.cause, type(loss.error)) == ("refused", paxoskv.AuthenticationFailed)


@pytest.mark.parametrize("layout", [{"nodes": 4, "replicas": 3}, {"mode": "raft"}], ids=["sharded", "raft"])
def test_renewals_do_not_send_the_value_and_a_watch_can_skip_them(layout):
    """In virtual time, where no stall can make the lease miss a renewal."""

    async def script(stage, kv):
        async with kv.lease(ttl=3) as lease:
            version = await lease.put("large", bytes(100_000))
            kv.put = None  # Only a put carries a value.
            async with kv.watch("large") as every, kv.watch("large", skip_renewals=True) as changes:
                assert len((await changes.next(timeout=WAIT_S)).value) == 100_000
                while (await every.next(timeout=WAIT_S)).version == version:
                    pass
                assert await changes.next(timeout=0.1) is None
                await lease.close()
                assert (await changes.next(timeout=WAIT_S)).value is None

    scripted.run(script, **layout)
