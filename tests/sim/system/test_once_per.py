"""`once_per` in virtual time, with skewed clocks, crashes, pauses and lost replies."""

import asyncio
import contextlib
import random
from collections import Counter

import pytest
from harness.rules import Rules

import paxoskv
from paxoskv.client.locks.once import PeriodicJob
from sim.system.scripted import run

rules = Rules()
ONCE = "client.locks.once:PeriodicJob."
DAY = 86_400
PERIOD_S = 2
TTL_S = 0.6


def start(stage, name, action, skew_s=0.0, **options):
    """Run `await action(kv)` in a process on a new host, and return its loop."""
    host = stage.world.add_host(name)
    host.wall_error_s = stage.here.wall_error_s + skew_s

    async def main(loop):
        async with stage.connect(**options) as kv:
            await action(kv)

    return stage.world.start_process(host, main)


async def next_period(host, period_s=PERIOD_S):
    await asyncio.sleep(period_s - host.wall_ms() / 1000 % period_s + 0.01)


async def fail(lock):
    raise KeyError("a secret")


@pytest.mark.parametrize("retry_failed", [False, True])
@pytest.mark.parametrize(("mode", "seed"), [("paxos", 0), ("paxos", 1), ("paxos", 2), ("raft", 3)])
@rules.catches(
    "Z1", "covers only earlier periods", ONCE + "_read_is_covered", "< self._p", "<= self._p", "paxos", 0, False
)
def test_no_period_has_two_runs_under_random_faults(mode, seed, retry_failed):
    rng, runs, outcomes, processes = random.Random(seed), [], Counter(), {}

    async def script(stage, kv):
        hosts = [stage.world.add_host(f"cron-{number}") for number in range(3)]
        for host in hosts:
            host.wall_error_s += rng.uniform(-0.45, 0.45) * PERIOD_S
        holders, claims, is_calm = [], [], False

        async def call(loop):
            called_at_ms = loop.machine.wall_ms()
            period = called_at_ms // (1000 * PERIOD_S)

            async def job(lock):
                assert not (lock.held and any(each.held for each in holders)), "runs overlap"
                holders.append(lock)
                runs.append(period)
                claims.append(periodic.last.period)
                await asyncio.sleep(0.01 if is_calm else rng.choice((0.01, 0.01, 0.5, 2.5)))
                if not is_calm and rng.random() < 0.3:
                    raise KeyError

            try:
                async with stage.connect(timeout=1, retry_writes=rng.random() < 0.5) as client:
                    periodic = PeriodicJob(client, "job", PERIOD_S, retry_failed, called_at_ms)
                    outcome = await periodic.run(client.lock("job", TTL_S), job)
            except (paxoskv.PaxosKVError, KeyError) as error:
                outcome = type(error)
            finally:
                processes.pop(loop, None)
            outcomes[outcome] += 1

        async def cron(loop):
            while True:
                await next_period(loop.machine)
                processes[stage.world.start_process(loop.machine, call)] = None

        async def observe():
            """Note each recorded success, and how many runs had begun by then."""
            async for _ in kv.watch("job#last"):
                with contextlib.suppress(paxoskv.PaxosKVError):
                    if (last := await kv.last_run("job")) and last.result == "succeeded":
                        successes.append((last.period, len(claims)))

        successes, observer = [], asyncio.create_task(observe())
        for host in hosts:
            stage.world.start_process(host, cron)
        ends_at = stage.now + 15 * PERIOD_S
        while stage.now < ends_at:
            await stage.world.wait_until(lambda: processes, PERIOD_S, poll_s=0.001)
            await asyncio.sleep(0.05 * rng.random())
            fault, seconds = rng.choice(("crash", "pause", "cut", "node", "none")), 3 * TTL_S * rng.random()
            with contextlib.ExitStack() as stack:
                if fault == "node":
                    stack.enter_context(stage.killed(rng.randint(1, 3)))
                elif fault != "none" and processes:
                    victim = rng.choice(list(processes))
                    if fault == "crash":
                        victim.kill()
                    elif fault == "pause":
                        victim.pause(seconds)
                    for node in (1, 2, 3) if fault == "cut" else ():
                        stack.enter_context(stage.cut_link(node, victim.machine))
                await asyncio.sleep(seconds)
        is_calm = True
        await asyncio.sleep(4 * PERIOD_S)
        settled = len(runs)
        await asyncio.sleep(3 * PERIOD_S)
        observer.cancel()
        assert runs[settled:] == [*range(runs[settled], runs[settled] + 3)], "each calm period has one run"
        assert successes
        assert all(later > period for period, seen in successes for later in claims[seen:])

    run(script, mode)
    assert retry_failed or len(runs) == len(set(runs))
    assert {True, False} < outcomes.keys(), "some calls must have failed"


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@rules.catches("Z1", "a failure is retried", ONCE + "_read_is_covered", " or not self._retries_failed", "", "paxos")
@rules.catches("Z1", "a success is retried", ONCE + "_read_is_covered", '"succeeded"', '""', "paxos")
def test_a_failure_uses_up_the_period_unless_the_next_caller_retries(mode):
    async def script(stage, kv):
        assert await kv.last_run("job") is None
        with pytest.raises(KeyError):
            await kv.once_per("job", DAY, fail)
        failed = await kv.last_run("job")
        assert (failed.holder, failed.result, failed.failure) == ("here pid 1", "failed", "KeyError")
        assert failed.period <= failed.started_at <= failed.ended_at
        assert not await kv.once_per("job", DAY, lambda lock: None)
        assert await kv.once_per("job", DAY, lambda lock: kv.atomic().check_lock(lock).commit(), retry_failed=True)
        assert not await kv.once_per("job", DAY, lambda lock: None, retry_failed=True)
        assert (await kv.last_run("job")).result == "succeeded"

    run(script, mode)


