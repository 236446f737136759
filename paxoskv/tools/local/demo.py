"""Runs a mixed load on a real cluster while one node is paused and, later, one is killed.

Acknowledged writes are compared with the final state, and every call is recorded for the linearizability checker.
"""

import asyncio
import random
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import paxoskv
from paxoskv.core.errors import PaxosKVError, Unavailable
from paxoskv.core.operations import APPEND, CAS, GET, INCR, KIND_NAMES, PUT
from paxoskv.runtime import collector
from paxoskv.sim.history.calls import CallRecorder, Completion
from paxoskv.sim.workload import Request
from paxoskv.tools.local.launcher import LocalCluster

_LISTS = 64
# Healthy, paused, healthy, killed, healthy.
_PHASES = 5
# The restart counts separately, because a starting process takes CPU and disk time from the others on this machine.
_FAULTS = ("none", "pause", "kill", "restart")
# A waiting client notices the end of the load within this time.
_SLEEP_S_MAX = 0.1
# Exported credentials are meant for some other cluster.
_connect = partial(paxoskv.connect, tls=False, user="")


@dataclass(slots=True)
class ClientLog:
    """One client's observations."""

    coordinator: int
    last_success: float
    name: str
    """The client's name in the history. It changes after an unknown outcome, since that call stays open."""
    longest_gap_s: float = 0.0

    def succeeded(self, now: float) -> None:
        """Record a success and the gap since the previous one."""
        self.longest_gap_s = max(self.longest_gap_s, now - self.last_success)
        self.last_success = now


@dataclass(slots=True)
class Ledger:
    """The results that clients received, for comparison with the final state."""

    latencies_s: list[float] = field(default_factory=list)
    operations: Counter[str] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    fault: str = "none"
    """The latest fault that has begun. Its recovery counts with it."""
    slowest_calls_s: dict[str, float] = field(default_factory=lambda: dict.fromkeys(_FAULTS, 0.0))
    """By fault: over all clients, including calls that failed."""
    acknowledged_writes: int = 0
    last_put: dict[bytes, bytes] = field(default_factory=dict)
    """By key, which only one client writes: the last value that was acknowledged."""
    acknowledged: defaultdict[bytes, set[bytes]] = field(default_factory=lambda: defaultdict(set))
    """By counter or list: a token for each write that was acknowledged."""
    unknown: defaultdict[bytes, set[bytes]] = field(default_factory=lambda: defaultdict(set))
    """By key: tokens of writes that may or may not have happened."""
    history: CallRecorder = field(default_factory=CallRecorder)

    def note_write(self, request: Request, token: bytes, outcome: str) -> None:
        """Note the outcome of the write that `token` identifies."""
        kind, key, _, _ = request
        if outcome == "unknown":
            self.unknown[key].add(token)
        elif outcome == "ok":
            self.acknowledged_writes += 1
            if kind == PUT:
                self.last_put[key] = token
            elif kind in (INCR, APPEND):
                self.acknowledged[key].add(token)


@dataclass(slots=True)
class Verdict:
    """The result of comparing the ledger with the final state."""

    keys: int = 0
    lost: int = 0
    applied_twice: int = 0
    sentences: list[str] = field(default_factory=list)

    @property
    def intact(self) -> bool:
        """Whether every acknowledged write was applied exactly once."""
        return not (self.lost or self.applied_twice)


@dataclass(slots=True)
class Report:
    """The figures of one run."""

    nodes: int
    clients: int
    seconds: float
    paused: int
    killed: int
    restart_s: float
    longest_gap_s: float
    slowest_calls_s: dict[str, float]
    ledger: Ledger
    verdict: Verdict

    @property
    def slowest_call_s(self) -> float:
        """The slowest call of the whole run."""
        return max(self.slowest_calls_s.values())

    def percentile_ms(self, share: float) -> float:
        """A percentile of the latencies of successful operations."""
        ordered = sorted(self.ledger.latencies_s)
        return ordered[min(len(ordered) - 1, int(len(ordered) * share))] * 1000 if ordered else 0.0


