"""A lone caller of the blocking client does its own I/O on lent connections. These tests use real nodes."""

import asyncio
import concurrent.futures
import contextlib
import gc
import itertools
import os
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

import pytest
from click.testing import CliRunner
from compat.release import PREVIOUS, Release
from harness.members import growable_cluster
from harness.mutants import Mutant, planted
from harness.processes import running_cluster, started
from harness.ttl import TTL_EXCESS_S
from harness.waiting import eventually

import paxoskv
import paxoskv.sync
from paxoskv.cli import main
from paxoskv.client.blocking import caller, loan
from paxoskv.client.blocking.channel import SocketChannel
from paxoskv.client.policy import Hedging
from paxoskv.client.requests.first_attempt import FirstAttempt
from paxoskv.tools.local import launcher
from paxoskv.wire.net.sockets import socket_input_age_s

WAIT_S = 60


@dataclass
class Access:
    endpoints: list[str]
    options: dict

    def connect(self, **options):
        return paxoskv.sync.connect(self.endpoints, **{"timeout": WAIT_S, **self.options, **options})


@pytest.fixture(scope="module")
def plain(cluster):
    return Access(list(cluster.endpoints), {})


@pytest.fixture(scope="module")
def variables(tmp_path_factory):
    """The environment for the administrator of a cluster with TLS and logins."""
    path = tmp_path_factory.mktemp("secure")
    command = [sys.executable, "-m", "paxoskv", "cluster", "--secure", "--dir", str(path)]
    with started([*command, "--base-port", str(launcher.free_base_port(3))], stdout=subprocess.PIPE) as process:
        assert any("client.env" in line for line in process.stdout)
        yield dict(shlex.split(line)[1].split("=", 1) for line in (path / "client.env").read_text().splitlines())
        process.terminate()


@pytest.fixture(scope="module")
def secure(variables):
    options = {"tls": variables["PAXOSKV_TLS_CA"], "user": "admin", "password": variables["PAXOSKV_PASSWORD"]}
    return Access(variables["PAXOSKV_ENDPOINTS"].split(","), options)


