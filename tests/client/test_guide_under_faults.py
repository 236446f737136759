"""Every example of docs/guides/coordinate.md keeps its promises through a kill, a pause and a loss of the quorum.

All examples run at once, in both clients. The blocking ones are the guide's text without `async` and `await`.
"""

import ast
import asyncio
import concurrent.futures
import contextlib
import itertools
import json
import re
import signal
import threading
import time
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
from harness.processes import running_cluster

import paxoskv.sync

GUIDE = Path(__file__).parents[2] / "docs/guides/coordinate.md"
BLOCKS = re.findall(r"```py(?:thon)?\n(.*?)```", GUIDE.read_text(), re.DOTALL)
EXERCISED = {"follow_settings", "follow_routes", "announce", "track", "migrate", "crawl", "lead"}
WAIT_S = 60
TTL_S = 10
"""The TTL in all examples."""
FAULT_S = 4
"""Longer than the time between two renewals."""
OUTAGE_S = 15
LIMITS = {"migrate": 1, "crawl": 3}
STEP_S = 0.05


def test_every_example_is_exercised():
    defined = []
    for block in BLOCKS:
        statements = [each for each in ast.parse(block).body if not isinstance(each, ast.Import | ast.ImportFrom)]
        assert statements
        assert all(isinstance(each, ast.AsyncFunctionDef) for each in statements), f"not only functions:\n{block}"
        defined += [each.name for each in statements]
    assert sorted(defined) == sorted(EXERCISED)


async def until(condition, what):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline, f"still waiting for {what}"
        await asyncio.sleep(0.02)


class Resource:
    """What a lock or a semaphore protects."""

    def __init__(self):
        self.inside = self.most_inside = self.entries = self.losses = 0
        self.tokens = []
        self.detains = False
        """Whether those inside have to stay."""
        self.detained = 0
        self._guard = threading.Lock()

    def use(self, token):
        """Stay inside, and yield the times to sleep for."""
        with self._guard:
            self.inside += 1
            self.entries += 1
            self.most_inside = max(self.most_inside, self.inside)
            self.tokens.append(token)
        is_detained = False
        try:
            yield STEP_S
            with self._guard:
                is_detained = self.detains
                self.detained += is_detained
            while is_detained and self.detains:
                yield STEP_S
        finally:
            with self._guard:
                self.inside -= 1
                self.detained -= is_detained

    def count_loss(self):
        with self._guard:
            self.losses += 1


# The callers of the examples, in the guide's form so that they too serve both clients.
CALLERS = """
async def sleep_through(steps):
    with contextlib.closing(steps):
        for seconds in steps:
            await sleep(seconds)

async def keep_migrating(kv, resource):
    while True:
        try:
            await migrate(kv, lambda fencing_token: sleep_through(resource.use(fencing_token)))
        except paxoskv.LockLost:
            resource.count_loss()

async def keep_crawling(kv, resource):
    while True:
        try:
            await crawl(kv, lambda url: sleep_through(resource.use(None)), "a page")
        except paxoskv.LockLost:
            resource.count_loss()

async def keep_leading(kv, name, jobs):
    async def job(token):
        jobs.append((token, name))

    await lead(kv, name, job, interval=0.1)
"""