@pytest.mark.parametrize("retry_failed", [True, False])
def test_with_retries_a_waiter_runs_the_job_of_a_dead_holder(retry_failed):
    async def script(stage, kv):
        holder = start(stage, "a", lambda kv: kv.once_per("job", DAY, lambda lock: asyncio.sleep(DAY), ttl=TTL_S))
        await stage.until(lambda: kv.last_run("job"))
        waiter = asyncio.create_task(kv.once_per("job", DAY, lambda lock: None, retry_failed=retry_failed))
        await asyncio.sleep(2 * TTL_S)
        assert waiter.done() != retry_failed, "a caller without retries does not wait for the run"
        holder.kill()
        assert await asyncio.wait_for(waiter, 2 * TTL_S) == retry_failed
        assert (await kv.last_run("job")).result == ("succeeded" if retry_failed else "started")

    run(script)


def test_a_claim_with_an_unknown_outcome_runs_nothing_and_is_not_repeated():
    async def script(stage, kv):
        periodic, runs = PeriodicJob(kv, "job", DAY, False), []
        with contextlib.ExitStack() as stack:

            async def lose_replies(own_ms):
                stack.enter_context(stage.cut_off(requests=False))

            periodic._check_clock = lose_replies
            with pytest.raises(paxoskv.OutcomeUnknown, match="did not start"):
                await periodic.run(kv.lock("job", 60), runs.append)
        assert not await kv.once_per("job", DAY, runs.append)
        assert (runs, (await kv.last_run("job")).result) == ([], "started")

    run(script, timeout=1)


@rules.catches("Z2", "a claim needs no lock", ONCE + "claim", ".check_lock(lock)", "")
def test_a_holder_that_has_lost_the_lock_uses_up_no_period():
    async def script(stage, kv):
        await (lock := kv.lock("job")).acquire()
        await kv.delete("job")
        with contextlib.suppress(paxoskv.LockNotHeld):
            await PeriodicJob(kv, "job", DAY, False).claim(lock)
        assert await kv.last_run("job") is None

    run(script)


@rules.catches("Z2", "a paused holder starts the job", ONCE + "run", "if not lock.held", "if False")
def test_a_holder_that_resumes_after_its_claim_does_not_start_the_job_without_the_lock():
    class Paused(PeriodicJob):
        async def claim(self, lock):
            is_claimed = await super().claim(lock)
            self._machine._booted_at -= DAY  # The monotonic clock has moved on, and no timer has fired yet.
            return is_claimed

    async def script(stage, kv):
        runs = []
        with pytest.raises(paxoskv.LockLost):
            await Paused(kv, "job", DAY, False).run(kv.lock("job"), runs.append)
        assert not runs

    run(script)


@rules.catches("Z3", "a result is unconditional", ONCE + "_write_result", ", if_version=self._version", "")
def test_the_result_of_an_old_run_does_not_replace_a_later_record():
    async def script(stage, kv):
        async with kv.lock("job") as lock:
            old = PeriodicJob(kv, "job", PERIOD_S, False)
            assert await old.claim(lock)
        await next_period(stage.here)
        assert await kv.once_per("job", PERIOD_S, lambda lock: None)
        await old.record_result(False)
        assert not await kv.once_per("job", PERIOD_S, lambda lock: None)

    run(script)


