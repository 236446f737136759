"""WATCH of an absent key that is created and deleted again, mostly against real nodes in virtual time."""

import asyncio
import itertools

import pytest
from harness.mutants import Mutant, planted
from harness.scripted_redis import Client, run_with_clients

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


SET_AND_DELETE = "redis.call('set', KEYS[1], 1) redis.call('del', KEYS[1])"
CHANGES = {
    "one by one": ["SET k 1", "DEL k"],
    "in a batch on one key": ["SET k 1", "GET k", "GETDEL k"] * 10,
    "in a run on one key": ["SET k 1", "DEL k"] * 10,
    "in a run on two keys": ["SET k 1", "INCR other", "DEL k"] * 10,
    "in a batch on two keys": ["SETNX k 1", "GET other", "DEL k"] * 10,
    "by commands on two keys": ["MSET k 1 other 1", "DEL k other"],
    "in a transaction": ["MULTI", "SET k 1", "DEL k", "EXEC"],
    "in a script on one key": [["EVAL", SET_AND_DELETE, 1, "k"]],
    "in a script on two keys": [["EVAL", SET_AND_DELETE, 2, "k", "other"]],
}
WAIT = "GETV other"
"""Joins no batch, so the commands behind it collect and form one."""
BODIES = [["SET result 1"], ["SET k 2"], ["GET k"], []]


async def check_that_a_change_fails_exec(_stage, client, other, _):
    for name, commands in CHANGES.items():
        for body in BODIES:
            await client("WATCH k")
            await other(WAIT, *commands)
            assert await client.transact(*body) is None, f"EXEC has committed {body} after a change {name}"
            if "MULTI" not in commands:
                replies = await client("WATCH k", *commands, "MULTI", *body, "EXEC")
                assert replies[-1] is None, f"EXEC has committed {body} after its own change {name}"


@both_modes
def test_exec_fails_if_the_key_was_set_and_deleted(mode):
    run_with_clients(check_that_a_change_fails_exec, mode)


@both_modes
def test_exec_succeeds_if_only_other_keys_have_changed(mode):
    async def script(_stage, client, other, _):
        mixed = ["DEL k", "INCR other", "GET k", "SET third 1", "DEL third", "SET k 1 XX"]
        for commands, body in itertools.product([mixed, ["DEL k", "INCR other"]], BODIES):
            busy = [WAIT, *commands * 10]
            await client("DEL k", "WATCH k")
            await other(*busy)
            assert await client.transact(*body) is not None, (commands, body)
            assert (await client("DEL k", "WATCH k", *busy, "MULTI", *body, "EXEC"))[-1] is not None, (commands, body)

    run_with_clients(script, mode)


@both_modes
def test_exec_succeeds_if_its_connection_has_only_seen_the_key_absent(mode):
    async def script(_stage, client, other, _):
        for command in READS:
            await other("SET k 1", "DEL k", "SET other 1")
            await client("WATCH k", command)
            assert await client.transact("SET result 1") == ["+OK"], command

    run_with_clients(script, mode)


def test_an_absent_busy_flag_protects_the_data():
    async def script(_stage, client, other, _):
        await other("SET data 1")
        assert await client("WATCH busy", "GET busy", "GET data") == ["+OK", None, "1"]
        await other("SET busy 1 NX", "INCR data", "DEL busy")
        assert await client.transact("SET copy 1") is None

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


RULE = "EXEC fails if a key that was absent at WATCH has been set and deleted."
MUTANTS = [
    ("stamp_not_compared", "atomic.batch:Batch._read", "not is_unchanged(stamp, found[key].seen)", "False"),
    ("no_trace_in_a_transaction", "atomic.runs:actions_of", "if key in absent:", "if False:"),
    ("no_trace_on_one_key", "atomic.batch:Batch._commit_one_key", "and states[key].value is None", "and False"),
]


@pytest.mark.interpreted
@pytest.mark.parametrize(("name", "target", "old", "new"), MUTANTS, ids=[each[0] for each in MUTANTS])
def test_each_mutant_is_caught(name, target, old, new):
    mutant = Mutant(name, RULE, f"paxoskv.frontends.redis.{target}", old, new)
    with planted(mutant), pytest.raises(AssertionError, match="EXEC has committed"):
        run_with_clients(check_that_a_change_fails_exec)


@pytest.mark.parametrize("command", READS + WRITES, ids=lambda command: str(command)[:20])
@pytest.mark.parametrize("has_value", [False, True])
async def test_without_stamps_exec_fails_if_its_connection_has_seen_a_value(server, command, has_value):
    """A gateway gets no stamps from the nodes of release 0.6.0."""
    host = server.host
    host.is_remote, host.has_transactions, host.has_checks = True, True, False
    client, other = Client(*await server.connect()), Client(*await server.connect())
    await client("SET other 1", "WATCH k")
    if has_value:
        await other("SET k 1")
    await client(command)
    await other("DEL k")
    assert (await client.transact("SET result 1") is None) == (has_value or command in WRITES)
