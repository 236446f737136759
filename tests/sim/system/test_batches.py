"""A batch of Redis commands takes effect at one instant, and locks only the keys that it must (G5)."""

import asyncio
import contextlib
import functools
from unittest import mock

import pytest
from harness.rules import Rules

from paxoskv.core.stamps import StampedGet
from paxoskv.core.transaction import decode_request
from sim.system.gateways import (
    Redis,
    blocked,
    codes,
    connect,
    reset_connections,
    start_front_end,
    start_gateway,
    without_checked_reads,
)
from sim.system.scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
HOSTS = pytest.mark.parametrize("host", ["gateway", "node"])
BATCH = "frontends.redis.atomic.batch:Batch."
CONFIRM = "frontends.redis.atomic.requests:Requests.confirm"
GATEWAY, NODE = ("paxos", "gateway"), ("paxos", "node")
SETS = [f"SET {key} v" for key in "stuvwxyz" * 2]
"""Enough writes to turn any pipeline into a batch."""
rules = Rules()


@pytest.fixture(autouse=True)
def _whole_batches(monkeypatch):
    """The simulator otherwise splits some writes, and ends some batches early."""
    monkeypatch.setattr("paxoskv.sim.system.network._SPLIT_SHARE", 0)
    monkeypatch.setattr("paxoskv.frontends.redis.atomic.worker._BATCH_CPU_S", 1)


class Spy:
    """A connection whose batches can be stopped before a request. All keys are single letters."""

    @classmethod
    async def open(cls, stage, kind):
        spy = cls()
        host, address = await start_front_end(stage, kind)
        spy.stage, spy.redis = stage, await Redis.open(address)
        spy.passes, spy.commits, spy._stops, spy._stopped = [], [], {}, set()
        submit, submit_transaction, begin = host.submit, host.submit_transaction, host.begin

        def read(operations, session, is_counted=True):
            if is_counted or not isinstance(operations[0], StampedGet):
                submit(operations, session, is_counted)
                return
            spy.passes.append(letters([each.key for each in operations]))
            for each in operations:
                spy._send(f"{each.key.decode()}{len(spy.passes)}", functools.partial(submit, [each], session, False))

        def commit(locked, checks, send):
            spy.commits.append((letters(locked), letters(checks.keys() - locked)))
            spy._send(f"commit{len(spy.commits)}", send)

        def commit_request(operation, *arguments, **options):
            send = functools.partial(submit_transaction, operation, *arguments, **options)
            if options.get("is_counted", True):  # Another client's.
                send()
            else:
                request = decode_request(operation.argument)
                commit(request.keys(), request.checks, send)

        def commit_program(transaction, *arguments):
            commit(transaction.keys, transaction.checks, functools.partial(begin, transaction, *arguments))

        host.submit, host.submit_transaction, host.begin = read, commit_request, commit_program
        return spy

    def _send(self, name, send):
        if name in self._stops:
            self._stopped.add(name)
            asyncio.get_running_loop().call_later(0.001, self._send, name, send)
        else:
            send()

    async def pipeline(self, *commands, **stops):
        """Send commands, and await `stops["a2"]()` before the second pass reads "a", but after its other reads.

        The stop "commit1" comes before the first transaction. `passes` then lists the keys of each pass, and `commits`
        the keys that each transaction has locked and those that it has only checked.
        """
        self.passes, self.commits, self._stops, self._stopped = [], [], dict(stops), set()
        self.redis.send(*commands)
        for name, action in stops.items():
            await self.stage.until(lambda: name in self._stopped, within_s=1)  # noqa: B023
            await asyncio.sleep(0.02)
            await action()
            del self._stops[name]
        return await self.redis.read_many(len(commands))


def letters(keys):
    return b"".join(sorted(keys)).decode()


def change(kv, **values):
    """Return an action that writes keys at one instant. None deletes a key."""

    async def action():
        transaction = kv.atomic()
        for key, value in values.items():
            transaction.delete(key) if value is None else transaction.put(key, str(value))
        await transaction.commit()

    return action


# Reads.


@rules.catches("G5", "one pass", CONFIRM, "len(first) < 2", "True", *GATEWAY)
@MODES
@HOSTS
def test_reads_that_have_seen_half_of_a_transaction_are_repeated(mode, host):
    async def script(stage, kv):
        spy = await Spy.open(stage, host)
        await change(kv, a=0, b=0, c=0)()
        assert await spy.pipeline("MGET a b") == [["0", "0"]]
        assert (spy.passes, spy.commits) == (["ab", "ab"], [])
        assert await spy.pipeline("MGET a b", b1=change(kv, a=1, b=1)) == [["1", "1"]]
        assert await spy.pipeline("GET c", "GET b", "GET a", b1=change(kv, a=2, b=2)) == ["0", "2", "2"]

    run(script, mode)