class Application:
    """Runs every example on two clients of one kind, and records what they do."""

    def __init__(self, kind):
        self.kind = kind
        self.settings = []
        self.addresses = {}
        self.routes = self.is_current = None
        self.jobs = []
        self.resources = {name: Resource() for name in LIMITS}
        self.running = {}
        source = "\n".join([*BLOCKS, CALLERS])
        # With locks of their own, both kinds have holders when the quorum is lost.
        source = re.sub(r'"(locks|leaders)/', rf'"\1/{kind}/', source)
        if kind == "blocking":
            source = re.sub(r"\b(async|await) ", "", source)
        sleep = time.sleep if kind == "blocking" else asyncio.sleep
        self._functions = {"contextlib": contextlib, "paxoskv": paxoskv, "sleep": sleep}
        exec(source, self._functions)

    @contextlib.asynccontextmanager
    async def started(self, endpoints):
        connect = paxoskv.sync.connect if self.kind == "blocking" else paxoskv.connect
        clients = [connect(endpoints), connect(endpoints)]
        self._start("follow_settings", clients[0], self.settings.append)
        self._start("track", clients[0], self.addresses)
        self._start("follow_routes", clients[1], partial(setattr, self, "routes"), partial(setattr, self, "is_current"))
        self._start("announce", clients[1], self.kind, "here:80")
        for number, kv in enumerate(clients):
            self._start("keep_leading", kv, f"candidate {number}", self.jobs)
            self._start("keep_migrating", kv, self.resources["migrate"])
            for _ in range(LIMITS["crawl"]):
                self._start("keep_crawling", kv, self.resources["crawl"])
        try:
            yield self
        finally:
            for resource in self.resources.values():
                resource.detains = False
            if self.kind == "blocking":
                for kv in clients:
                    await asyncio.to_thread(kv.close)
            else:
                for task in self.running:
                    task.cancel()
            await asyncio.wait_for(asyncio.gather(*self.running, return_exceptions=True), WAIT_S)
            if self.kind != "blocking":
                await asyncio.gather(*[kv.close() for kv in clients])

    def _start(self, name, *arguments):
        function = self._functions[name]
        work = in_thread(function, *arguments) if self.kind == "blocking" else function(*arguments)
        self.running[asyncio.create_task(work)] = name

    def check_safety(self):
        for task, name in self.running.items():
            assert not task.done(), f"{self.kind} {name} has ended: {task.exception()!r}"
        numbers = [settings.get("number", 0) for settings in self.settings]
        assert numbers == sorted(set(numbers))
        for name, limit in LIMITS.items():
            assert self.resources[name].most_inside <= limit, f"{self.kind} {name}"
        tokens = list(self.resources["migrate"].tokens)
        assert tokens == sorted(set(tokens))
        terms = [token for (token, _), _ in itertools.groupby(list(self.jobs))]
        assert terms == sorted(set(terms)), "each term has one leader, and ends before the next begins"

    async def wait_for_progress(self, number, services):
        """Wait until the watchers have the latest state, and all who contend have made progress since this call."""
        jobs, entries = len(self.jobs), {name: each.entries for name, each in self.resources.items()}
        goals = {
            "follow_settings": lambda: self.settings[-1:] == [{"number": number}],
            "follow_routes": lambda: self.routes == {b"routes/%d" % number: b"up"} and self.is_current,
            "announce and track": lambda: self.addresses == services,
            "lead": lambda: len(self.jobs) > jobs,
            "migrate": lambda: self.resources["migrate"].entries > entries["migrate"] + 1,
            "crawl": lambda: self.resources["crawl"].entries > entries["crawl"] + LIMITS["crawl"],
        }
        for name, is_reached in goals.items():
            await until(lambda is_reached=is_reached: self.check_safety() or is_reached(), f"{self.kind} {name}")

    def count_losses(self):
        return Counter({name: resource.losses for name, resource in self.resources.items()})


