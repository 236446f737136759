"""Runs every example of docs/guides/coordinate.md at once, through a kill, a pause and a loss of the quorum.

The blocking examples are the guide's text without `async` and `await`. The asyncio ones also run in virtual time.
"""

import asyncio
import concurrent.futures
import contextlib
import itertools
import json
import re
import threading
import time
from collections import Counter
from functools import partial
from types import SimpleNamespace

import paxoskv.sync
from harness.manual import read_page
from harness.victims import busiest_node
from harness.waiting import eventually_async
from paxoskv.wire.net.machine import current_machine

BLOCKS = re.findall(r"```py(?:thon)?\n(.*?)```", read_page("docs/guides/coordinate.md"), re.DOTALL)
EXERCISED = {"follow_settings", "follow_routes", "announce", "track", "migrate", "crawl", "lead"}
EXERCISED |= {"schedule", "take_or_renew"}
TTL_S = 10
"""The TTL in all examples."""
FAULT_S = 4
"""Longer than the time between two renewals."""
OUTAGE_S = 15
LIMITS = {"migrate": 1, "crawl": 3}
STEP_S = 0.2
CHECK_S = 0.05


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

async def keep_scheduling(kv, periods):
    async def job(lock):
        periods.append((await kv.last_run("jobs/report")).period)

    await schedule(kv, job, period=1)

async def keep_renewing(kv, name, renewals):
    while True:
        if await take_or_renew(kv, "primary", name):
            renewals.append(name)
        await sleep(0.2)
"""


class Application:
    """Runs every example on two clients of one kind, and records what they do."""

    def __init__(self, kind, wait_s):
        """`kind` is "asyncio" or "blocking". No expected state may take longer than `wait_s` to arrive."""
        self.kind = kind
        self.until = partial(eventually_async, timeout_s=wait_s)
        self._wait_s = wait_s
        self.settings = []
        self.addresses = {}
        self.routes = self.is_current = None
        self.jobs, self.periods, self.renewals = [], [], []
        self._is_stopping = False
        self.resources = {name: Resource() for name in LIMITS}
        self.running = {}
        source = "\n".join([*BLOCKS, CALLERS])
        if kind == "blocking":
            source = re.sub(r"\b(async|await) ", "", source)
        sleep = self._sleep if kind == "blocking" else asyncio.sleep
        self._functions = {"contextlib": contextlib, "paxoskv": paxoskv, "sleep": sleep}
        exec(source, self._functions)
        self._functions["asyncio"] = SimpleNamespace(sleep=sleep)
        self._functions["time"] = SimpleNamespace(time=lambda: current_machine().wall_ms() / 1000)

    def _sleep(self, seconds):
        """End the threads of examples that go on after any error."""
        if self._is_stopping:
            raise paxoskv.ClientClosed("the test is over")
        time.sleep(seconds)

    @contextlib.asynccontextmanager
    async def started(self, connect):
        clients = [connect(), connect()]
        self._start("follow_settings", clients[0], self.settings.append)
        self._start("track", clients[0], self.addresses)
        self._start("follow_routes", clients[1], partial(setattr, self, "routes"), partial(setattr, self, "is_current"))
        self._start("announce", clients[1], "own", "here:80")
        for number, kv in enumerate(clients):
            self._start("keep_leading", kv, f"candidate {number}", self.jobs)
            self._start("keep_scheduling", kv, self.periods)
            self._start("keep_renewing", kv, f"host {number}", self.renewals)
            self._start("keep_migrating", kv, self.resources["migrate"])
            for _ in range(LIMITS["crawl"]):
                self._start("keep_crawling", kv, self.resources["crawl"])
        try:
            yield self
        finally:
            self._is_stopping = True
            for resource in self.resources.values():
                resource.detains = False
            if self.kind == "blocking":
                for kv in clients:
                    await asyncio.to_thread(kv.close)
            else:
                for task in self.running:
                    task.cancel()
            await asyncio.wait_for(asyncio.gather(*self.running, return_exceptions=True), self._wait_s)
            if self.kind != "blocking":
                await asyncio.gather(*[kv.close() for kv in clients])

    def _start(self, name, *arguments):
        function = self._functions[name]
        work = in_thread(function, *arguments) if self.kind == "blocking" else function(*arguments)
        self.running[asyncio.create_task(work)] = name

    def check_safety(self):
        for task, name in self.running.items():
            assert not task.done(), f"{name} has ended: {task.exception()!r}"
        numbers = [settings.get("number", 0) for settings in self.settings]
        assert numbers == sorted(set(numbers))
        for name, limit in LIMITS.items():
            assert self.resources[name].most_inside <= limit, name
        tokens = list(self.resources["migrate"].tokens)
        assert tokens == sorted(set(tokens))
        terms = [token for (token, _), _ in itertools.groupby(list(self.jobs))]
        assert terms == sorted(set(terms)), "each term has one leader, and ends before the next begins"
        periods = list(self.periods)
        assert periods == sorted(set(periods)), "each period has at most one run"

    async def wait_for_progress(self, number, services):
        """Wait until the watchers have the latest state, and all who contend have made progress since this call."""
        jobs, entries = len(self.jobs), {name: each.entries for name, each in self.resources.items()}
        periods, renewals = len(self.periods), len(self.renewals)
        goals = {
            "schedule": lambda: len(self.periods) > periods,
            "take_or_renew": lambda: len(self.renewals) > renewals,
            "follow_settings": lambda: self.settings[-1:] == [{"number": number}],
            "follow_routes": lambda: self.routes == {b"routes/%d" % number: b"up"} and self.is_current,
            "announce and track": lambda: self.addresses == services,
            "lead": lambda: len(self.jobs) > jobs,
            "migrate": lambda: self.resources["migrate"].entries > entries["migrate"] + 1,
            "crawl": lambda: self.resources["crawl"].entries > entries["crawl"] + LIMITS["crawl"],
        }

        def has_progressed():
            self.check_safety()
            behind = [name for name, is_reached in goals.items() if not is_reached()]
            assert not behind, behind
            return True

        await self.until(has_progressed)

    def count_losses(self):
        return Counter({name: resource.losses for name, resource in self.resources.items()})


async def in_thread(function, *arguments):
    """Like `asyncio.to_thread`, whose pool is too small."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        return await asyncio.wrap_future(pool.submit(function, *arguments))


