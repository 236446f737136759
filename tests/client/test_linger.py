"""Writes linger where callers gain by it, and nowhere else. Real connections to models of clusters, in virtual time."""

import asyncio
import random
import selectors
import statistics
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import Mock

import pytest
from client.fake_node import FakeNode

import paxoskv
from paxoskv.client.connection import UNSENT, Connection
from paxoskv.client.linger import LINGER_S_MAX, Linger, Trials
from paxoskv.core.operations import GET, OK, PUT
from paxoskv.wire import client as wire
from paxoskv.wire import framing

MS = 0.001


class VirtualTime(selectors.SelectSelector):
    """In place of sleeping, its time goes on."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "nothing will ever happen"
        self.now += timeout
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._time = VirtualTime()
        super().__init__(self._time)

    def time(self) -> float:
        return self._time.now


class Model:
    """Three nodes and a client of theirs. One processor does all batches, each for `batch_s` and a quarter of that for
    each operation; then the answers take their node's way."""

    def __init__(self, lingers: bool, batch_s: float, ways_s: tuple[float, ...], seed: int) -> None:
        self.loop = asyncio.get_running_loop()
        self.batch_s, self.ways_s = batch_s, ways_s
        self.paused: int | None = None
        self.rng = random.Random(seed)
        self.waits_s: list[float] = []
        self.lingered_s: list[float] = []
        """For each operation sent, the delay since it was submitted."""
        self._free_at = 0.0
        self._stalled_until = [0.0] * 3
        self.connections = [Connection(f"node {node}", lambda *_: None) for node in range(3)]
        linger = Linger()
        for node, connection in enumerate(self.connections):
            connection.connection_made(_Transport(self, node))
            if lingers:
                linger.add(connection)

    def take(self, node: int, requests: list[wire.Request]) -> None:
        now = self.loop.time()
        self.lingered_s += [now - float(request.key) for request in requests]
        if node != self.paused:
            noise = self.rng.uniform(0.7, 1.3)
            self._free_at = max(self._free_at, now) + self.batch_s * noise * (1 + len(requests) / 4)
            frame = wire.pack_answers([wire.Answer(request.id, OK, None, 1) for request in requests])
            answered_at = max(self._free_at, self._stalled_until[node]) + self.ways_s[node] * noise
            self.loop.call_at(answered_at, self.connections[node].data_received, frame)

    def stall(self, node: int, seconds: float) -> None:
        """For so long it answers nothing of what it is sent."""
        self._stalled_until[node] = self.loop.time() + seconds

    def call(self, node: int | None = None, kind: int = PUT, timeout_ms: int = 5000) -> "asyncio.Future[int]":
        """One operation, through any node unless it is named; its status."""
        future: asyncio.Future[int] = self.loop.create_future()
        began = self.loop.time()

        def answered(status: int, *_: object) -> None:
            self.waits_s.append(self.loop.time() - began)
            if not future.done():
                future.set_result(status)

        connection = self.connections[self.rng.randrange(3) if node is None else node]
        connection.submit(kind, b"%r" % began, b"value" if kind == PUT else None, None, timeout_ms, answered)
        return future

    def work(self, callers: int, node: int | None = None) -> list["asyncio.Task[None]"]:
        """Start `callers` closed-loop writers."""

        async def caller() -> None:
            while True:
                await self.call(node)

        return [asyncio.create_task(caller()) for _ in range(callers)]

    async def watch(self, seconds: float) -> None:
        """Reset the measurements, then collect them for `seconds`."""
        self.waits_s.clear()
        self.lingered_s.clear()
        await asyncio.sleep(seconds)

    @property
    def lingering_share(self) -> float:
        return sum(seconds > 0 for seconds in self.lingered_s) / len(self.lingered_s)

    async def until_writes_linger(self) -> None:
        while not any(connection.unsent for connection in self.connections):  # noqa: ASYNC110 (time is virtual)
            await asyncio.sleep(0.037 * MS)


class _Transport(asyncio.Transport):
    def __init__(self, model: Model, node: int) -> None:
        super().__init__({"socket": Mock()})
        self._model, self._node = model, node
        self._frames = framing.FrameBuffer(1 << 20)

    def write(self, data: Any) -> None:
        for body in self._frames.feed(data):
            if framing.unpack(body)[0] == wire.REQUESTS:
                self._model.take(self._node, wire.parse_requests(body))

    def is_closing(self) -> bool:
        return False

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass


