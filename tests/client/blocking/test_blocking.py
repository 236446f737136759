"""The blocking client: parity with the asyncio client, and use from many threads."""

import concurrent.futures
import inspect
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest
from client.fake_node import FakeNode, ThreadedNodes, threaded_nodes
from harness.processes import started
from harness.ttl import TTL_EXCESS_S
from harness.waiting import eventually

import paxoskv
import paxoskv.sync
from paxoskv.client.blocking import loop_thread
from paxoskv.core import errors

NAMES = [name for name, _ in inspect.getmembers(paxoskv.Client, inspect.isfunction) if not name.startswith("_")]


def connect(threaded: ThreadedNodes, timeout: float = 60.0) -> paxoskv.sync.BlockingClient:
    return paxoskv.sync.connect(threaded.endpoints, timeout=timeout)


def switch(name: str, value: object) -> Callable[[FakeNode], None]:
    return lambda node: setattr(node, name, value)


def test_both_clients_have_the_same_public_names() -> None:
    blocking = [name for name, _ in inspect.getmembers(paxoskv.sync.BlockingClient, inspect.isfunction)]
    assert [name for name in blocking if not name.startswith("_")] == NAMES
    assert "swap" in NAMES


@pytest.mark.parametrize("name", NAMES)
def test_both_clients_have_the_same_signatures_apart_from_async(name: str) -> None:
    theirs = getattr(paxoskv.sync.BlockingClient, name)
    ours = getattr(paxoskv.Client, name)
    if at := {"transact": 1, "once_per": 3}.get(name):  # The type of its function differs.
        theirs, ours = (list(inspect.signature(each).parameters.values()) for each in (theirs, ours))
        assert (theirs[:at], theirs[at].name, theirs[at + 1 :]) == (ours[:at], ours[at].name, ours[at + 1 :])
        return
    assert inspect.signature(theirs).parameters == inspect.signature(ours).parameters
    if name in ("scan", "watch", "lock", "semaphore", "election", "lease", "atomic", "view"):
        assert inspect.signature(theirs).return_annotation != inspect.signature(ours).return_annotation
        return
    assert inspect.signature(theirs) == inspect.signature(ours)
    assert inspect.iscoroutinefunction(ours)
    assert not inspect.iscoroutinefunction(theirs)


def test_both_connect_functions_take_the_same_arguments() -> None:
    theirs, ours = inspect.signature(paxoskv.sync.connect), inspect.signature(paxoskv.connect)
    # The asyncio client waits only if it is awaited.
    assert {name: each for name, each in theirs.parameters.items() if name != "wait"} == ours.parameters


def test_every_operation_works_as_in_the_asyncio_client(threaded: ThreadedNodes) -> None:
    with connect(threaded) as kv:
        assert kv.get("k") == (None, 0)
        version = kv.put("k", "v", if_version=0)
        assert kv.get("k") == (b"v", version)
        assert kv.cas("k", "v", "5") > version
        assert kv.incr("k", -7, ttl=900).value == -2
        assert 800 < (kv.ttl("k") or 0) <= 900 + TTL_EXCESS_S
        assert kv.append("k", "0").length == 3
        assert kv.swap("k", "v").old == b"-20"
        kv.swap("k", "v", ttl=5000)
        kv.cas("k", "v", "v", keep_ttl=True)
        assert 4000 < (kv.ttl("k") or 0) <= 5000 + TTL_EXCESS_S
        renewed = kv.expire("k", 900, if_version=kv.get("k").version)
        assert kv.persist("k", if_version=renewed) > renewed
        with pytest.raises(paxoskv.ConditionFailed) as failed:
            kv.delete("k", if_version=version)
        assert failed.value.value == b"v"
        assert kv.delete("k")
        assert [status["node"] for status in kv.status()] == [1, 2]
        with pytest.raises(paxoskv.BadRequest):
            kv.get("")


def test_many_threads_share_one_client(threaded: ThreadedNodes) -> None:
    with connect(threaded) as kv, concurrent.futures.ThreadPoolExecutor(16) as pool:
        counters = list(pool.map(lambda number: kv.incr(f"k{number % 10}"), range(1000)))
    assert sorted(counter.value for counter in counters) == sorted(list(range(1, 101)) * 10)
    assert [node.accepted for node in threaded.nodes] == [1, 1]