@pytest.fixture(params=["plain", "secure"])
def access(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def key(request):
    return request.node.name.encode()


@pytest.fixture
def steady(monkeypatch):
    """Keep a slow machine from ending loans: no node's time is due, and no reply is overdue or counts as slow."""
    monkeypatch.setattr("paxoskv.client.nodes.connection._CLOCK_S", 10 * WAIT_S)
    monkeypatch.setattr("paxoskv.client.policy.hedging._DELAYS_S_MIN", (WAIT_S / 4,) * 4)
    monkeypatch.setattr("paxoskv.client.policy.health._SLOW_S", WAIT_S)


def borrow(kv, key):
    """Make calls until the connections for reading and writing `key` are lent, and return the loan for writes."""
    router, loans, deadline = kv._client._router, kv._caller._loans, time.monotonic() + WAIT_S
    while True:
        assert time.monotonic() < deadline, "the connection was never lent"
        kv.get(key)
        writer, reader = router.pick_sound(key, False), router.pick_sound(key, True)
        if (current := loans.get(writer)) is not None and reader in loans:
            return current
        if writer is not reader:
            # A node that was slow for writes, as in an election, stays so until it answers a write promptly.
            with pytest.raises(paxoskv.ConditionFailed):
                kv.delete(key, if_version=2**62)


def assert_nothing_is_held(kv):
    kv.status()
    router = kv._client._router
    assert not router.key_window._counts
    assert not any(link.connection.in_flight for link in router.links if link.connection)


@contextlib.contextmanager
def loop_blocked(kv):
    """Keep the client's thread from doing anything."""
    blocked, released = threading.Event(), threading.Event()
    kv._thread.post(lambda: (blocked.set(), released.wait(WAIT_S)))
    blocked.wait()
    try:
        yield
    finally:
        released.set()


@contextlib.contextmanager
def paused(cluster, node):
    cluster.signal(node, signal.SIGSTOP)
    try:
        yield
    finally:
        cluster.signal(node, signal.SIGCONT)


@contextlib.contextmanager
def at_step(number, handler):
    """Run `handler` as a signal handler might, before this line of the client. Yields a list that says if it ran."""
    steps, ran = itertools.count(), []

    def trace(frame, event, argument):
        if f"{os.sep}paxoskv{os.sep}" not in frame.f_code.co_filename or frame.f_code.co_name == "__del__":
            return None
        if event == "line" and next(steps) == number:
            ran.append(True)
            handler()
        return trace

    former = sys.gettrace()
    sys.settrace(trace)
    try:
        yield ran
    finally:
        sys.settrace(former)


def test_a_lone_caller_needs_neither_the_clients_thread_nor_more_connections(access, key, steady):
    with access.connect() as kv:
        eventually(lambda: all(link.usable for link in kv._client._router.links))
        connections = [link.connection for link in kv._client._router.links]
        current = borrow(kv, key)
        with loop_blocked(kv):
            version = kv.put(key, "5", ttl=900)
            assert kv.get(key) == (b"5", version)
            assert 0 < kv.ttl(key) <= 900 + TTL_EXCESS_S
            assert kv.incr(key).value == 6
            with pytest.raises(paxoskv.ConditionFailed) as failed:
                kv.cas(key, "5", "7")
            assert failed.value.value == b"6"
            assert kv.delete(key)
            assert not kv.delete(key)
            assert not current.has_ended
        assert [link.connection for link in kv._client._router.links] == connections
        assert_nothing_is_held(kv)


@pytest.mark.parametrize("size", [20_000, 200_000, 1024 * 1024])
def test_large_values_pass_in_both_directions(access, key, steady, size):
    value = os.urandom(size)
    with access.connect() as kv:
        borrow(kv, key + b"%d" % size)
        kv.put(key + b"%d" % size, value)
        borrow(kv, key)
        assert kv.get(key + b"%d" % size).value == value
        with pytest.raises(paxoskv.OutOfLimits):
            kv.put(key, bytes(2 * 1024 * 1024))


def test_the_loop_sends_the_rest_of_a_partial_write(access, key, steady):
    with access.connect(prefer=0) as kv:
        lent = borrow(kv, key)
        send = lent.channel.send
        lent.channel.send = lambda data: send(data[:10])
        assert kv.incr(key).value == 1
        assert not lent.connection.closed


def test_calls_stay_exact_while_loans_end_and_other_threads_interfere(access, key, monkeypatch):
    monkeypatch.setattr(caller, "LONE_CALLS", 0)
    with access.connect() as kv, concurrent.futures.ThreadPoolExecutor(3) as pool:

        def count(number):
            return [kv.incr(key + b"%d" % number, number).value for _ in range(100 * number)]

        for number, values in enumerate(pool.map(count, (1, 2, 3)), 1):
            assert values == list(range(number, 100 * number * number + 1, number))
        assert_nothing_is_held(kv)


def test_a_watch_and_a_lock_keep_working_beside_a_lone_caller(plain, key):
    with plain.connect() as kv, concurrent.futures.ThreadPoolExecutor(1) as pool, kv.lock(key + b"/lock") as lock:
        seen = pool.submit(lambda: next(event for event in kv.watch(key) if event.value == b"50"))
        versions = [kv.incr(key).version for _ in range(50)]
        assert seen.result(WAIT_S).version == versions[-1]
        assert lock.held


def test_a_paused_node_costs_one_hedge_and_the_write_counts_once(cluster, plain, key, monkeypatch):
    monkeypatch.setattr(Hedging, "record_latency", lambda *_: None)
    with plain.connect(prefer=0) as kv:
        current = borrow(kv, key)
        with paused(cluster, 1):
            assert [kv.incr(key).value for _ in range(30)] == list(range(1, 31))
            assert current.has_ended
        eventually(lambda: kv._client._router.links[0].usable)
        assert kv.incr(key).value == 31


def test_a_borrower_that_reads_its_replies_late_does_not_blame_the_node(plain, key, monkeypatch):
    monkeypatch.setattr("paxoskv.client.policy.hedging._DELAYS_S_MIN", (WAIT_S / 4,) * 5)
    monkeypatch.setattr("paxoskv.client.policy.health._SLOW_ANSWERS", 10**9)
    with plain.connect() as kv:
        link = borrow(kv, key).link
        for _ in range(20):
            kv.incr(key)  # The node's best time is the baseline.
        link.health._speeds[False].slow_answers = 0
        monkeypatch.setattr("paxoskv.client.nodes.stream.newest_input_age_s", None)  # Only the loop may call it.
        wait = SocketChannel.wait
        monkeypatch.setattr(SocketChannel, "wait", lambda *given: (wait(*given), time.sleep(0.3))[0])
        for _ in range(3):
            kv.incr(key)
        assert link.health._speeds[False].last_s >= 0.3
        assert link.health._speeds[False].slow_answers < 3


def test_a_late_reply_still_counts_when_there_is_no_other_node(cluster, key):
    with (
        paxoskv.sync.connect(cluster.endpoints[0], discover=False, timeout=WAIT_S) as kv,
        concurrent.futures.ThreadPoolExecutor(1) as pool,
    ):
        kv.put(key, bytes(1000))  # Too long to be kept for a resend.
        current = borrow(kv, key)
        with paused(cluster, 1):
            swap = pool.submit(kv.swap, key, "new")
            eventually(lambda: current.has_ended)
        assert swap.result(WAIT_S).old == bytes(1000)


@pytest.mark.parametrize("is_read", [False, True])
def test_close_from_another_thread_ends_a_waiting_call(cluster, plain, key, steady, is_read):
    descriptors = len(os.listdir("/dev/fd"))
    kv = plain.connect(prefer=0)
    lent = borrow(kv, key)
    with paused(cluster, 1), concurrent.futures.ThreadPoolExecutor(1) as pool:
        call = pool.submit(kv.get if is_read else kv.incr, key)
        eventually(lambda unanswered=lent._unanswered: unanswered)
        kv.close()
        assert type(call.exception(WAIT_S)) is (paxoskv.ClientClosed if is_read else paxoskv.OutcomeUnknown)
    del call, lent
    assert len(os.listdir("/dev/fd")) <= descriptors + 2, "the error's traceback may still hold one descriptor"


def interrupt():
    raise KeyboardInterrupt


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("path", ["own I/O", "handed over", "queued"])
def test_ctrl_c_at_any_line_leaves_the_client_exact(access, key, steady, monkeypatch, path):
    monkeypatch.setattr(caller, "LONE_CALLS", 10**9 if path == "queued" else 0)
    monkeypatch.setattr("paxoskv.client.nodes.link._BACKOFF_S_MAX", 0.002)
    if path == "handed over":
        monkeypatch.setattr(loan.Loan, "_complete", lambda *_: None)
    with access.connect() as kv:
        for step in itertools.count():
            own = key + b"%d" % step
            if path == "own I/O":
                borrow(kv, own)
            with contextlib.suppress(KeyboardInterrupt), at_step(step, interrupt) as ran:
                kv.incr(own)
            assert kv.incr(own, 10).value in (10, 11)
            assert kv.get(own).value in (b"10", b"11")
            if not ran:
                break
        assert step > 40
        assert_nothing_is_held(kv)


def test_a_signal_handler_may_call_the_client_at_any_line(access, key, steady, monkeypatch):
    monkeypatch.setattr(caller, "LONE_CALLS", 0)
    monkeypatch.setattr("paxoskv.client.nodes.link._BACKOFF_S_MAX", 0.002)
    with access.connect() as kv:
        for step in itertools.count():
            own, inner = key + b"%d" % step, []
            borrow(kv, own)
            with at_step(step, lambda own=own, inner=inner: inner.append(kv.incr(own, 10).value)) as ran:
                outer = kv.incr(own).value
            if not ran:
                break
            assert (outer, *inner) in ((1, 11), (11, 10))
            assert kv.get(own).value == b"11"
        assert step > 40
        assert_nothing_is_held(kv)


def test_a_signal_handler_may_close_the_client_at_any_line(plain, key, steady, monkeypatch):
    monkeypatch.setattr(caller, "LONE_CALLS", 0)
    outcomes = {}
    for step in itertools.count():
        own = key + b"%d" % step
        with plain.connect() as kv:
            borrow(kv, own)
            with at_step(step, kv.close) as ran:
                try:
                    outcomes[own] = {b"%d" % kv.incr(own).value}
                except paxoskv.PaxosKVError as error:
                    outcomes[own] = {None} if error.definite else {None, b"1"}
        if not ran:
            break
    assert {None} in outcomes.values()
    assert {None, b"1"} in outcomes.values()
    with plain.connect() as kv:
        assert all(kv.get(own).value in possible for own, possible in outcomes.items())


def test_a_borrower_that_is_stuck_in_a_write_does_not_hold_up_other_threads(cluster, key, steady):
    with (
        paxoskv.sync.connect(cluster.endpoints[0], discover=False, timeout=WAIT_S) as kv,
        concurrent.futures.ThreadPoolExecutor(1) as pool,
    ):
        lent = borrow(kv, key)
        send = lent.channel.send
        lent.channel.send = lambda data: (send(data), pool.submit(kv.incr, key, 10).result(WAIT_S))[0]
        assert kv.incr(key).value in (1, 11)
        assert kv.get(key).value == b"11"
        assert lent.connection.closed


@pytest.mark.interpreted
def test_the_mutant_that_keeps_a_stuck_borrowers_connection_is_caught(cluster, key, steady):
    old, new = "is_locked = self._lock.acquire(False)", "is_locked = True"
    mutant = Mutant("no lock", "loan rule 1", "paxoskv.client.blocking.loan:Loan.end", old, new)
    with planted(mutant), pytest.raises(AssertionError, match="closed"):
        test_a_borrower_that_is_stuck_in_a_write_does_not_hold_up_other_threads(cluster, key, steady)


def test_a_reply_that_the_borrower_reads_after_the_loop_took_over_is_not_its_result(plain, key, steady):
    with plain.connect(prefer=0) as kv:
        lent = borrow(kv, key)
        recv = lent.channel.recv
        lent.channel.recv = lambda size: (recv(size), kv.status())[0]
        with mock.patch("paxoskv.client.nodes.settled.SettledReport.add") as settle:
            assert kv.incr(key).value == 1
        assert not settle.called, "the write was sent twice, so it must not be acknowledged"
        assert_nothing_is_held(kv)


ALARMS = """
import random, signal, sys, paxoskv.sync
kv, key = paxoskv.sync.connect(sys.argv[1], timeout=60), sys.argv[2]
is_armed, last, interrupted = False, 0, 0

def ring(*_):
    if is_armed:
        raise TimeoutError

signal.signal(signal.SIGALRM, ring)
# Python prints an exception that a handler raises inside a finalizer.
sys.unraisablehook = lambda raised: raised.exc_type is TimeoutError or sys.__unraisablehook__(raised)
for number in range(600):
    try:
        try:
            is_armed = True
            if number % 4 == 0:
                signal.setitimer(signal.ITIMER_REAL, 1e-5 * 300 ** random.random())
            value = kv.incr(key).value
        finally:
            is_armed = False
    except TimeoutError:
        interrupted += 1
    else:
        assert last < value <= number + 1
        last = value
print(interrupted > 0, 600 - interrupted <= int(kv.get(key).value) <= 600)
kv.close()
"""


@pytest.mark.parametrize(
    "setup", ["", "import asyncio, uvloop; asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())"]
)
def test_real_signals_that_raise_never_make_a_write_count_twice(variables, key, setup):
    command = [sys.executable, "-W", "ignore", "-c", setup + ALARMS, variables["PAXOSKV_ENDPOINTS"], key.decode()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, env={**os.environ, **variables})
    assert (done.stdout, done.stderr) == ("True True\n", "")


FORKING = """
import os, sys, paxoskv.sync
kv, key = paxoskv.sync.connect(sys.argv[1], timeout=60), sys.argv[2]
while not kv._caller._loans:
    kv.get(key)
child = os.fork()
values = [kv.incr(f"{key}/{bool(child)}", 2 if child else 1).value for _ in range(100)]
shared = [kv.incr(key) for _ in range(100)]
assert values == list(range(values[0], 101 * values[0], values[0]))
if not child:
    os._exit(0)
print(os.waitpid(child, 0)[1], kv.get(key).value.decode())
kv.close()
"""


def test_a_child_that_is_forked_during_a_loan_shares_neither_sockets_nor_ids(variables, key):
    command = [sys.executable, "-c", FORKING, variables["PAXOSKV_ENDPOINTS"], key.decode()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, env={**os.environ, **variables})
    assert done.stdout == "0 200\n", done.stderr


GREEN = """
import sys, paxoskv.sync
with paxoskv.sync.connect(sys.argv[1], timeout=60) as kv:
    print([kv.incr(sys.argv[2]).value for _ in range(30)][-1], kv._caller._loans)
"""


@pytest.mark.parametrize(
    "patch",
    [
        "from gevent import monkey; monkey.patch_all()",
        "from gevent import monkey; monkey.patch_all(thread=False)",
        "import eventlet; eventlet.monkey_patch()",
    ],
)
def test_a_greenlet_never_borrows_because_it_would_block_the_others(variables, key, patch):
    command = [sys.executable, "-W", "ignore", "-c", patch + GREEN, variables["PAXOSKV_ENDPOINTS"], key.decode()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, env={**os.environ, **variables})
    assert done.stdout == "30 {}\n", done.stderr


def test_revoked_rights_and_a_changed_password_apply_to_a_lone_caller(variables, secure, steady):
    def administer(line, stdin=None):
        done = CliRunner().invoke(main, shlex.split(line), input=stdin, env={"PAXOSKV_TIMEOUT": "30", **variables})
        assert done.exit_code == 0, done.output

    administer("user add shop --read shop/ --write shop/", "first\n")
    with secure.connect(user="shop", password="first", prefer=0) as kv:
        borrow(kv, b"shop/k")
        kv.put("shop/k", "v")
        administer("user revoke shop --write shop/")
        with pytest.raises(paxoskv.PermissionDenied):
            eventually(lambda: not kv.put("shop/k", "v"))
        borrow(kv, b"shop/k")
        administer("user passwd shop", "second\n")
        with pytest.raises(paxoskv.AuthenticationFailed):
            eventually(lambda: not kv.get("shop/k"))


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.real_start
@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGTERM], ids=["kill", "stop"])
def test_a_lone_caller_follows_the_cluster_when_its_node_goes_down_and_returns(tmp_path, mode, stop):
    with running_cluster(tmp_path, mode=mode) as cluster, paxoskv.sync.connect(cluster.endpoints, timeout=WAIT_S) as kv:
        router, values = kv._client._router, [kv.incr("n").value]

        def count_until(condition):
            while not condition():
                values.append(kv.incr("n").value)

        count_until(lambda: kv._caller._loans and (mode == "paxos" or router._leader is not None))
        link = router.pick_sound(b"n", False)
        cluster.signal(link.node, stop)
        count_until(lambda: link.connection is None)
        cluster.kill(link.node)
        borrow(kv, b"n")
        cluster.start(link.node)
        count_until(lambda: link.usable and router.pick_sound(b"n", False) in kv._caller._loans)
        assert values == list(range(1, len(values) + 1))