Cluster = tuple[float, tuple[float, ...]]
ONE_MACHINE: Cluster = (0.1 * MS, (0.1 * MS,) * 3)
THREE_MACHINES: Cluster = (0.0, (0.5 * MS, 1 * MS, 3 * MS))
THREE_CONTINENTS: Cluster = (0.0, (20 * MS, 50 * MS, 80 * MS))


def run(play: Callable[[Model], Awaitable[object]], cluster: Cluster, lingers: bool = True, seed: int = 0) -> Model:
    async def main() -> Model:
        model = Model(lingers, *cluster, seed)
        await play(model)
        return model

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(main())


def gain(play: Callable[[Model], Awaitable[object]], cluster: Cluster) -> float:
    """How many times as long a call takes where nothing may linger."""
    without, with_it = (statistics.mean(run(play, cluster, lingers).waits_s) for lingers in (False, True))
    return without / with_it


def callers_for(seconds: float, callers: int = 32) -> Callable[[Model], Awaitable[None]]:
    async def play(model: Model) -> None:
        model.work(callers)
        await model.watch(seconds)

    return play


def test_callers_wait_less_where_a_batch_is_dear() -> None:
    assert gain(callers_for(1.0), ONE_MACHINE) > 1.5


@pytest.mark.slow
def test_callers_lose_next_to_nothing_where_lingering_is_waiting_for_the_slowest_node() -> None:
    assert gain(callers_for(2.0), THREE_MACHINES) > 0.95


@pytest.mark.slow
def test_trials_that_are_lost_become_rare() -> None:
    async def play(model: Model) -> None:
        model.work(8)
        await model.watch(5.0)
        await model.watch(12.0)

    assert 0 < run(play, THREE_MACHINES).lingering_share < 0.005


@pytest.mark.extended
def test_far_nodes_are_not_waited_for() -> None:
    model = run(callers_for(20.0), THREE_CONTINENTS)
    assert model.lingering_share < 0.01
    assert max(model.lingered_s) <= LINGER_S_MAX + 1e-9


@pytest.mark.parametrize(("before", "after"), [(ONE_MACHINE, THREE_MACHINES), (THREE_MACHINES, ONE_MACHINE)])
@pytest.mark.slow
def test_the_winning_policy_is_retested(before: Cluster, after: Cluster) -> None:
    async def play(model: Model) -> None:
        model.work(16)
        await model.watch(1.0 if before == THREE_MACHINES else 3.0)
        model.batch_s, model.ways_s = after
        await model.watch(3.0 if before == THREE_MACHINES else 1.5)
        await model.watch(1.0)

    assert (run(play, before).lingering_share > 0.2) is (after == ONE_MACHINE)


def test_idle_time_is_not_measured_as_latency() -> None:
    """Or lingering, which is the slower way here, would win against the period that has it."""
    trials, now, lingered = Trials(), 0.0, 0
    for round_trip in range(90):
        now += 10.0 if round_trip == 5 else 4 * MS if trials.lingers else 3 * MS
        trials.note(now, 32, 32)
        lingered += trials.lingers
    assert lingered == 2 * 10, "two trials"


@pytest.mark.parametrize("cluster", [ONE_MACHINE, THREE_MACHINES])
@pytest.mark.extended
def test_calls_that_come_in_bursts_of_their_own_never_linger(cluster: Cluster) -> None:
    async def play(model: Model) -> None:
        for _ in range(3000):
            for _ in range(int(model.rng.expovariate(1 / 8))):
                model.call()
            await asyncio.sleep(model.rng.expovariate(1 / (2 * MS)))

    assert run(play, cluster).lingering_share == 0


def test_the_last_writes_of_a_job_leave_when_nothing_is_owed_any_more() -> None:
    async def play(model: Model) -> None:
        workers = model.work(32)
        await model.until_writes_linger()
        for worker in workers:
            worker.cancel()
        await model.watch(2 * LINGER_S_MAX)

    assert 0 < max(run(play, ONE_MACHINE).lingered_s) < 0.8 * LINGER_S_MAX


def test_short_workloads_do_not_inherit_lingering() -> None:
    async def play(model: Model) -> None:
        workers = model.work(32)
        await model.watch(0.5)
        await model.until_writes_linger()
        for _ in range(2):
            for worker in workers:
                worker.cancel()
            await asyncio.sleep(1.0)
            workers = model.work(32)
            await model.watch(0.01)

    assert run(play, ONE_MACHINE).lingering_share == 0