def test_a_forked_child_cannot_use_its_parents_asyncio_client(threaded: ThreadedNodes) -> None:
    """With a shared socket and request ids, one process could receive the other's reply, such as a lock grant."""
    script = f"""
import asyncio, os, signal, paxoskv
run = asyncio.new_event_loop().run_until_complete
kv = run(paxoskv.connect({threaded.endpoints!r}))
if (child := os.fork()) == 0:
    signal.alarm(20)
    try:
        run(kv.incr("k"))
    except paxoskv.ClientClosed:
        run(kv.close())
        os._exit(0)
    os._exit(2)
print(os.waitpid(child, 0)[1], run(kv.incr("k")).value)
with paxoskv.sync.connect({threaded.endpoints!r}) as blocking:  # `import paxoskv` is enough, as in the README.
    print(blocking.incr("k").value)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == ["0", "1", "2"], done


def test_a_silent_node_leaves_a_write_unknown(threaded: ThreadedNodes) -> None:
    with connect(threaded) as kv:
        threaded.do(switch("hang", True))
        with pytest.raises(paxoskv.OutcomeUnknown):
            kv.put("k", "v", timeout=0.1)


def test_a_failed_connect_leaks_no_thread() -> None:
    before = set(threading.enumerate())
    with pytest.raises(paxoskv.NotReached):
        paxoskv.sync.connect("127.0.0.1:1", timeout=0.05)
    with pytest.raises(paxoskv.BadRequest):
        paxoskv.sync.connect("127.0.0.1")
    assert set(threading.enumerate()) <= before


def test_after_close_calls_are_refused_and_closing_again_does_nothing(threaded: ThreadedNodes) -> None:
    before = set(threading.enumerate())
    kv = connect(threaded)
    kv.close()
    kv.close()
    with pytest.raises(paxoskv.NotReached, match="the client is closed"):
        kv.put("k", "v")
    assert set(threading.enumerate()) <= before


def test_close_fails_calls_of_other_threads_with_the_right_outcome(
    threaded: ThreadedNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No call may wait forever on a stopped event loop."""
    # Probes and hedges would count as calls, and a suspected node gets no writes.
    monkeypatch.setattr("paxoskv.client.policy.CHECK_S", 3600)
    monkeypatch.setattr("paxoskv.client.policy.health.CHECK_S", 3600)
    monkeypatch.setattr("paxoskv.client.policy.hedging._DELAYS_S_MIN", (3600,) * 4)
    monkeypatch.setattr("paxoskv.client.nodes.link.CONNECT_S", 60)
    threaded.do(switch("hang", True))
    kv = connect(threaded)
    calls: list[Callable[[], Any]] = [lambda: kv.put("k", "v"), lambda: kv.get("k"), kv.status] * 5
    with concurrent.futures.ThreadPoolExecutor(len(calls)) as pool:
        futures = [pool.submit(call) for call in calls]
        # Wait until all calls are in flight. A later call would correctly fail because the client is closed.
        expected = 10 + 5 * len(threaded.nodes)
        eventually(lambda: sum(len(node.seen) + node.statuses_seen for node in threaded.nodes) >= expected)
        kv.close()
        raised = [future.exception(30) for future in futures]
    assert {type(error) for error in raised[0::3]} == {paxoskv.OutcomeUnknown}
    assert {type(error) for error in raised[1::3]} == {paxoskv.ClientClosed}
    assert not paxoskv.ClientClosed.retryable, "a retry loop would never end"
    assert {type(error) for error in raised[2::3]} == {type(None)}, "status() returns errors instead of raising them"


def test_close_races_with_calls_and_every_call_ends(threaded: ThreadedNodes) -> None:
    for _ in range(30):
        kv = connect(threaded)
        started = threading.Barrier(5)

        def call(kv: paxoskv.sync.BlockingClient = kv, started: threading.Barrier = started) -> int:
            started.wait()
            count = 0
            while True:
                try:
                    kv.incr("k")
                except errors.NotReached:
                    return count
                except errors.OutcomeUnknown:
                    pass
                count += 1

        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            futures = [pool.submit(call) for _ in range(4)]
            started.wait()
            kv.close()
            for future in futures:
                future.result(30)


INTERRUPTED = """
import sys, paxoskv, paxoskv.sync
kv = paxoskv.sync.connect(sys.argv[1], timeout=60)
print("calling", flush=True)
try:
    kv.put("k", "v")
except KeyboardInterrupt:
    print("interrupted", flush=True)
sys.stdin.readline()
print(kv.get("other").version, flush=True)
kv.close()
"""


