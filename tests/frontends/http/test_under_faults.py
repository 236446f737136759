"""A history recorded through HTTP under kills and pauses is linearizable, and counts each retried increment once.

The clients repeat requests as the guide says. A fault rarely strikes between a write and its answer, so they also
discard some answers, as if the connection had broken. Those writes are known to have been evaluated before the repeat.
"""

import asyncio
import contextlib
import json
import random
import signal
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

import aiohttp
import pytest
from harness.waiting import eventually_async

from paxoskv.check import Call, Recorder, Verdict, assert_linearizable, check
from paxoskv.tools.local.launcher import LocalCluster, api_address

pytestmark = pytest.mark.cluster("paxos", "raft", "sharded", private=True, api=True)

CLIENTS = 6
ATTEMPTS = 6
ATTEMPT_S = 0.7
PAUSE_S = 1.2
DISCARDED_SHARE = 0.2
REGISTERS = ("register/0", "register/1")
COUNTER = "counter"
PAIR = ("{a}/pair", "{b}/pair")
"""Two counters that only transactions change, and always together."""
KINDS = ("get", "put", "put-if", "delete", "incr", "txn")


class Answer(NamedTuple):
    status: int
    version: int | None
    body: bytes


class Workload:
    """Clients that record each request, with all its repeats, as one call."""

    def __init__(self, cluster: LocalCluster, session: aiohttp.ClientSession, prefix: str, has_ids: bool) -> None:
        self.urls = [f"http://{api_address(node)}/v1/" for node in cluster.config.nodes.values()]
        self.session, self.prefix, self.has_ids = session, prefix, has_ids
        self.history = Recorder()
        self.counts: Counter[str] = Counter()
        self.changed_answers: list[tuple[Answer, Answer]] = []
        self.unequal_pairs: list[list[int]] = []
        self.values: dict[tuple[str, int | None], bytes] = {}
        """By key and version. A 412 names only the version, and the checker needs the value too."""
        self.is_stopping = False

    async def send(
        self, rng: random.Random, kind: str, calls: Sequence[Call], method: str, path: str, body: bytes = b"", **headers
    ) -> Answer | None:
        """Try the nodes in turn. Without an answer, leave the calls unanswered unless every copy definitely failed."""
        first, may_have_happened, discarded = rng.randrange(len(self.urls)), False, None
        writes = method != "GET"
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        for attempt in range(ATTEMPTS):
            url = self.urls[(first + attempt) % len(self.urls)]
            is_sent = False
            try:
                if writes and self.has_ids and "Idempotency-Key" not in headers:
                    # Ask another node, or a failed one would almost never be sent the write.
                    issuer = self.urls[(first + attempt - 1) % len(self.urls)]
                    async with self.session.get(issuer + "id", raise_for_status=True) as response:
                        headers["Idempotency-Key"] = await response.text()
                is_sent = True
                async with self.session.request(method, url + path, data=body or None, headers=headers) as response:
                    version = response.headers.get("Paxoskv-Version")
                    answer = Answer(response.status, None if version is None else int(version), await response.read())
            except aiohttp.ClientError, TimeoutError:
                may_have_happened |= is_sent
                continue
            if answer.status >= 400:
                error = json.loads(answer.body)
                assert answer.status in (404, 412, 500, 503), answer
                assert error["definite"] is (answer.status != 500), answer
                assert writes or error["definite"], answer
            if answer.status >= 500:
                self.counts[f"{answer.status} {error['error']}"] += 1
                may_have_happened |= not error["definite"]
                await asyncio.sleep(0.05)
            elif writes and not may_have_happened and rng.random() < DISCARDED_SHARE:
                may_have_happened, discarded = True, answer
            else:
                if discarded is not None:
                    self.counts[f"{kind} repeated after it took effect"] += discarded.status < 300
                    if answer != discarded:
                        self.changed_answers.append((discarded, answer))
                elif writes and may_have_happened:
                    self.counts["repeated after a fault"] += 1
                self.counts[f"{kind} answered"] += 1
                self.counts["answered"] += 1
                return answer
        if writes and may_have_happened:
            self.counts[f"{kind} unknown"] += 1
        else:
            for call in calls:
                call.failed()
        return None

    async def get(self, client: int, rng: random.Random, key: str) -> Answer | None:
        with self.history.call(client=client, kind="get", key=key) as call:
            if answer := await self.send(rng, "get", [call], "GET", f"kv/{self.prefix}{key}"):
                call.returned(answer.body if answer.status == 200 else None, version=answer.version)
        return answer

    async def put(self, client: int, rng: random.Random, key: str, if_version: int | None = None) -> None:
        value = rng.randbytes(8).hex().encode()
        kind, headers = ("put", {}) if if_version is None else ("put-if", {"If_Match": f'"{if_version}"'})
        if headers and rng.random() < 0.5:
            headers["If_Match"] += f', "{2**63}"'  # The node tries this version first, and then the right one.
        with self.history.call(client=client, kind="put", key=key, value=value, if_version=if_version) as call:
            if not (answer := await self.send(rng, kind, [call], "PUT", f"kv/{self.prefix}{key}", value, **headers)):
                return
            if answer.status < 300:
                self.values[key, answer.version] = value
                call.returned(version=answer.version)
            elif answer.version == 0 or (key, answer.version) in self.values:
                call.refused(self.values.get((key, answer.version)), version=answer.version)
            else:
                call.failed()

    async def delete(self, client: int, rng: random.Random, key: str) -> None:
        with self.history.call(client=client, kind="delete", key=key) as call:
            if answer := await self.send(rng, "delete", [call], "DELETE", f"kv/{self.prefix}{key}"):
                call.returned(answer.status == 204, version=answer.version)

    async def incr(self, client: int, rng: random.Random) -> None:
        with self.history.call(client=client, kind="incr", key=COUNTER) as call:
            if answer := await self.send(rng, "incr", [call], "POST", f"incr/{self.prefix}{COUNTER}"):
                call.returned(int(answer.body), version=answer.version)

    async def txn(self, client: int, rng: random.Random) -> None:
        body = json.dumps([{"op": "incr", "key": self.prefix + key} for key in PAIR]).encode()
        with contextlib.ExitStack() as stack:
            calls = [stack.enter_context(self.history.call(client=client, kind="incr", key=key)) for key in PAIR]
            if answer := await self.send(rng, "txn", calls, "POST", "txn", body):
                results = json.loads(answer.body)["results"]
                for call, result in zip(calls, results, strict=True):
                    call.returned(result["value"], version=int(result["version"]))
                if len(set(numbers := [result["value"] for result in results])) > 1:
                    self.unequal_pairs.append(numbers)

    async def run_client(self, client: int) -> None:
        rng = random.Random(client)
        while not self.is_stopping:
            key = rng.choice(REGISTERS)
            match rng.choice(KINDS):
                case "get":
                    await self.get(client, rng, rng.choice([*REGISTERS, COUNTER, *PAIR]))
                case "put":
                    await self.put(client, rng, key)
                case "put-if":
                    if read := await self.get(client, rng, key):
                        await self.put(client, rng, key, read.version)
                case "delete":
                    await self.delete(client, rng, key)
                case "incr":
                    await self.incr(client, rng)
                case "txn":
                    await self.txn(client, rng)
            await asyncio.sleep(0.005)

    async def wait_for_answers(self, count: int) -> None:
        goal = self.counts["answered"] + count

        async def is_reached() -> bool:
            return self.counts["answered"] >= goal

        await eventually_async(is_reached)

    async def read_finally(self, key: str) -> bytes:
        return (await eventually_async(lambda: self.get(CLIENTS, random.Random(), key))).body