def test_a_lone_caller_borrows_again_after_its_node_was_slow_for_writes(plain, key):
    with plain.connect() as kv:
        kv.put(key, "kept")
        link = eventually(lambda: kv._client._router.pick_sound(key, False))

        async def find_slow():
            link.health._speeds[False].probation.begin(asyncio.get_running_loop().time())

        kv._thread.run(find_slow())
        borrow(kv, key)
        assert kv.get(key).value == b"kept"


def test_a_lone_caller_discovers_a_new_member(tmp_path):
    with (
        growable_cluster(tmp_path, 3, replicas=3) as cluster,
        paxoskv.sync.connect(cluster.endpoints, timeout=WAIT_S) as kv,
    ):
        router, count = kv._client._router, 0
        borrow(kv, b"n")
        cluster.join(4)
        deadline = time.monotonic() + WAIT_S
        while not (kv._caller._loans and (link := router.link_to(4)) and link.usable):
            count += 1
            assert kv.incr("n").value == count
            assert time.monotonic() < deadline


@pytest.mark.parametrize("commit", [PREVIOUS])
def test_released_nodes_serve_a_lone_caller(tmp_path, commit, steady):
    try:
        release = Release.export(commit, tmp_path)
    except FileNotFoundError, subprocess.CalledProcessError:
        pytest.skip(f"needs commit {commit} in the git history")
    nodes = launcher.LocalCluster(launcher.prepare(tmp_path / "nodes", 3, launcher.free_base_port(3), "paxos"))
    with release.running(nodes), paxoskv.sync.connect(nodes.endpoints, timeout=WAIT_S) as kv:
        eventually(lambda: all(link.usable and link.connection.takes_ids for link in kv._client._router.links))
        assert [kv.incr("n").value for _ in range(30)] == list(range(1, 31))
        borrow(kv, b"n")
        with loop_blocked(kv):
            assert kv.incr("n").value == 31