async def lose_quorum(app, nodes):
    """Stop all nodes but one while every lock has its holders, and check that these give up."""
    for resource in app.resources.values():
        resource.detains = True
    await app.until(lambda: {name: each.detained for name, each in app.resources.items()} == LIMITS)
    entries = [resource.entries for resource in app.resources.values()]
    async with nodes.killed(*nodes.ids[1:]):
        await asyncio.sleep(TTL_S)
        jobs = len(app.jobs)
        await asyncio.sleep(OUTAGE_S - TTL_S)
        assert len(app.jobs) == jobs, "nobody leads once the TTL has passed"
        assert app.is_current is False
        for name, resource in app.resources.items():
            # An asyncio block is cancelled. A blocking one learns of its loss when it ends.
            assert resource.inside == (LIMITS[name] if app.kind == "blocking" else 0), name
            resource.detains = False
        await app.until(lambda: app.count_losses() == LIMITS)
        assert [each.entries for each in app.resources.values()] == entries, "nothing is acquired without a quorum"
        app.check_safety()


async def check_promises_under_faults(app, kv, nodes):
    """`app` has been started. `nodes` has `ids`, the async context `killed(*ids)` and the context `paused(id)`."""
    announced, numbers = {b"services/own": b"here:80"}, itertools.count(1)

    async def expect_progress():
        """Change the settings, and replace one service and one route by others."""
        number = next(numbers)
        await kv.put("config/app", json.dumps({"number": number}))
        await kv.put(f"services/{number}", "there:80")
        await kv.put(f"routes/{number}", "up")
        for prefix in ("services", "routes"):
            await kv.delete(f"{prefix}/{number - 1}")
        await app.wait_for_progress(number, announced | {b"services/%d" % number: b"there:80"})

    async def expect_no_interruption():
        """Nothing that was held is lost while a quorum remains."""
        await expect_progress()
        for _ in range(round(FAULT_S / CHECK_S)):
            assert announced.keys() <= set(app.addresses)
            assert app.jobs[-1] == app.jobs[0], "the first leader still leads"
            assert len(set(app.renewals)) == 1, "the key that is renewed by hand has not changed hands"
            assert not app.count_losses().total()
            await asyncio.sleep(CHECK_S)
        await expect_progress()

    async def is_announced():
        return (await kv.get("services/own")).value == b"here:80"

    await app.until(lambda: app.settings == [{}])
    await expect_progress()

    async with nodes.killed(await busiest_node(kv)):
        await expect_no_interruption()
    await expect_progress()

    with nodes.paused(await busiest_node(kv)):
        await expect_no_interruption()
    await expect_progress()

    await lose_quorum(app, nodes)
    await expect_progress()
    assert app.jobs[-1][0] > app.jobs[0][0], "a new term has begun"
    assert app.count_losses() == LIMITS
    # A watcher may not have seen the key expire, so ask the nodes whether it is back.
    await app.until(is_announced)
    await expect_progress()