@contextlib.asynccontextmanager
async def running(cluster: LocalCluster, prefix: str, has_ids: bool) -> AsyncIterator[Workload]:
    """Run the clients during the block."""
    # On a reused connection, aiohttp would repeat a PUT or DELETE by itself, which the history would not show.
    connector = aiohttp.TCPConnector(force_close=True)
    async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(ATTEMPT_S)) as session:
        workload = Workload(cluster, session, prefix, has_ids)
        async with asyncio.TaskGroup() as clients:
            for client in range(CLIENTS):
                clients.create_task(workload.run_client(client))
            yield workload
            workload.is_stopping = True
        for key in REGISTERS:
            await workload.read_finally(key)
        for key in (COUNTER, *PAIR):
            workload.counts[key] = int(await workload.read_finally(key))


async def test_a_history_with_repeated_writes_is_linearizable_and_counts_each_once(cluster: LocalCluster) -> None:
    async with running(cluster, "ids/", has_ids=True) as workload:
        for number in list(cluster.nodes)[:3]:
            await workload.wait_for_answers(60)
            with workload.history.fault("pause", number):
                cluster.signal(number, signal.SIGSTOP)
                await asyncio.sleep(PAUSE_S)
                cluster.signal(number, signal.SIGCONT)
            await workload.wait_for_answers(60)
            with workload.history.fault("kill", number):
                await asyncio.to_thread(cluster.kill, number)
                cluster.start(number)
                await asyncio.to_thread(cluster.wait_ready, number)
        await workload.wait_for_answers(60)

    counts = workload.counts
    assert_linearizable(workload.history)
    assert not workload.changed_answers
    assert not workload.unequal_pairs
    for kind, key in [("incr", COUNTER), ("txn", PAIR[0]), ("txn", PAIR[1])]:
        assert 0 <= counts[key] - counts[f"{kind} answered"] <= counts[f"{kind} unknown"]
    assert counts["repeated after a fault"]
    for kind in KINDS[1:]:
        assert counts[f"{kind} repeated after it took effect"], kind


async def test_the_same_repeats_without_ids_are_caught(cluster: LocalCluster) -> None:
    async with running(cluster, "no-ids/", has_ids=False) as workload:
        await workload.wait_for_answers(300)

    counts = workload.counts
    assert check(workload.history.history()).verdict is Verdict.ILLEGAL
    assert workload.changed_answers
    assert counts[COUNTER] > counts["incr answered"] + counts["incr unknown"]
