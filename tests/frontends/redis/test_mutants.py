"""Each safety rule of the Redis API has a scenario that fails when the rule is removed."""

import pytest
from harness.mutants import Mutant, planted

from paxoskv.core.operations import GET

INTAKE = "paxoskv.frontends.redis.intake:Intake."
WRITE = "paxoskv.frontends.redis.atomic.batch:_conditional_write"
SELECT = "After a failed SELECT, no command reaches database 0."
COMMIT = "A transaction commits only if its key is unchanged."
WATCHED = "WATCH k;MULTI;{};EXEC"
SCENARIOS = {
    Mutant(
        "select_not_recorded", SELECT, INTAKE + "_refuse", "select_failed = True", "select_failed = False"
    ): "SELECT 1;FLUSHDB",
    Mutant("select_not_checked", SELECT, INTAKE + "_admit", "spec.accesses_data", "False"): "SELECT 1;DEL k",
    Mutant("unconditional_put", COMMIT, WRITE, "version, write", "None, write"): WATCHED.format("SET k 1"),
    Mutant("unconditional_delete", COMMIT, WRITE, ", condition=version", ""): WATCHED.format("DEL k"),
    Mutant(
        "refusal_forgotten",
        "A refused command aborts its transaction.",
        INTAKE + "_refuse",
        "transaction.failed = True",
        "transaction.failed = False",
    ): "MULTI;SET k 1;SET other 1;EXEC",
}


async def keeps_the_value(server, commands, rewrites=True):
    """Run the commands, while another client may rewrite the key just before their first write."""
    values = server.host.values
    values[b"k"] = (b"kept", 1, 0)
    if rewrites:
        server.host.judge = lambda each: None if each.kind == GET else values.update({b"k": (b"kept", 2, 0)})
    reader, writer = await server.connect()
    writer.write(f"{commands};QUIT;".replace(";", "\r\n").encode())
    await reader.read()
    return values[b"k"][0] == b"kept"


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", SCENARIOS, ids=str)
async def test_the_mutant_is_caught(server, mutant):
    assert await keeps_the_value(server, SCENARIOS[mutant])
    with planted(mutant):
        assert not await keeps_the_value(server, SCENARIOS[mutant])


READS = "paxoskv.frontends.redis.commands.jobs:_keys_to_read"
FETCH = "A transaction fetches every value that it may use."
SEVERAL_KEYS = {
    Mutant("failed_set_replaces", FETCH, READS, " and len(step) == 3", ""): "MULTI;SET k 1 EX 0;EXPIRE k 99;GET o;EXEC",
    Mutant("failed_mset_replaces", FETCH, READS, " and len(step) % 2", ""): "MULTI;MSET k 1 o;EXPIRE k 99;EXEC",
    Mutant("compared_value_not_fetched", FETCH, READS, "_USES_VALUE", '{b"GET"}'): "MULTI;SET k 1 IFEQ '';GET o;EXEC",
    Mutant(
        "undeclared_key_allowed",
        FETCH,
        "paxoskv.frontends.redis.atomic.worker:CommandDraft._run_step",
        "step.keys if len(program.keys) > 1 else ",
        "",
    ): "MULTI;EXISTS k;SET o 1;EVAL \"redis.call('expire','k',99)\" 0;EXEC",
    Mutant(
        "only_first_key_watched",
        COMMIT,
        "paxoskv.frontends.redis.atomic.draft:Draft.run",
        "program.watched.items()",
        "list(program.watched.items())[:1]",
    ): "WATCH k o;SET o 1;MULTI;SET k 1;EXEC",
}


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", SEVERAL_KEYS, ids=str)
async def test_the_mutant_is_caught_with_several_keys(server, mutant):
    server.host.has_transactions = True
    assert await keeps_the_value(server, SEVERAL_KEYS[mutant], rewrites=False)
    with planted(mutant):
        assert not await keeps_the_value(server, SEVERAL_KEYS[mutant], rewrites=False)