class _Load:
    """Clients that make one call at a time, each through the coordinator that it prefers."""

    def __init__(self, cluster: LocalCluster, clients: int, rate: int, seed: int) -> None:
        self.cluster = cluster
        self.ledger = Ledger()
        self.logs: list[ClientLog] = []
        self.stopping = False
        self.clients = clients
        self.rate = rate
        """Limit on the operations per second of all clients together, or 0."""
        self._seed = seed

    async def run(self) -> None:
        """Run all clients until `stopping` is set."""
        numbers = list(self.cluster.config.nodes)
        endpoints = self.cluster.endpoints
        connections = [_connect(endpoints, prefer=endpoint, timeout=5.0) for endpoint in endpoints]
        try:
            for connection in connections:
                await connection
            async with asyncio.TaskGroup() as group:
                for index in range(self.clients):
                    log = ClientLog(numbers[index % len(numbers)], time.monotonic(), str(index))
                    self.logs.append(log)
                    group.create_task(self._client(index, connections[index % len(numbers)], log))
        finally:
            for connection in connections:
                await connection.close()

    async def _client(self, index: int, kv: paxoskv.Client, log: ClientLog) -> None:
        rng = random.Random(f"{self._seed}/{index}")
        count, interval_s = 0, self.clients / self.rate if self.rate else 0.0
        due_at = time.monotonic() + interval_s * index / self.clients
        while not self.stopping:
            began = time.monotonic()
            if began < due_at:
                await asyncio.sleep(min(due_at - began, _SLEEP_S_MAX))
                log.last_success += time.monotonic() - began  # Waiting for its turn is no gap in the service.
                continue
            count, due_at = count + 1, max(due_at + interval_s, began)
            try:
                kind = await self._operate(rng, kv, index, count, log.name)
            except PaxosKVError as error:
                self.ledger.errors[error.code] += 1
                if not error.definite:
                    log.name = f"{index} after {count}"
                await asyncio.sleep(0.01)
                continue
            now = time.monotonic()
            self.ledger.latencies_s.append(now - began)
            self.ledger.operations[KIND_NAMES[kind]] += 1
            log.succeeded(now)
        log.succeeded(time.monotonic())  # Include the gap that is still open at the end.

    async def _operate(self, rng: random.Random, kv: paxoskv.Client, index: int, count: int, client: str) -> int:
        """Make a random call and return its kind. Raises PaxosKVError, except for a failed condition."""
        ledger, share, token = self.ledger, rng.random(), b"%d-%d" % (index, count)
        request: Request
        if share < 0.4:
            request = PUT, b"own/%d/%d" % (index, rng.randrange(20)), token, None
        elif share < 0.6:
            request = INCR, b"counter/%d" % rng.randrange(4), 1, None
        elif share < 0.75:
            request = APPEND, b"list/%d/%d" % (rng.randrange(_LISTS), count // 50), token + b" ", None
        elif share < 0.85:
            key = b"shared/%d" % rng.randrange(8)
            request = CAS, key, token, await _read(kv, ledger, client, key)
        else:
            await _read(kv, ledger, client, b"own/%d/%d" % (rng.randrange(self.clients), rng.randrange(20)))
            return GET
        done = await _execute(kv, ledger, client, request)
        ledger.note_write(request, token, done.outcome)
        if done.error and not done.is_answered:
            raise done.error
        return request[0]


async def _execute(kv: paxoskv.Client, ledger: Ledger, client: str, request: Request) -> Completion:
    began = time.monotonic()
    was_before_restart = ledger.fault != "restart"
    done = await ledger.history.execute(kv, client, request)
    # Without a spare replica, calls wait from the kill until the restart has ended.
    fault = "kill" if ledger.fault == "restart" and was_before_restart else ledger.fault
    ledger.slowest_calls_s[fault] = max(ledger.slowest_calls_s[fault], time.monotonic() - began)
    return done


async def _read(kv: paxoskv.Client, ledger: Ledger, client: str, key: bytes) -> bytes | None:
    done = await _execute(kv, ledger, client, (GET, key, None, None))
    if done.error:
        raise done.error
    assert not isinstance(done.result, int)
    return done.result


async def run(
    cluster: LocalCluster, clients: int, rate: int, seconds: float, seed: int, say: Callable[[str], None]
) -> Report:
    """Load a cluster for `seconds`, pausing a node in the second fifth and killing one in the fourth."""
    with collector.suspended():
        return await _run(cluster, _Load(cluster, clients, rate, seed), seconds, say)


async def _run(cluster: LocalCluster, load: _Load, seconds: float, say: Callable[[str], None]) -> Report:
    began = time.monotonic()
    task = asyncio.create_task(load.run())
    pace = f"at a rate of up to {load.rate:,} per second" if load.rate else "as fast as they can"
    say(f"{load.clients} clients write and read through all {len(cluster.nodes)} coordinators, {pace}")
    await _sleep_or_fail(task, seconds / _PHASES)
    paused, words = await _choose_victim(cluster)
    load.ledger.fault = "pause"
    with load.ledger.history.fault("pause", paused, f"node {paused} paused with SIGSTOP"):
        cluster.signal(paused, signal.SIGSTOP)
        try:
            say(f"{words} paused with SIGSTOP; the load continues")
            await _sleep_or_fail(task, seconds / _PHASES)
        finally:
            cluster.signal(paused, signal.SIGCONT)
    say(f"node {paused} resumed")
    await _sleep_or_fail(task, seconds / _PHASES)
    victim, words = await _choose_victim(cluster)
    load.ledger.fault = "kill"
    with load.ledger.history.fault("kill", victim, f"node {victim} killed with SIGKILL"):
        pid = cluster.nodes[victim].process.pid
        await asyncio.to_thread(cluster.kill, victim)
        say(f"{words} killed with SIGKILL (pid {pid}); the load continues")
        await _sleep_or_fail(task, seconds / _PHASES)
        restarted_at, load.ledger.fault = time.monotonic(), "restart"
        cluster.start(victim)
        await asyncio.to_thread(cluster.wait_ready, victim)
        restart_s = time.monotonic() - restarted_at
    say(f"node {victim} restarted, ready after {restart_s:.2f} s")
    await _sleep_or_fail(task, seconds / _PHASES)
    load.stopping = True
    await task
    # The final reads are sent all at once, so their latency is left out.
    elapsed, slowest_s = time.monotonic() - began, dict(load.ledger.slowest_calls_s)
    say("load stopped; reading every key back, through every node")
    if not load.ledger.acknowledged_writes:
        raise Unavailable("no write was acknowledged, so there is nothing to verify; see the nodes' logs")
    verdict = await compare(cluster.endpoints, load.ledger)
    gaps = [log.longest_gap_s for log in load.logs if log.coordinator not in (paused, victim)]
    return Report(
        len(cluster.nodes),
        load.clients,
        elapsed,
        paused,
        victim,
        restart_s,
        max(gaps, default=0.0),
        slowest_s,
        load.ledger,
        verdict,
    )


async def _choose_victim(cluster: LocalCluster) -> tuple[int, str]:
    """Choose the node to fail, the leader if there is one. Returns its id and description."""
    async with _connect(cluster.endpoints) as kv:
        leaders = [node for node in await kv.status() if node.get("raft", {}).get("role") == "leader"]
    if leaders:
        # A leader that has just resumed may not know yet that it was deposed.
        leader = max(leaders, key=lambda node: node["raft"]["term"])["node"]
        return leader, f"node {leader}, the leader,"
    number = sorted(cluster.nodes)[len(cluster.nodes) // 2]
    return number, f"node {number}"


async def _sleep_or_fail(task: asyncio.Task[None], seconds: float) -> None:
    done, _ = await asyncio.wait([task], timeout=seconds)
    if done:
        task.result()


async def compare(endpoints: list[str], ledger: Ledger) -> Verdict:
    """Read every key of the ledger through every node, and count what is missing."""
    verdict = Verdict()
    keys = [*ledger.last_put, *ledger.acknowledged]
    verdict.keys = len(keys)
    found: dict[bytes, bytes | None] = {}
    for number, endpoint in enumerate(endpoints, 1):
        async with _connect(endpoints, prefer=endpoint, timeout=10.0) as kv:
            values = await asyncio.gather(*[_read(kv, ledger, f"reader {number}", key) for key in keys])
            for key, value in zip(keys, values, strict=True):
                if found.setdefault(key, value) != value:
                    verdict.lost += 1
                    verdict.sentences.append(f"{key!r} reads differently through {endpoint}")
    for key, last in ledger.last_put.items():
        if found[key] != last and found[key] not in ledger.unknown[key]:
            verdict.lost += 1
            verdict.sentences.append(f"{key!r} holds {found[key]!r}; {last!r} was acknowledged last")
    for key, tokens in ledger.acknowledged.items():
        if key.startswith(b"counter/"):
            _compare_counter(verdict, key, int(found[key] or 0), len(tokens), len(ledger.unknown[key]))
        else:
            _compare_list(verdict, key, (found[key] or b"").split(), tokens, ledger.unknown[key])
    return verdict


def _compare_counter(verdict: Verdict, key: bytes, number: int, acknowledged: int, unknown: int) -> None:
    if number < acknowledged:
        verdict.lost += acknowledged - number
        verdict.sentences.append(f"{key!r} is {number}; {acknowledged} increments were acknowledged")
    if number > acknowledged + unknown:
        verdict.applied_twice += number - acknowledged - unknown
        verdict.sentences.append(f"{key!r} is {number}; only {acknowledged} increments were acknowledged")


def _compare_list(
    verdict: Verdict, key: bytes, there: list[bytes], acknowledged: set[bytes], unknown: set[bytes]
) -> None:
    times = Counter(there)
    for token in acknowledged:
        if not times[token]:
            verdict.lost += 1
            verdict.sentences.append(f"{key!r} lacks {token!r}, whose append was acknowledged")
    for token, count in times.items():
        if count > 1 or token not in acknowledged | unknown:
            verdict.applied_twice += 1
            verdict.sentences.append(f"{key!r} has {token!r} {count} times")