@rules.catches("G5", "no third pass", CONFIRM, "changed + others if others else []", "[]", *GATEWAY)
@rules.catches("G5", "a busy key is locked", CONFIRM, "len(changed) != 1", "True", *GATEWAY)
@MODES
@HOSTS
def test_one_busy_key_takes_no_lock_if_a_third_pass_finds_the_others_unchanged(mode, host):
    async def script(stage, kv):
        spy = await Spy.open(stage, host)
        await change(kv, a=0, b=0)()
        assert await spy.pipeline("MGET a b c", a2=change(kv, a=1)) == [["1", "0", None]]
        assert (spy.passes, spy.commits) == (["abc", "abc", "bc"], [])
        assert await spy.pipeline("MGET a b c", a2=change(kv, a=2, b=2)) == [["2", "2", None]]
        assert spy.commits == [("ab", "c")]

    run(script, mode)


@rules.catches(
    "G5",
    "absent keys are equal",
    "frontends.redis.atomic.requests:changed_keys",
    "not is_unchanged(earlier[key].seen, each.seen)",
    "earlier[key].state != each.state",
    *GATEWAY,
    also=["frontends.redis.atomic.batch"],
)
@MODES
@HOSTS
def test_a_token_that_moves_between_two_keys_is_never_missing(mode, host):
    """Both passes find both keys absent."""

    async def script(stage, kv):
        spy, to_a, to_b = await Spy.open(stage, host), change(kv, a=1, b=None), change(kv, a=None, b=1)
        await to_b()
        assert await spy.pipeline("EXISTS a b", b1=to_a, a2=to_b, b2=to_a) == [1]

    run(script, mode)


@rules.catches(
    "G5", "no check without a write", BATCH + "_commit_plain", "None if changed_keys(", "None if 0 and (", *GATEWAY
)
@MODES
@HOSTS
def test_a_batch_whose_writes_have_no_effect_also_sees_one_state(mode, host):
    async def script(stage, kv):
        spy = await Spy.open(stage, host)
        await change(kv, a=0, b=0)()
        replies = await spy.pipeline(*["SET a 9 NX GET", "SET b 9 NX GET"] * 8, b1=change(kv, a=1, b=1))
        assert replies == ["1"] * 16

    run(script, mode)


@rules.catches("G5", "a batch is refused whole", BATCH + "commit", "error.status in _CALLERS_FAULT", "False", *NODE)
@MODES
@HOSTS
def test_a_batch_that_exceeds_a_limit_is_split(mode, host):
    async def script(stage, kv):
        redis = await connect(stage, host)
        await kv.put_many(dict.fromkeys("abcd", "x" * 40))
        with mock.patch("paxoskv.frontends.redis.atomic.requests._READ_BYTES_MAX", 100):
            replies = await redis.pipeline("GET a", "GET b", "GET c", "MGET a b c", "GET d")
        assert codes(replies) == [*["x" * 40] * 3, "-ERR", "x" * 40]

    run(script, mode)


# Checks.

WRITES = {"plain": SETS, "multi": ["MULTI", "SET s v", "EXEC", *SETS]}


@rules.catches("G5", "no checks", BATCH + "_commit_plain", "checks=known", "checks={}", *GATEWAY, "plain")
@rules.catches("G5", "no checks with locks", BATCH + "_transact", "checks=checks", "checks={}", *GATEWAY, "multi")
@rules.catches(
    "G5", "no checks at a gateway", "gateway.programs:commit_program", "transaction.checks", "", *GATEWAY, "multi"
)
@rules.catches(
    "G5", "all keys are locked", BATCH + "_commit_with_locks", "changed_keys(earlier, found)", "keys", *GATEWAY, "plain"
)
@MODES
@HOSTS
@pytest.mark.parametrize("writes", WRITES)
def test_a_batch_checks_the_keys_that_it_reads_and_locks_only_those_that_have_changed(mode, host, writes):
    """The other client sets "a" or "b" and then finds "s" absent, so the batch must come after it."""

    async def script(stage, kv):
        spy, commands = await Spy.open(stage, host), ["GET a", "GET b", "GET c", *WRITES[writes]]
        await kv.put("a", "0")
        for key, expected in (("a", ["1", None, None]), ("b", ["1", "1", None])):

            async def come_first(key=key):
                await kv.put(key, "1")
                assert (await kv.get("s")).value is None

            await kv.delete("s")
            assert (await spy.pipeline(*commands, commit1=come_first))[:3] == expected
            assert spy.commits == [("stuvwxyz", "abc"), (f"{key}stuvwxyz", "abc".replace(key, ""))]
            assert (await kv.get("s")).value == b"v"

    run(script, mode)


