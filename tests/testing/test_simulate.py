"""`simulate` runs an application deterministically, and ends every run with a result or a clear error."""

import asyncio
import concurrent.futures
import contextlib
import os
import random
import secrets
import socket
import subprocess
import sys
import threading
import time
import traceback
import uuid
from functools import partial
from logging.handlers import SocketHandler

import anyio
import pytest
import redis

import paxoskv
from paxoskv.client.background import Background
from paxoskv.testing import SimulationError, simulate, start_cluster

once = partial(simulate, seeds=1, faults=False)


def record_runs(**options):
    runs = []

    async def scenario(cluster):
        seen = [random.random(), uuid.uuid4(), secrets.token_hex()]
        async with paxoskv.connect() as kv:
            for _ in range(5):
                with contextlib.suppress(paxoskv.PaxosKVError):
                    seen.append(await kv.incr("count"))
                seen += [time.time(), time.monotonic()]
        runs.append((seen, cluster.logs()))

    simulate(scenario, **options)
    return runs


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_seed_replays_alone_by_argument_and_by_variable(mode, monkeypatch):
    runs = record_runs(seeds=3, mode=mode)
    assert runs[1][0] != runs[2][0]
    assert record_runs(seeds=[2], mode=mode) == runs[2:]
    monkeypatch.setenv("PAXOSKV_TEST_SEED", "1")
    assert record_runs(mode=mode) == runs[1:2]


def test_the_clocks_are_virtual_and_everything_is_restored(monkeypatch):
    monkeypatch.setenv("PAXOSKV_TLS_CA", "/missing")
    monkeypatch.setenv("PAXOSKV_ENDPOINTS", "127.0.0.1:1")

    def state():
        return time.time, os.urandom, random.getstate(), dict(os.environ), sys.get_asyncgen_hooks()

    async def scenario(cluster):
        clocks = (time.time, time.monotonic, time.perf_counter)
        async with paxoskv.connect():
            began = [clock() for clock in clocks]
            await asyncio.sleep(3)
        assert [clock() - then for clock, then in zip(clocks, began, strict=True)] == pytest.approx([3] * 3, abs=0.1)

    before = state()
    once(scenario)
    assert state() == before


@pytest.mark.parametrize("error", [KeyError("mine"), pytest.fail.Exception("mine")])
def test_a_failure_is_the_applications_own_exception_with_its_seed(error):
    async def scenario(cluster):
        raise error

    with pytest.raises(type(error)) as failure:
        simulate(scenario, seeds=[7])
    assert failure.value is error
    assert traceback.extract_tb(error.__traceback__)[-1].name == "scenario"
    assert "seeds=[7]" in error.__notes__[0]
    assert "PAXOSKV_TEST_SEED=7" in error.__notes__[0]


@pytest.mark.parametrize(("seconds", "end"), [(1, bool), (0, bool), (1, pytest.skip)])
def test_a_background_task_that_dies_unnoticed_fails_the_run(seconds, end):
    async def job():
        raise KeyError("background")

    async def scenario(cluster):
        task = asyncio.create_task(job())
        await asyncio.sleep(seconds)
        assert task.done()
        end("a skip does not hide the failure")

    with pytest.raises(KeyError, match="background"):
        once(scenario)


def cancel_a_dead_task(clean_up):
    async def job():
        raise KeyError("background")

    async def scenario(cluster):
        task = asyncio.create_task(job())
        await asyncio.sleep(0.01)
        task.cancel()
        with contextlib.suppress(KeyError):
            await clean_up(task)

    once(scenario)


@pytest.mark.parametrize(
    "clean_up",
    [lambda task: asyncio.sleep(0), lambda task: asyncio.wait([task]), partial(asyncio.gather, return_exceptions=True)],
    ids=["nothing", "wait", "gather"],
)
def test_cancelling_a_dead_task_does_not_hide_its_failure(clean_up):
    with pytest.raises(KeyError, match="background"):
        cancel_a_dead_task(clean_up)


def test_the_application_may_handle_the_failure_of_a_task_that_it_has_cancelled():
    cancel_a_dead_task(lambda task: task)
    cancel_a_dead_task(asyncio.gather)
    cancel_a_dead_task(lambda task: asyncio.sleep(0, task.exception()))


async def dying_job():
    raise KeyError("background")