def test_writes_without_ids_go_through_the_loop(plain, key, steady):
    with plain.connect(retry_writes=False) as kv:
        current = borrow(kv, key)
        assert [kv.incr(key).value for _ in range(20)] == list(range(1, 21))
        assert current.has_ended


def test_a_queued_call_frees_its_reply_without_the_garbage_collector(plain, key):
    gc.collect()
    gc.disable()
    try:
        with plain.connect(retry_writes=False) as kv:
            for _ in range(50):
                kv.put(key, "v")
            assert sum(type(each) is FirstAttempt for each in gc.get_objects()) <= 1
    finally:
        gc.enable()


@pytest.mark.real_start
def test_a_write_is_not_sent_to_a_node_that_left_during_the_loan(tmp_path, steady):
    with running_cluster(tmp_path) as cluster:
        kv = paxoskv.sync.connect(cluster.endpoints, timeout=WAIT_S, prefer=0)
        with kv, concurrent.futures.ThreadPoolExecutor(1) as pool:
            lent = borrow(kv, b"n")
            with loop_blocked(kv):
                cluster.signal(1, signal.SIGTERM)
                assert lent.channel.wait(WAIT_S), "the node announces its stop"
                cluster.kill(1)
                time.sleep(2 * loan.PAUSE_S)  # Only a connection that has been idle is read before a write.
                call = pool.submit(kv.incr, "n")
                eventually(lambda: kv._thread._queue)
                assert not lent._unanswered
            assert call.result(WAIT_S).value == 1


