"""Fault injection and healing on a fake cluster."""

import asyncio
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from paxoskv.check import Result, Verdict
from paxoskv.core.errors import ConfigurationError, NotReached
from paxoskv.tools.local.launcher import LocalCluster
from paxoskv.tools.verify import nemesis
from paxoskv.tools.verify.key_history import KeyReport
from paxoskv.tools.verify.lock_history import LockHistory
from paxoskv.tools.verify.nemesis import Nemesis
from paxoskv.tools.verify.run import Plan, Recording, Report


class Cluster:
    """A fake cluster that records calls. A killed node restarts successfully only if `comes_back` is set."""

    def __init__(self, comes_back: bool) -> None:
        self.comes_back = comes_back
        self.calls: list[str] = []

    def kill(self, number: int) -> None:
        self.calls.append("kill")

    def start(self, number: int) -> None:
        self.calls.append("start")

    def wait_ready(self, number: int) -> None:
        self.calls.append("wait")
        if not self.comes_back:
            raise ConfigurationError(f"node {number} is not ready after 60 s")


async def kill_once(comes_back: bool) -> tuple[Nemesis, list[str], list[str]]:
    cluster = Cluster(comes_back)
    messages: list[str] = []
    adversary = Nemesis([nemesis.KILL], 1, {1: "never dialed"}, cast(LocalCluster, cluster), None, messages.append)
    await adversary.run_fault(nemesis.KILL, 0.0)
    return adversary, messages, cluster.calls


async def test_a_restarted_node_counts_as_healed() -> None:
    adversary, messages, calls = await kill_once(comes_back=True)
    assert calls == ["kill", "start", "wait"]
    assert adversary.unmended == []
    assert messages == ["kill node 1"]
    assert adversary.incidents[0].finish is not None


async def test_a_failed_restart_is_reported_and_the_run_continues() -> None:
    adversary, messages, _ = await kill_once(comes_back=False)
    assert adversary.unmended == ["after kill node 1: node 1 is not ready after 60 s"]
    assert messages[1:] == adversary.unmended
    assert adversary.incidents[0].finish is not None


def test_an_unhealed_fault_prevents_the_verdict_ok() -> None:
    def verdict(found: Verdict, *unmended: str) -> Verdict:
        result = Result(found, [], 0, 0)
        plan = Plan(cast(Any, None))
        recording = Recording(
            plan, "paxos", cast(Any, None), [], {}, 0.0, {}, list(unmended), [], False, time.monotonic(), LockHistory()
        )
        return Report(recording, KeyReport(result, {"put": Counter(ok=1)}, Path()), 0.0, None).verdict

    assert verdict(Verdict.OK) is Verdict.OK
    assert verdict(Verdict.OK, "node 1 is not ready") is Verdict.UNKNOWN
    assert verdict(Verdict.ILLEGAL, "node 1 is not ready") is Verdict.ILLEGAL


@pytest.mark.parametrize("kind", [nemesis.SLOW_LINK, nemesis.PARTITION])
async def test_a_single_node_gets_no_link_faults(kind: str) -> None:
    adversary = Nemesis([kind], 1, {1: "never dialed"}, None, {}, lambda text: None)
    await adversary.run_fault(kind, 0.0)
    assert (adversary.incidents, adversary.unmended) == ([], [])


async def test_a_disk_stall_whose_request_got_no_answer_is_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    adversary = Nemesis([nemesis.DISK_STALL], 1, {1: "never dialed"}, None, None, lambda text: None)
    requests = []

    async def inject(number: int, name: str, stalls: bool) -> None:
        requests.append(stalls)
        if stalls:
            raise TimeoutError

    monkeypatch.setattr(adversary, "_inject", inject)
    await adversary.run_fault(nemesis.DISK_STALL, 0.0)
    assert requests == [True, False]
    assert [(each.started, each.healed) for each in adversary.incidents] == [(False, True)]


async def test_an_error_in_the_nemesis_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    adversary = Nemesis([nemesis.SLOW_LINK], 1, {1: "never dialed"}, None, {}, lambda text: None)

    async def fail(incident: nemesis.Incident) -> nemesis.Undo:
        raise IndexError("of nothing")

    monkeypatch.setitem(adversary._begin, nemesis.SLOW_LINK, fail)
    monkeypatch.setattr(nemesis, "_PAUSE_S", (0.0, 0.001))
    # Time stands still until the first error.
    monkeypatch.setattr(nemesis, "time", SimpleNamespace(monotonic=lambda: len(adversary.unmended)))
    await asyncio.wait_for(adversary.run(until=1), 60)
    assert "IndexError('of nothing')" in adversary.unmended[0]


async def test_a_disk_stall_whose_connection_broke_is_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    adversary = Nemesis([nemesis.DISK_STALL], 1, {1: "never-dialed:1"}, None, None, lambda text: None)
    requests = []

    async def inject_fault(name: str, stalls: bool) -> None:
        requests.append(stalls)
        if stalls:
            raise NotReached("connection reset")

    async def open_connection(*arguments: object) -> object:
        return SimpleNamespace(inject_fault=inject_fault, close=lambda: None)

    monkeypatch.setattr(nemesis, "open_connection", open_connection)
    await adversary.run_fault(nemesis.DISK_STALL, 0.0)
    assert requests == [True, False]


@pytest.mark.parametrize("numbers", [[2], [1, 2, 3]])
async def test_a_disk_stall_that_misses_a_node_leaves_none_stalled(
    monkeypatch: pytest.MonkeyPatch, numbers: list[int]
) -> None:
    cluster, endpoints = cast(LocalCluster, Cluster(comes_back=True)), dict.fromkeys(numbers, "never dialed")
    adversary = Nemesis([nemesis.DISK_STALL, nemesis.KILL], 1, endpoints, cluster, None, lambda text: None)
    stalled = {}

    async def inject(number: int, name: str, stalls: bool) -> None:
        if stalls and number == 2:
            raise NotReached("connection refused")
        stalled[number] = stalls

    monkeypatch.setattr(adversary, "_inject", inject)
    monkeypatch.setattr(nemesis, "_POWER_FAILS", 1.0)
    await adversary.run_fault(nemesis.DISK_STALL, 0.0)
    assert not any(stalled.values())
    assert (adversary._stalled, adversary.unmended) == ([], [])