@rules.catches(
    "G5",
    "a written key is unchecked",
    BATCH + "_commit_plain",
    "checks=known",
    "checks={}",
    *NODE,
    ["GET a", "SET a 2"],
)
@MODES
@HOSTS
@pytest.mark.parametrize("commands", [["SET a 2 NX", "GET a"], ["GET a", "SET a 2"]], ids=["lock", "swap"])
def test_a_batch_that_writes_a_key_which_it_has_read_sees_a_write_in_between(mode, host, commands):
    async def script(stage, kv):
        spy = await Spy.open(stage, host)
        assert "1" in await spy.pipeline(*commands, *SETS, commit1=change(kv, a=1))

    run(script, mode)


# Runs.


@rules.catches("G5", "a failed run counts", BATCH + "_send", "result.status != OK", "False", *GATEWAY)
@MODES
@HOSTS
def test_a_write_that_fails_in_a_run_fails_alone(mode, host):
    async def script(stage, kv):
        spy = await Spy.open(stage, host)
        await kv.put("a", "text")
        replies = await spy.pipeline(*["INCR b", "INCR c"] * 4, "INCR a", *["INCR b", "APPEND a !"] * 4)
        assert codes(replies) == [1, 1, 2, 2, 3, 3, 4, 4, "-ERR", 5, 5, 6, 6, 7, 7, 8, 8]
        assert spy.commits == [("abc", "")] * 2
        assert await spy.redis.call("MGET a b c") == ["text!!!!", "8", "4"]

    run(script, mode)