@pytest.mark.real_start
def test_an_idle_borrower_leaves_a_stopping_node_and_returns_to_it(tmp_path, steady):
    with (
        running_cluster(tmp_path) as cluster,
        paxoskv.sync.connect(cluster.endpoints, timeout=WAIT_S, prefer=0) as kv,
    ):
        lent = borrow(kv, b"n")
        cluster.signal(1, signal.SIGTERM)
        eventually(lambda: lent.connection.closed)
        assert lent.connection.reason == "the node is stopping", "the client left before the node gave up on it"
        cluster.kill(1)
        cluster.start(1)
        eventually(lambda: lent.link.usable)


def test_a_loan_outlasts_a_pause_and_leaves_no_timer(plain, key, steady):
    with plain.connect() as kv:
        current = borrow(kv, key)
        eventually(lambda: all(timer.cancelled() for timer in list(kv._thread._loop._scheduled)))
        with loop_blocked(kv):
            assert kv.incr(key).value == 1
        assert not current.has_ended


def test_a_lone_caller_keeps_learning_the_nodes_time(plain, key, monkeypatch):
    monkeypatch.setattr("paxoskv.client.nodes.connection._CLOCK_S", 0.5)
    with plain.connect(prefer=0) as kv:
        connection = borrow(kv, key).connection
        read_at = connection.clock_read_at
        eventually(lambda: kv.get(key).version == 0 and connection.clock_read_at > read_at + 0.5)
        assert borrow(kv, key).connection is connection