async def jobs(model: Model, count: int, writes: int) -> None:
    """One after the other, with pauses; in each, 32 callers write so often."""

    async def caller() -> None:
        for _ in range(writes):
            await model.call()

    for _ in range(count):
        await asyncio.gather(*[caller() for _ in range(32)])
        await asyncio.sleep(0.5)


@pytest.mark.extended
def test_trials_that_jobs_end_in_become_rare_too() -> None:
    async def play(model: Model) -> None:
        await jobs(model, 30, 19)
        await model.watch(0)
        await jobs(model, 30, 19)

    assert run(play, THREE_MACHINES).lingering_share < 0.03


@pytest.mark.slow
def test_the_losing_policy_is_retried_across_short_workloads() -> None:
    async def play(model: Model) -> None:
        await jobs(model, 1, 700)
        model.batch_s, model.ways_s = ONE_MACHINE
        await jobs(model, 15, 150)
        await model.watch(0)
        await jobs(model, 3, 150)

    assert run(play, THREE_MACHINES).lingering_share > 0.3


@pytest.mark.extended
def test_a_few_callers_never_linger() -> None:
    assert run(callers_for(1.0, callers=7), ONE_MACHINE).lingering_share == 0


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.extended
def test_a_node_that_is_paused_holds_up_the_writes_for_others_once(seed: int) -> None:
    async def play(model: Model) -> None:
        for node in range(3):
            model.work(8, node)
        model.work(8)
        await model.watch(0.5)
        await model.until_writes_linger()
        model.paused = 2
        await model.watch(2.0)

    model = run(play, ONE_MACHINE, seed=seed)
    assert LINGER_S_MAX - 1e-9 < max(model.lingered_s) < LINGER_S_MAX + 1e-9
    assert sum(seconds > LINGER_S_MAX / 2 for seconds in model.lingered_s) <= 3 * 8


@pytest.mark.extended
def test_occasional_stalls_do_not_disable_lingering() -> None:
    """The nodes stall for 25 ms one after another, like virtual machines on a busy host."""

    async def play(model: Model) -> None:
        model.work(32)
        await model.watch(0.3)
        for stall in range(60):
            model.stall(stall % 3, 25 * MS)
            await asyncio.sleep(60 * MS)

    assert gain(play, ONE_MACHINE) > 2


def test_a_clear_gain_is_believed_sooner() -> None:
    def direct_round_trips(lingering_s: float) -> int:
        trials, now, direct = Trials(), 0.0, 0
        for _ in range(200):
            now += lingering_s if trials.lingers else 4 * MS
            trials.note(now, 32, 32)
            direct += not trials.lingers
        return direct

    assert direct_round_trips(3 * MS) < direct_round_trips(3.6 * MS) < 50


@pytest.mark.parametrize(("kind", "timeout_ms"), [(GET, 5000), (PUT, 50)])
def test_an_urgent_call_flushes_held_writes(kind: int, timeout_ms: int) -> None:
    async def play(model: Model) -> None:
        model.work(32)
        await model.until_writes_linger()
        model.lingered_s.clear()
        model.call(0, kind, timeout_ms)
        await asyncio.sleep(1e-7)
        assert 0 in model.lingered_s
        assert not any(connection.unsent for connection in model.connections)

    run(play, ONE_MACHINE)


def test_held_writes_fail_definitely_on_disconnect() -> None:
    async def play(model: Model) -> None:
        workers = model.work(32)
        await model.until_writes_linger()
        for worker in workers:
            worker.cancel()
        lingering = model.call(0)
        await asyncio.sleep(1e-7)
        model.connections[0].connection_lost(None)
        assert await lingering == UNSENT
        await asyncio.sleep(2 * LINGER_S_MAX)
        assert not any(connection.in_flight for connection in model.connections)

    run(play, ONE_MACHINE)


@pytest.mark.parametrize("linger", [False, True])
async def test_a_client_lingers_unless_it_is_told_not_to(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, linger: bool
) -> None:
    noted: list[int] = []
    monkeypatch.setattr(Trials, "note", lambda self, now, calls, sent: noted.append(sent))
    async with paxoskv.connect(node.address, **({} if linger else {"linger": False})) as kv:
        await asyncio.gather(*[kv.put(b"%d" % number, b"") for number in range(20)])
        await asyncio.gather(*[kv.put(b"%d" % number, b"") for number in range(20)])
    assert bool(noted) is linger
