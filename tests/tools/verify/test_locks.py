"""`paxoskv verify` catches broken locks and semaphores, and does not pass without having tested them."""

import asyncio
import contextlib
import json
import operator
import os
import shlex
import subprocess
import sys
import time
from collections import Counter

import pytest
from click.testing import CliRunner
from harness.waiting import eventually_async, lengthening

import paxoskv
from paxoskv.cli import main
from paxoskv.tools.verify import lockers
from paxoskv.tools.verify.lock_history import LIMITS, LockHistory, judge_locks


def judged(history, folder):
    history.write(folder)
    return judge_locks(history, folder, [], "a test")


def history_of(*holds):
    """Three orderly turns on each object, then `holds` of the lock: token, asked at, acquired at and last held at."""
    history = LockHistory()
    for kind in LIMITS:
        for turn in (1, 2, 3):
            history.add_hold(kind, kind, (0, turn), turn, turn + 0.1, turn + 0.2, turn + 0.3, False)
    for client, (token, *times) in enumerate(holds):
        history.add_hold("lock", f"client-{client}", (0, token), *times, max(times) + 5, False)
    return history


@pytest.mark.parametrize(
    ("first", "second", "verdict"),
    [
        pytest.param((7, 10, 11, 13), (8, 10, 14, 15), "ok", id="the loss is noticed late"),
        pytest.param((7, 10, 11, 13), (8, 10, 12, 15), "illegal", id="two holders"),
        pytest.param((7, 10, 11, 13), (7, 10, 14, 15), "illegal", id="the same token"),
        pytest.param((7, 10, 11, 13), (6, 10, 14, 15), "illegal", id="a lower token"),
        pytest.param((7, 10, 13, 10), (8, 10, 12, 15), "ok", id="lost before acquire returns"),
    ],
)
def test_a_hold_lasts_as_long_as_its_holder_believes(first, second, verdict, tmp_path):
    assert judged(history_of(first, second), tmp_path).verdict.value == verdict


def test_locks_that_were_not_tested_or_stay_taken_do_not_pass(tmp_path):
    never_served, stuck = LockHistory(), history_of()
    never_served.add_failure("lock", "a", 0, 1, "timed_out")
    stuck.unserved = ["still taken"]
    for history, doubt in (
        (LockHistory(), "too rarely"),
        (never_served, "too rarely"),
        (stuck, "After the load had ended: still taken"),
    ):
        summary = judged(history, tmp_path).to_json()
        assert summary["verdict"] == "unknown"
        assert doubt in summary["doubts"][0]


def never_notice_a_loss(patch):
    patch.setattr(paxoskv.Lock, "held", True)


def ignore_conditions(patch):
    never_notice_a_loss(patch)
    put = paxoskv.Client.put
    patch.setattr(paxoskv.Client, "put", lambda *arguments, if_version=None, **options: put(*arguments, **options))


def admit_one_more(patch):
    semaphore = paxoskv.Client.semaphore
    patch.setattr(
        paxoskv.Client,
        "semaphore",
        lambda kv, name, limit, *a, **options: semaphore(kv, name, limit + 1, *a, **options),
    )


def repeat_tokens(patch):
    add_hold = LockHistory.add_hold
    patch.setattr(
        LockHistory, "add_hold", lambda it, kind, client, grant, *rest: add_hold(it, kind, client, (grant[0], 1), *rest)
    )


def expire_early(patch):
    never_notice_a_loss(patch)
    put = paxoskv.Client.put
    patch.setattr(paxoskv.Client, "put", lambda *arguments, ttl, **options: put(*arguments, ttl=0.01, **options))


def overfull(clients):
    """Return the objects that have more holders than they admit."""
    holders = Counter("semaphore" if isinstance(lock, paxoskv.Semaphore) else "lock" for lock in clients._held_at)
    return {kind.encode() for kind, count in holders.items() if count > LIMITS[kind]}