def test_ctrl_c_cancels_the_call_and_the_client_stays_usable(threaded: ThreadedNodes) -> None:
    threaded.do(switch("hang", True))
    command = [sys.executable, "-c", INTERRUPTED, threaded.nodes[0].address]
    with started(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stdout.readline() == "calling\n"
        threaded.until(lambda node: len(node.seen) == 1)
        process.send_signal(signal.SIGINT)
        assert process.stdout.readline() == "interrupted\n"
        threaded.do(switch("hang", False))
        process.stdin.write("\n")
        process.stdin.flush()
        assert process.stdout.readline() == "0\n"
    assert process.returncode == 0


def test_a_script_that_does_not_close_the_client_exits_quietly(threaded: ThreadedNodes) -> None:
    script = "import sys, paxoskv.sync; kv = paxoskv.sync.connect(sys.argv[1]); kv.put('k', 'v')"
    done = subprocess.run(
        [sys.executable, "-c", script, threaded.endpoints], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_a_failing_scan_first_yields_all_items_it_received() -> None:
    """Items in the same batch as the error must not be lost."""

    def two_pages(node: FakeNode) -> None:
        node.page_keys = 50
        node.store.update({b"k%03d" % number: (b"v", number + 1, 0) for number in range(150)})
        take = node.take_scan

        def take_two(session: Any, body: tuple[Any, ...]) -> None:
            if len(node.scans_seen) == 2:
                node.refuse_with = errors.BadRequest.status
            take(session, body)

        node.take_scan = take_two  # type: ignore[method-assign]

    with threaded_nodes(1) as nodes:
        nodes.do(two_pages)
        with connect(nodes) as kv:
            items = kv.scan()
            assert len([next(items) for _ in range(100)]) == 100
            with pytest.raises(paxoskv.BadRequest):
                next(items)


def test_ctrl_c_at_the_end_of_connect_leaks_no_thread(threaded: ThreadedNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    wait = loop_thread._LoopWork.wait

    def interrupted(call: loop_thread._LoopWork[None]) -> None:
        wait(call)
        raise KeyboardInterrupt

    monkeypatch.setattr(loop_thread._LoopWork, "wait", interrupted)
    before = set(threading.enumerate())
    with pytest.raises(KeyboardInterrupt):
        connect(threaded)
    assert set(threading.enumerate()) <= before


@pytest.mark.parametrize("begun", [False, True])
def test_ctrl_c_during_call_submission_does_not_block_close(begun: bool) -> None:
    """Closing a coroutine that a task already runs would leave that task pending forever."""
    with threaded_nodes(1) as threaded:
        threaded.do(switch("hang", True))
        kv = connect(threaded)
        hand_over = kv._thread._loop.call_soon_threadsafe

        def interrupted(*arguments: Any) -> None:
            del kv._thread._loop.call_soon_threadsafe  # type: ignore[method-assign]
            if begun:
                hand_over(*arguments)
                threaded.until(lambda node: len(node.seen) == 1)
            raise KeyboardInterrupt

        kv._thread._loop.call_soon_threadsafe = interrupted  # type: ignore[method-assign, assignment]
        with pytest.raises(KeyboardInterrupt):
            kv.put("k", "v")
        threaded.do(switch("hang", False))
        assert kv.get("other").version == 0
        closing = threading.Thread(target=kv.close, daemon=True)
        closing.start()
        closing.join(60)
        assert not closing.is_alive()


def test_a_signal_handler_may_close_the_client_in_the_middle_of_a_call(
    threaded: ThreadedNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The handler must not wait for a lock that the interrupted call holds."""
    kv = connect(threaded)
    wait = loop_thread._LoopWork.wait

    def interrupted(call: loop_thread._LoopWork[object]) -> None:
        monkeypatch.setattr(loop_thread._LoopWork, "wait", wait)
        signal.raise_signal(signal.SIGUSR1)
        wait(call)

    former = signal.signal(signal.SIGUSR1, lambda *_: kv.close())
    try:
        monkeypatch.setattr(loop_thread._LoopWork, "wait", interrupted)
        threaded.do(switch("hang", True))
        with pytest.raises(paxoskv.PaxosKVError):
            kv.get("k")
    finally:
        signal.signal(signal.SIGUSR1, former)


def test_a_finalizer_on_the_client_thread_fails_without_deadlock(threaded: ThreadedNodes) -> None:
    with connect(threaded) as kv:
        caught: list[BaseException] = []

        def finalizer() -> None:
            try:
                kv.get("k")
            except BaseException as error:
                caught.append(error)

        kv._thread._loop.call_soon_threadsafe(finalizer)
        assert kv.get("k").version == 0
        [error] = caught
        assert isinstance(error, paxoskv.BadRequest)
        assert "in its own thread" in str(error)
        kv._thread._loop.call_soon_threadsafe(kv.close)
        kv._thread._thread.join()
        with pytest.raises(paxoskv.NotReached, match="the client is closed"):
            kv.get("k")


def test_a_finalizer_at_interpreter_exit_does_not_wait_for_the_stopped_thread(
    threaded: ThreadedNodes,
) -> None:
    script = """
import sys, paxoskv.sync
kv = paxoskv.sync.connect(sys.argv[1])
class Lease:
    def __init__(self): self.me = self; kv.put("k", "v")
    def __del__(self): kv.delete("k")
lease = Lease()
"""
    done = subprocess.run(
        [sys.executable, "-c", script, threaded.endpoints], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0
    assert "the interpreter is exiting" in done.stderr