@rules.catches("Z3", "a claim is unconditional", ONCE + "claim", ", if_version=self._version", "")
def test_a_success_that_is_recorded_during_the_next_claim_prevents_the_retry():
    async def script(stage, kv):
        old, new = PeriodicJob(kv, "job", DAY, True), PeriodicJob(kv, "job", DAY, True)
        async with kv.lock("job") as lock:
            assert await old.claim(lock)
        new._check_clock = lambda own_ms: old.record_result(False)
        assert not await new.run(kv.lock("job"), lambda lock: None)

    run(script)


@rules.catches("Z3", "a retry lowers the period", ONCE + "claim", "if self.last else", "if False else")
def test_a_retry_by_a_slow_clock_does_not_reopen_the_later_period():
    async def script(stage, kv):
        with pytest.raises(KeyError):
            await kv.once_per("job", DAY, fail)
        start(stage, "slow", lambda kv: kv.once_per("job", DAY, lambda lock: None, retry_failed=True), -DAY)
        await asyncio.sleep(1)
        assert (await kv.last_run("job")).holder == "slow pid 1"
        assert not await kv.once_per("job", DAY, lambda lock: None)

    run(script)


@rules.catches("Z4", "a waiter keeps its period", ONCE + "claim", "self._period_at(now_ms), ", "")
def test_the_callers_that_have_waited_for_many_periods_run_the_job_once():
    async def script(stage, kv):
        calls = []
        async with kv.lock("job"):
            for _ in range(4):
                await next_period(stage.here)
                calls.append(asyncio.create_task(kv.once_per("job", PERIOD_S, lambda lock: None)))
            await asyncio.sleep(0.1)
        assert await asyncio.gather(*calls) == [True, False, False, False]

    run(script)


@rules.catches("Z5", "any clock may claim", ONCE + "_check_clock", "<= self._period_ms", "< 1e18")
def test_a_clock_that_is_far_ahead_does_not_suppress_later_runs():
    async def script(stage, kv):
        errors = []

        async def call(kv):
            try:
                await kv.once_per("job", 3600, lambda lock: None)
            except paxoskv.ConfigurationError as error:
                errors.append(str(error))

        start(stage, "fast", call, DAY)
        await asyncio.sleep(1)
        assert await kv.once_per("job", 3600, lambda lock: None)
        assert "86,400 s ahead" in errors[0]

    run(script)


@pytest.mark.parametrize("error", [None, KeyError])
def test_an_outage_after_the_job_has_ended_does_not_replace_its_outcome(error):
    async def script(stage, kv):
        with contextlib.ExitStack() as stack, pytest.raises(error) if error else contextlib.nullcontext():

            async def job(lock):
                stack.enter_context(stage.cut_off())
                if error:
                    raise error

            assert await kv.once_per("job", DAY, job, ttl=TTL_S)

    run(script)


def test_a_record_from_the_future_is_reported(caplog):
    async def script(stage, kv):
        assert await kv.once_per("job", 3600, lambda lock: None)
        stage.here.wall_error_s -= DAY
        assert not await kv.once_per("job", 3600, lambda lock: None)
        assert "in the future" in caplog.text

    run(script)


def test_a_cancelled_job_is_recorded_as_failed_and_frees_the_lock():
    async def script(stage, kv):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(kv.once_per("job", DAY, lambda lock: asyncio.sleep(DAY)), 1)
        assert (await kv.last_run("job")).failure == "CancelledError"
        assert not await kv.get("job")

    run(script)


def test_a_job_that_loses_its_lock_is_cancelled_and_recorded_as_such():
    async def script(stage, kv):
        async def job(lock):
            await kv.delete("job")
            await asyncio.sleep(DAY)

        with pytest.raises(paxoskv.LockLost):
            await kv.once_per("job", DAY, job)
        assert (await kv.last_run("job")).failure == "LockLost"

    run(script)


def test_mistakes_are_refused_before_they_use_up_the_period():
    async def script(stage, kv):
        with pytest.raises(paxoskv.BadRequest, match="generator"):
            await kv.once_per("job", DAY, lambda lock: (yield))
        for period, job in [(0.5, print), (True, print), (float("nan"), print), (DAY, None), (DAY, lambda: None)]:
            with pytest.raises(paxoskv.BadRequest):
                await kv.once_per("job", period, job)
        assert await kv.last_run("job") is None
        for value in (b"data", b"\xff", b"{}"):
            await kv.put("job#last", value)
            with pytest.raises(paxoskv.BadRequest, match="not the record of a job"):
                await kv.once_per("job", DAY, fail)

    run(script)


test_mutant = rules.mutant_test()
