"""Each safety rule of the Redis API has a scenario that fails when the rule is removed."""

import pytest
from harness.mutants import Mutant, planted

from paxoskv.core.operations import GET

PIPELINE = "paxoskv.server.redis.pipeline:Pipeline."
WRITE = "paxoskv.server.redis.atomic.executor:_Batch._write"
SELECT = "After a failed SELECT, no command reaches database 0."
COMMIT = "A transaction commits only if its key is unchanged."
WATCHED = "WATCH k;MULTI;{};EXEC"
SCENARIOS = {
    Mutant(
        "select_not_recorded", SELECT, PIPELINE + "_refuse", "select_failed = True", "select_failed = False"
    ): "SELECT 1;FLUSHDB",
    Mutant("select_not_checked", SELECT, PIPELINE + "_admit", "spec.accesses_data", "False"): "SELECT 1;DEL k",
    Mutant(
        "select_not_checked_on_fast_path", SELECT, PIPELINE + "_allows_fast_path", "or session.select_failed", ""
    ): "SELECT 1;SET k 1",
    Mutant("unconditional_put", COMMIT, WRITE, "state.value, read.version", "state.value"): WATCHED.format("SET k 1"),
    Mutant("unconditional_delete", COMMIT, WRITE, ", condition=read.version", ""): WATCHED.format("DEL k"),
    Mutant(
        "refusal_forgotten",
        "A refused command aborts its transaction.",
        PIPELINE + "_refuse",
        "transaction.failed = True",
        "transaction.failed = False",
    ): "MULTI;SET k 1;SET other 1;EXEC",
}


async def keeps_the_value(server, commands):
    """Run the commands while another client rewrites the key just before their first write."""
    values = server.host.values
    values[b"k"] = (b"kept", 1, 0)
    server.host.judge = lambda operation: None if operation.kind == GET else values.update({b"k": (b"kept", 2, 0)})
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