async def in_thread(function, *arguments):
    """Like `asyncio.to_thread`, whose pool is too small."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        return await asyncio.wrap_future(pool.submit(function, *arguments))


async def choose_victim(kv):
    """Return the Raft leader, or the node that has coordinated the most operations."""
    ranks = [
        (node.get("raft", {}).get("role") == "leader", node["engine"]["operations"], node["node"])
        for node in await kv.status()
        if node["up"]
    ]
    return max(ranks)[-1]


async def restart(cluster, nodes):
    for node in nodes:
        cluster.start(node)
    for node in nodes:
        await asyncio.to_thread(cluster.wait_ready, node)


async def lose_quorum(cluster, applications):
    """Stop all nodes but one while every lock has its holders, and check that these give up."""
    resources = [(app, name, resource) for app in applications for name, resource in app.resources.items()]
    for _, _, resource in resources:
        resource.detains = True
    await until(lambda: all(each.detained == LIMITS[name] for _, name, each in resources), "every slot to be held")
    entries = [resource.entries for _, _, resource in resources]
    down = list(cluster.config.nodes)[1:]
    for node in down:
        await asyncio.to_thread(cluster.kill, node)

    await asyncio.sleep(TTL_S)
    jobs = [len(app.jobs) for app in applications]
    await asyncio.sleep(OUTAGE_S - TTL_S)
    assert [len(app.jobs) for app in applications] == jobs, "nobody leads once the TTL has passed"
    assert [app.is_current for app in applications] == [False, False]
    for app, name, resource in resources:
        # An asyncio block is cancelled. A blocking one learns of its loss when it ends.
        assert resource.inside == (LIMITS[name] if app.kind == "blocking" else 0), f"{app.kind} {name}"
        resource.detains = False
    await until(lambda: all(app.count_losses() == LIMITS for app in applications), "every holder to raise LockLost")
    assert [resource.entries for _, _, resource in resources] == entries, "nothing is acquired without a quorum"
    for app in applications:
        app.check_safety()
    await restart(cluster, down)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"nodes": 4, "replicas": 3}, {"mode": "raft"}], ids=["sharded", "raft"])
async def test_the_examples_survive_a_kill_a_pause_and_an_outage(settings, tmp_path):
    applications = [Application("asyncio"), Application("blocking")]
    announced = {f"services/{app.kind}".encode(): b"here:80" for app in applications}
    numbers = itertools.count(1)

    async def expect_progress():
        """Change the settings, and replace one service and one route by others."""
        number = next(numbers)
        await kv.put("config/app", json.dumps({"number": number}))
        await kv.put(f"services/{number}", "there:80")
        await kv.put(f"routes/{number}", "up")
        for prefix in ("services", "routes"):
            await kv.delete(f"{prefix}/{number - 1}")
        for app in applications:
            await app.wait_for_progress(number, announced | {b"services/%d" % number: b"there:80"})

    async def expect_no_interruption():
        """Nothing that was held is lost while a quorum remains."""
        await expect_progress()
        deadline = time.monotonic() + FAULT_S
        while time.monotonic() < deadline:
            for app in applications:
                assert announced.keys() <= set(app.addresses)
                assert app.jobs[-1] == app.jobs[0], "the first leader still leads"
                assert not app.count_losses().total()
            await asyncio.sleep(STEP_S)
        await expect_progress()

    with running_cluster(tmp_path, **settings) as cluster:
        async with contextlib.AsyncExitStack() as stack:
            kv = await stack.enter_async_context(paxoskv.connect(cluster.endpoints, timeout=WAIT_S))
            for app in applications:
                await stack.enter_async_context(app.started(cluster.endpoints))
            await until(lambda: all(app.settings == [{}] for app in applications), "the absent settings")
            await expect_progress()

            victim = await choose_victim(kv)
            await asyncio.to_thread(cluster.kill, victim)
            await expect_no_interruption()
            await restart(cluster, [victim])
            await expect_progress()

            victim = await choose_victim(kv)
            cluster.signal(victim, signal.SIGSTOP)
            try:
                await expect_no_interruption()
            finally:
                cluster.signal(victim, signal.SIGCONT)
            await expect_progress()

            await lose_quorum(cluster, applications)
            await expect_progress()
            for app in applications:
                assert app.jobs[-1][0] > app.jobs[0][0], "a new term has begun"
                assert app.count_losses() == LIMITS
            # A watcher may not have seen these keys expire, so ask the nodes whether they are back.
            async with asyncio.timeout(WAIT_S):
                for key, address in announced.items():
                    while (await kv.get(key)).value != address:  # noqa: ASYNC110
                        await asyncio.sleep(STEP_S)
            await expect_progress()