@pytest.mark.parametrize("start", ["create_task", "Task", "gather", "shield"])
@pytest.mark.parametrize("stop", ["never", "exit stack", "timer", "cancel and gather"])
def test_a_dead_task_is_noticed_however_it_was_started_and_stopped(start, stop):
    async def scenario(cluster):
        with contextlib.ExitStack() as stack:
            running = getattr(asyncio, start)(dying_job())
            kept.append(running)  # asyncio itself reports a future that is freed in time.
            if stop == "exit stack":
                stack.callback(running.cancel)
            elif stop == "timer":
                asyncio.get_running_loop().call_later(0.1, running.cancel)
            await asyncio.sleep(1)
            if stop == "cancel and gather":
                running.cancel()
                await asyncio.gather(running, return_exceptions=True)
            if handles:
                with pytest.raises(KeyError):
                    await running

    kept, handles = [], False
    with pytest.raises(KeyError, match="background"):
        once(scenario)
    handles = True
    once(scenario)


def test_a_task_of_a_class_that_was_imported_before_the_run_is_noticed_and_is_a_task():
    async def scenario(cluster):
        kept.append(imported(dying_job()))
        assert isinstance(kept[0], asyncio.Task)
        assert isinstance(asyncio.current_task(), asyncio.Task)
        await asyncio.sleep(1)

    kept, imported = [], asyncio.Task
    with pytest.raises(KeyError, match="background"):
        once(scenario)
    assert asyncio.Task is imported


def test_cancelling_a_gather_just_as_one_of_its_tasks_fails_is_no_unnoticed_failure():
    async def scenario(cluster):
        gathered = asyncio.gather(dying_job(), asyncio.sleep(1), return_exceptions=True)
        asyncio.get_running_loop().call_soon(gathered.cancel)
        with pytest.raises(asyncio.CancelledError):
            await gathered

    once(scenario)


def test_a_deadline_may_cancel_a_dead_task_whose_result_is_being_gathered():
    async def scenario(cluster):
        tasks = [asyncio.create_task(dying_job()), asyncio.create_task(asyncio.sleep(60))]
        for task in tasks:
            asyncio.get_running_loop().call_later(1, task.cancel)
        assert isinstance((await asyncio.gather(*tasks, return_exceptions=True))[0], KeyError)

    once(scenario)


@pytest.mark.parametrize("wrap", ["gather", "shield"])
def test_an_exception_that_was_passed_on_may_be_retrieved_from_its_task(wrap):
    async def scenario(cluster):
        task = asyncio.create_task(dying_job())
        await asyncio.wait([outer := getattr(asyncio, wrap)(task)])
        outer.cancel()
        with pytest.raises(KeyError):
            await task

    once(scenario)


def test_the_client_may_discard_the_failure_of_its_own_task():
    async def scenario(cluster):
        task = Background().start(dying_job())
        await asyncio.sleep(1)
        task.cancel()

    once(scenario)


def test_blocking_clients_from_before_the_run_cannot_reach_their_cluster():
    async def scenario(action, cluster):
        with contextlib.suppress(Exception):
            action()

    with start_cluster(nodes=1) as real, real.connect_sync() as kv:
        other = redis.Redis.from_url(f"redis://{real.endpoints[0]}")
        other.ping()
        for _ in range(50):
            kv.get("key")  # The first write below then finds a lent connection.
        writes = [partial(kv.put, "key", 1), kv.atomic().put("key", 1).commit, partial(other.set, "key", 1)]
        for action in (*writes, kv.lock("key").acquire):
            with pytest.raises(SimulationError, match="on a real cluster"):
                once(partial(scenario, action))
        other.close()
        assert kv.get("key").value is None


def test_a_log_handler_may_use_its_open_connection():
    async def scenario(cluster):
        handler.send(b"line")

    with socket.create_server(("127.0.0.1", 0)) as server:
        handler = SocketHandler(*server.getsockname())
        handler.createSocket()
        with contextlib.closing(handler), server.accept()[0] as receiver:
            once(scenario)
            assert receiver.recv(4) == b"line"


def test_the_order_in_which_anyio_cancels_tasks_replays():
    orders = []

    async def work(number):
        try:
            with anyio.CancelScope():
                await anyio.sleep_forever()
        finally:
            orders[-1].append(number)

    async def scenario(cluster):
        orders.append([])
        async with anyio.create_task_group() as group:
            for number in range(20):
                group.start_soon(work, number)
            await anyio.sleep(0.01)
            group.cancel_scope.cancel()

    simulate(scenario, seeds=[0, 0], faults=False)
    assert orders[0] == orders[1]


def test_a_pass_counts_the_runs_with_a_fault_during_a_call(capsys):
    struck = ["nemesis: begins" in log for _, log in record_runs(seeds=6, nodes=1)]
    assert 0 < sum(struck) < 6
    assert f"{sum(struck)} of 6 runs" in capsys.readouterr().err