@pytest.mark.parametrize(
    ("plant", "caught", "overlaps"),
    [
        (None, [], False),
        (ignore_conditions, [b"lock"], True),
        (admit_one_more, [b"semaphore"], True),
        (repeat_tokens, [b"lock", b"semaphore"], False),
        (expire_early, [b"lock", b"semaphore"], True),
    ],
)
async def test_planted_faults_are_caught(cluster, plant, caught, overlaps, monkeypatch, tmp_path):
    awaited, logical_s = set(caught), 0.0

    def logical_time():
        """Almost stand still, so that no hold ends, until each broken object has had too many holders."""
        nonlocal logical_s
        awaited.difference_update(overfull(clients))
        logical_s += 1e-6 if awaited else 1.0
        return logical_s

    monkeypatch.setattr(lockers, "_TTL_S", 30.0)
    monkeypatch.setattr(lockers, "_SHORT_HOLD_S", 0.1)
    if plant is not None:
        plant(monkeypatch)
    history, now = LockHistory(), logical_time if overlaps else time.monotonic
    clients = lockers.Lockers(cluster.endpoints, 1, os.urandom(4).hex().encode(), now, history)
    async with asyncio.timeout(60), contextlib.aclosing(clients):
        await clients.begin()
    report = judged(history, tmp_path)
    assert {key.key for key in report.violations} >= set(caught)
    assert report.verdict.value == ("illegal" if caught else "ok")


@pytest.mark.parametrize(("overstays", "verdict"), [(False, "ok"), (True, "illegal")])
async def test_a_holder_that_is_cut_off_must_stop_before_the_next_begins(
    cluster, overstays, verdict, monkeypatch, tmp_path
):
    def counted(name):
        return [counts[name] for counts in history.counts.values()]

    monkeypatch.setattr(lockers, "_CUT_OFF_PROBABILITY", 1.0)
    monkeypatch.setattr(lockers, "_LONG_HOLD_PROBABILITY", 0.0)
    monkeypatch.setattr(lockers, "_CUT_OFF_S", 60.0)
    if overstays:
        never_notice_a_loss(monkeypatch)
    history = LockHistory()
    clients = lockers.Lockers(cluster.endpoints, 1, os.urandom(4).hex().encode(), time.monotonic, history)
    async with asyncio.timeout(60), contextlib.aclosing(clients):
        await clients.begin()
        async with asyncio.TaskGroup() as tasks:
            contending = tasks.create_task(clients.run(time.monotonic() + 600, cuts_off_holders=True))
            await eventually_async(lambda: overfull(clients) if overstays else all(counted("lost")))
            before = counted("during_faults")
            await eventually_async(lambda: all(map(operator.gt, counted("during_faults"), before, strict=False)))
            contending.cancel()
    assert judged(history, tmp_path).verdict.value == verdict
    assert all(0 < counts["during_faults"] <= counts["acquired"] - 3 for counts in history.counts.values())


BROKEN_LOCK = """
import sys, uuid, paxoskv
from paxoskv.cli import main

lock = paxoskv.Client.lock
paxoskv.Client.lock = lambda kv, name, *arguments, **options: lock(kv, uuid.uuid4().hex, *arguments, **options)
main(sys.argv[1:])
"""


def test_a_broken_lock_fails_the_run_and_can_be_checked_again(cluster, tmp_path):
    options = ["--endpoints", ",".join(cluster.endpoints), "--clients", "1", "--out", str(tmp_path)]
    for seconds in lengthening(2, tmp_path):
        command = [sys.executable, "-c", BROKEN_LOCK, "verify", *options, "--duration", str(seconds)]
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode or json.loads((tmp_path / "summary.json").read_text())["locks"]["lock"]["acquired"] > 30:
            break
    assert done.returncode == 1, done.stdout + done.stderr
    assert "acquisitions: NOT safe" in done.stdout
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert (summary["verdict"], summary["locks"]["verdict"], summary["violations"]) == ("illegal", "illegal", [])
    [violation] = summary["locks"]["violations"]
    assert violation.startswith("lock: acquire(limit 1)")
    assert violation in done.stdout
    assert (tmp_path / "locks.html").stat().st_size

    command = done.stdout.partition("check again: paxoskv ")[2].splitlines()[0]
    again = CliRunner().invoke(main, shlex.split(command))
    assert again.exit_code == 1
    assert violation.removeprefix("lock: ") in " ".join(again.stdout.split())


def test_no_locks_leaves_them_out(cluster, tmp_path):
    options = ["--endpoints", ",".join(cluster.endpoints), "--duration", "2", "--out", str(tmp_path), "--no-locks"]
    done = subprocess.run([sys.executable, "-m", "paxoskv", "verify", *options], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "locks were not tested" in done.stdout
    assert json.loads((tmp_path / "summary.json").read_text())["locks"] is None
    assert not (tmp_path / "locks.jsonl").exists()
