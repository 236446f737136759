"""WATCH of an absent key that is created and deleted again, against real nodes in virtual time."""

import asyncio

import pytest
from harness.mutants import Mutant, planted
from harness.scripted_redis import run_with_clients

both_modes = pytest.mark.parametrize("mode", ["paxos", "raft"])
FILLERS = [f"filler-{number}" for number in range(300)]
READS = [
    "GET k",
    "EXISTS k",
    "STRLEN k",
    "TTL k",
    "GETDEL k",
    "DEL k",
    "DEL other k",
    "SET k 1 XX",
    "EXPIRE k 100",
    "MGET other k",
    ["MGET", *FILLERS, "k"],
    "COPY k other",
    ["EVAL", "return redis.call('get', KEYS[1])", 1, "k"],
    ["EVAL_RO", "return redis.call('get', KEYS[2])", 2, "other", "k"],
]
WRITES = ["SET k 1", "INCR k", "MSET k 1 other 1", ["EVAL", "return redis.call('set', KEYS[1], 1)", 1, "k"]]


async def check_that_a_seen_value_fails_exec(_stage, client, other, _):
    for command in READS + WRITES:
        await client("WATCH k")
        if command in READS:
            await other("SET k 1")
        await client(command)
        await other("DEL k")
        assert await client.transact("SET result 1") is None, f"EXEC has committed after {command}"


@both_modes
def test_exec_fails_if_its_connection_has_seen_the_key_with_a_value(mode):
    run_with_clients(check_that_a_seen_value_fails_exec, mode)


@both_modes
def test_exec_succeeds_if_its_connection_has_only_seen_the_key_absent(mode):
    async def script(_stage, client, other, _):
        for command in READS:
            await other("SET k 1", "DEL k", "SET other 1")
            await client("WATCH k", command)
            assert await client.transact("SET result 1") == ["+OK"], command

    run_with_clients(script, mode)


@pytest.mark.parametrize(("watched", "commits"), [("busy", True), ("data", False)])
def test_an_absent_busy_flag_protects_nothing_but_the_data_key_does(watched, commits):
    """The manual states this limit. Redis would fail both transactions."""

    async def script(_stage, client, other, _):
        await other("SET data 1")
        assert await client(f"WATCH {watched}", "GET busy", "GET data") == ["+OK", None, "1"]
        await other("SET busy 1 NX", "INCR data", "DEL busy")
        assert await client.transact("SET copy 1") == (["+OK"] if commits else None)

    run_with_clients(script)


def test_a_read_before_watch_does_not_fail_exec():
    async def script(_stage, client, _other, _):
        replies = await client("SET k 1", "GET k", "DEL k", "WATCH k", "GET k", "MULTI", "SET k 2", "EXEC")
        assert replies[-1] == ["+OK"]

    run_with_clients(script)


async def check_a_value_that_exists_only_within_a_batch(stage, client, *others):
    def script(call):
        return ["EVAL", f"return redis.call({call})", 1, "k"]

    await client("WATCH k")
    order = [others[0], others[1], client, others[2]]
    # The first script waits for a quorum, so the others queue behind it and could form one batch.
    with stage.cut_link(1, 2), stage.cut_link(1, 3):
        for each, call in zip(order, ["'del', 'k'", "'set', 'k', 'v'", "'get', 'k'", "'del', 'k'"], strict=True):
            each.send(script(call))
            await asyncio.sleep(0.01)
    assert [await each.read() for each in order] == [0, "+OK", "v", 1]
    assert await client.transact("SET result 1") is None, "EXEC has committed"


def test_exec_fails_after_a_script_saw_a_value_between_two_other_scripts():
    run_with_clients(check_a_value_that_exists_only_within_a_batch, via=(1,) * 4)


RULE = "EXEC fails once its connection has seen a value in a key that was absent at WATCH."
SEEN, BATCHED = check_that_a_seen_value_fails_exec, check_a_value_that_exists_only_within_a_batch
MUTANTS = [
    (SEEN, "fast_path", "pipeline:Pipeline._allows_fast_path", "or session.transaction.keys", ""),
    (SEEN, "only_writes_marked", "atomic.batch:JobBatch._evaluate", "states[key].value is not None or ", ""),
    (SEEN, "only_reads_marked", "atomic.batch:JobBatch._evaluate", " or key in response.writes", ""),
    (BATCHED, "batched", "atomic.executor:_next_batch", "job.watched is not None", "False"),
]


@pytest.mark.interpreted
@pytest.mark.parametrize(("script", "name", "target", "old", "new"), MUTANTS, ids=[each[1] for each in MUTANTS])
def test_each_mutant_is_caught(script, name, target, old, new):
    mutant = Mutant(name, RULE, f"paxoskv.frontends.redis.{target}", old, new)
    with planted(mutant), pytest.raises(AssertionError, match="EXEC has committed"):
        run_with_clients(script, via=(1, 2, 3) if script is SEEN else (1,) * 4)