@rules.catches("G5", "a run is too long", BATCH + "_fit_answer", "room < 0", "False", "paxos", True)
@rules.catches(
    "G5",
    "a run is too long for old nodes",
    "frontends.redis.atomic.runs:answer_bytes",
    "not is_brief",
    "0",
    "raft",
    False,
)
@MODES
@pytest.mark.parametrize("is_upgraded", [True, False])
def test_the_answer_to_the_largest_run_outlives_its_node(mode, is_upgraded):
    async def script(stage, kv):
        gateway, amount = await start_gateway(stage), 2**50
        redis = await Redis.open(gateway.redis_address)
        await kv.put_many({"a": "0", "b": "0"}, ttl=3600)
        with blocked(stage, (1, 2, 3), [gateway.host]):
            redis.send(*[f"INCRBY a {amount}", f"INCRBY b {amount}"] * 128)
            await asyncio.sleep(0.015)
            assert int((await kv.get("a")).value) > 30 * amount
            for server in stage.cluster.servers:
                reset_connections(stage, gateway.host, server.host)  # The answer would otherwise still arrive.
                server.kill()
        await stage.start(1, 2, 3)
        assert await redis.read_many(256) == [amount * (1 + count // 2) for count in range(256)]

    with contextlib.nullcontext() if is_upgraded else without_checked_reads():
        run(script, mode)


# WATCH.

FLASH = "EVAL \"redis.call('set', KEYS[1], 1) redis.call('del', KEYS[1])\""
FLASHES = {
    "run": ["SET k 1", "DEL k"],
    "batch on one key": ["SET k 1 NX", "DEL k"] * 4,
    "run on several keys": ["SET k 1", "DEL k", *SETS],
    "batch on several keys": ["SET k 1 NX", "DEL k", *SETS],
    "expiry": ["SET k 1 NX", "PEXPIRE k 0", *SETS],
    "script": [f"{FLASH} 1 k"],
    "script on two keys": [f"{FLASH} 2 k j"],
    "multi": ["MULTI", "SET k 1", "DEL k", "EXEC"],
}
"""Ways to set an absent key and delete it again."""
INCREMENT = ["MULTI", "INCR n", "EXEC"]


@rules.catches("WATCH", "no trace", "frontends.redis.atomic.runs:actions_of", "key in absent", "False", *NODE)
@rules.catches(
    "WATCH", "no trace on one key", BATCH + "_commit_one_key", "if write.value is None and", "if 0 and", *NODE
)
@rules.catches("WATCH", "no stamp", BATCH + "_read", "not is_unchanged(stamp, found[key].seen)", "False", *GATEWAY)
@MODES
@HOSTS
def test_watch_notices_a_key_that_was_set_and_deleted_in_one_commit(mode, host):
    async def script(stage, kv):
        watcher, other, missed = await connect(stage, host), await connect(stage, host), []
        for name, commands in FLASHES.items():
            await watcher.call("WATCH k")
            await other.call(*commands)
            if await watcher.call(*INCREMENT) is not None:
                missed.append(name)
        assert missed == []
        await watcher.call("WATCH k")
        await other.call("DEL k", "SET k 1 XX", *SETS)
        assert await watcher.call(*INCREMENT) == [1], "these commands have no effect"

    run(script, mode)


@rules.catches(
    "WATCH", "only until the read", BATCH + "_commit_with_locks", "locked or key in watched})", "locked})", *GATEWAY
)
@MODES
@HOSTS
def test_watch_notices_a_key_that_was_set_and_deleted_just_before_exec_has_locked_it(mode, host):
    async def script(stage, kv):
        async def flash():
            await kv.put("k", "1")
            await kv.delete("k")

        spy = await Spy.open(stage, host)
        await spy.redis.call("WATCH k")
        assert (await spy.pipeline(*INCREMENT, commit1=flash))[-1] is None

    run(script, mode)


# During an upgrade.


@rules.catches("G5", "checks too early", BATCH + "_commit_plain", "needed and not has_checks", "False", *NODE)
@MODES
@HOSTS
def test_without_checked_reads_a_batch_locks_all_keys_and_is_still_atomic(mode, host):
    async def script(stage, kv):
        spy, to_a, to_b = await Spy.open(stage, host), change(kv, a=1, b=None), change(kv, a=None, b=1)
        await to_b()
        assert await spy.pipeline("EXISTS a b", b1=to_a, a2=to_b, b2=to_a) == [1]
        assert await spy.pipeline("MGET a b", b1=to_b) == [[None, "1"]]
        assert await spy.pipeline("DEL a b", commit1=to_a) == [1]
        assert spy.commits == [("ab", "")]
        replies = await spy.pipeline("GET a", "INCR b", "GET c", *SETS, commit1=change(kv, a=2, b=2))
        assert (replies[:3], spy.commits) == (["2", 3, None], [("abcstuvwxyz", "")])

    with without_checked_reads():
        run(script, mode)


@rules.catches(
    "WATCH",
    "a value is not observed",
    "frontends.redis.watched:_Observer.observe",
    "get(key) == 0",
    "get(key) is None",
    *GATEWAY,
)
@MODES
@HOSTS
def test_without_checked_reads_exec_fails_once_its_connection_has_seen_a_value_in_an_absent_key(mode, host):
    take = "EVAL \"return redis.call('getdel', KEYS[1])\" 1 k"

    async def script(stage, kv):
        redis = await connect(stage, host)
        for commands in (["GET k"], ["MGET j k"], ["GET k", *SETS], ["DEL k", *SETS], ["EXPIRE k 9", *SETS], [take]):
            await redis.call("WATCH k")
            await kv.put("k", "1")
            await redis.call(*commands)
            await kv.delete("k")
            assert await redis.call(*INCREMENT) is None, commands
        for commands in ([take], [take, *SETS], ["GETDEL k", *SETS]):
            await redis.call("WATCH k")
            await kv.put("k", "1")
            assert await redis.call(*commands, *INCREMENT) is None, commands
        assert await redis.call("WATCH k", "GET k", "DEL k", *SETS, *INCREMENT) == [1]

    with without_checked_reads():
        run(script, mode)


UNDECLARED = "EVAL \"return redis.call('set','k','new')\" 0"


@rules.catches(
    "G5",
    "a keyless script only reads",
    "frontends.redis.commands.jobs:_is_read_only",
    "!= 1",
    ">= 0",
    "node",
    ["WATCH k"],
)
@pytest.mark.parametrize("before", [["WATCH k"], ["MGET a b"], SETS], ids=["watch", "reads", "writes"])
@HOSTS
def test_a_script_that_does_not_declare_the_only_key_of_its_transaction_writes_it(host, before):
    async def script(stage, kv):
        redis = await connect(stage, host)
        assert await redis.call(*before, "MULTI", "GET k", UNDECLARED, "EXEC") == [None, "OK"]
        assert (await kv.get("k")).value == b"new"

    run(script)


@rules.catches("close", "drops all", "frontends.redis.pipeline:Pipeline.close", "+ _AFTER_CLOSE_S", "+ 0", "node")
@HOSTS
def test_the_writes_of_a_client_that_closes_without_reading_all_take_effect(host):
    async def script(stage, kv):
        redis = await connect(stage, host)
        redis.send(*SETS[:4], "MSET a v b v", "SET c v")  # Too few for a batch.
        redis.writer.close()
        await asyncio.sleep(0.5)
        assert len([entry async for entry in kv.scan("")]) == 7

    run(script)


test_mutant = rules.mutant_test()