def test_a_pass_without_a_fault_during_a_call_warns():
    async def scenario(cluster):
        async with cluster.connect() as kv:
            cluster.heal()
            await kv.incr("count")

    with pytest.warns(RuntimeWarning, match="no run had") as caught:
        simulate(scenario, seeds=1)
    assert caught[0].filename == __file__


def test_isolating_clients_needs_random_faults():
    with pytest.raises(ValueError, match="faults=True"):
        once(asyncio.sleep, isolate_clients=True)


def connect_a_socket():
    with socket.socket() as own:
        own.connect(("127.0.0.1", 1))


def poll_the_clock():
    end = time.monotonic() + 1
    while time.monotonic() < end:
        pass


@pytest.mark.parametrize(
    ("action", "word"),
    [
        (lambda: asyncio.to_thread(int), "threads"),
        (lambda: anyio.to_thread.run_sync(int), "threads"),
        (lambda: threading.Thread(target=int).start(), "threads"),
        (lambda: concurrent.futures.ThreadPoolExecutor().submit(int), "threads"),
        (lambda: paxoskv.sync.connect(), "asyncio client"),
        (lambda: time.sleep(1), "asyncio.sleep"),
        (lambda: subprocess.run(["true"]), "subprocesses"),
        (lambda: asyncio.create_subprocess_exec("true"), "subprocesses"),
        (lambda: asyncio.open_connection("127.0.0.1", 1), "cluster.endpoints"),
        (lambda: paxoskv.connect("127.0.0.1:1"), "cluster.endpoints"),
        (lambda: asyncio.start_server(print, "127.0.0.1", 0), "ports"),
        (connect_a_socket, "network"),
        (poll_the_clock, "polls the clock"),
    ],
)
def test_real_io_is_refused_even_if_the_application_retries(action, word):
    async def scenario(cluster):
        while True:
            with contextlib.suppress(Exception):
                await action()

    with pytest.raises(SimulationError, match=word):
        once(scenario)


def test_the_order_of_asyncios_sets_of_tasks_replays():
    orders = []

    async def scenario(cluster):
        tasks = [asyncio.create_task(asyncio.sleep(0)) for _ in range(20)]
        orders.append([tasks.index(task) for task in (await asyncio.wait(tasks))[0]])

    simulate(scenario, seeds=[0, 0], faults=False)
    assert orders[0] == orders[1] == sorted(orders[0])


def test_a_deadlock_says_where_the_tasks_wait():
    async def stuck():
        await asyncio.Event().wait()

    async def scenario(cluster):
        await asyncio.gather(stuck())

    with pytest.raises(SimulationError, match=r"(?s)time_limit.*in scenario.*in stuck \(.*test_simulate.py"):
        once(scenario, time_limit=2)


def test_a_busy_loop_is_ended():
    async def scenario(cluster):
        while True:  # noqa: ASYNC110
            await asyncio.sleep(0)

    with pytest.raises(SimulationError, match="spins"):
        once(scenario)


def test_an_abandoned_generator_is_closed_in_a_task():
    closed = []

    async def numbers():
        try:
            yield 1
        finally:
            await asyncio.sleep(0.1)
            closed.append(True)

    async def scenario(cluster):
        async for _ in numbers():
            break
        await asyncio.sleep(1)

    once(scenario)
    assert closed


async def test_a_call_inside_an_event_loop_is_refused():
    with pytest.raises(SimulationError, match="plain `def`"):
        simulate(asyncio.sleep)


@pytest.mark.parametrize("options", [{"seeds": 0}, {"seeds": []}, {"mode": "zab"}, {"nodes": 0}, {"time_limit": 0}])
def test_bad_settings_are_refused(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        simulate(asyncio.sleep, **options)


def test_a_plain_function_does_not_pass():
    with pytest.raises(TypeError, match="async def"):
        once(lambda cluster: None)


@pytest.mark.parametrize(("mode", "nodes"), [("paxos", 1), ("paxos", 5), ("raft", 3)])
def test_random_faults_spare_the_first_connection_and_end_with_heal(mode, nodes):
    async def scenario(cluster):
        async with cluster.connect() as kv:
            for _ in range(5):
                with contextlib.suppress(paxoskv.PaxosKVError):
                    await kv.incr("count", timeout=0.1)
            cluster.heal()
            faults = cluster.logs().count("nemesis: begins")
            for _ in range(20):
                await kv.incr("count")
            assert cluster.logs().count("nemesis: begins") == faults

    simulate(scenario, mode=mode, nodes=nodes, seeds=10)