def test_calls_that_no_loan_can_complete_rarely_ask_for_one(plain, key, steady, monkeypatch):
    monkeypatch.setattr(loan.Loan, "_complete", lambda *_: None)
    with plain.connect(prefer=0) as kv, mock.patch.object(caller, "Loan", wraps=loan.Loan) as lend:
        for _ in range(10 * caller.LONE_CALLS):
            kv.get(key)
        assert 0 < lend.call_count <= 10


def test_a_call_that_was_handed_over_costs_no_further_queued_calls(plain, key, steady):
    with plain.connect(prefer=0) as kv:
        first = borrow(kv, key)
        for _ in range(caller.LONE_CALLS):
            kv.get(key)
        first._complete = lambda *_: None
        assert kv.incr(key).value == 1
        assert first.has_ended
        assert kv.incr(key).value == 2
        assert first.link in kv._caller._loans


def test_a_write_to_a_connection_that_the_loop_has_shut_down_raises_no_sigpipe(plain, key, steady):
    signals = []
    former = signal.signal(signal.SIGPIPE, lambda *_: signals.append(True))
    try:
        with plain.connect() as kv:
            loan = borrow(kv, key)
            loan._lock.acquire()  # As during a write. Otherwise the loop could close the channel.
            channel = loan.channel
            channel.shutdown(socket.SHUT_RDWR)
            with pytest.raises(BrokenPipeError):
                channel.send(b"x")
    finally:
        signal.signal(signal.SIGPIPE, former)
    assert not signals


def test_a_socket_without_tcp_info_has_no_unread_time():
    """The borrower asks after a write has succeeded, so an error here would make the application repeat it."""
    left, right = socket.socketpair()
    with left, right:
        assert socket_input_age_s(left) == 0
    assert socket_input_age_s(SimpleNamespace(getsockopt=lambda *_: bytes(4))) == 0
