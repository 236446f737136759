"""The order in which a connection's commands start, the steps that they form, and what a failure does to the rest."""

import asyncio

import pytest
from harness.mutants import Mutant, planted
from harness.waiting import eventually_async

from paxoskv.core import errors
from paxoskv.core.operations import GET, TRANSACTION
from paxoskv.core.results import Result
from paxoskv.frontends.redis.commands.table import failure
from paxoskv.frontends.stalls import AFTER_FAILED_COMMAND

NOT_SENT = failure(AFTER_FAILED_COMMAND).decode().strip()
SCRIPT = "EVAL \"return redis.call('incr',KEYS[1])\" 1"


@pytest.fixture
def host(server):
    server.host.has_transactions = True
    return server.host


async def send(server, commands):
    """Deliver commands, separated by semicolons, in one piece. Return a task for the lines of their replies."""
    count = len(server.connections)
    reader, _ = await server.connect()
    await eventually_async(lambda: len(server.sessions.open) > 0 and len(server.connections) > count)
    await eventually_async(lambda: server.connections[-1] in server.sessions.connections)
    server.connections[-1].data_received(f"{commands};QUIT;".replace(";", "\r\n").encode())

    async def read():
        return (await reader.read()).decode().splitlines()[:-1]

    return asyncio.create_task(read())


async def replies_to(server, commands):
    return await (await send(server, commands))


async def overtakes(server, commands):
    """Whether `late` is written while the commands on `slow` wait."""
    host = server.host
    host.values.pop(b"late", None)
    host.held_keys.add(b"slow")
    replies = await send(server, commands)
    for _ in range(50):
        await asyncio.sleep(0)
    is_written = b"late" in host.values
    host.release()
    assert not [line for line in await replies if line.startswith("-")]
    assert b"late" in host.values
    return is_written


@pytest.mark.parametrize(
    "earlier",
    ["SET slow 1", "GET slow", "DEL slow", "MGET a slow", "MSET a 1 slow 1", "WATCH slow", f"{SCRIPT} slow"],
)
@pytest.mark.parametrize("later", ["SET late 1", "DEL late;INCR late", "MSET b 1 late 1", "MULTI;INCR late;EXEC"])
async def test_no_command_overtakes_another_by_default(server, host, earlier, later):
    assert not await overtakes(server, f"{earlier};{later}")


@pytest.mark.parametrize(
    ("commands", "is_concurrent"),
    [
        ("SET slow 1;SET late 1", True),
        ("GET slow;INCR slow;DEL late;INCR late", True),
        (f"{SCRIPT} slow;MULTI;INCR late;EXEC", True),
        ("MGET a b;SET slow 1;SET late 1", True),
        ("SET slow 1;MSET a 1 late 1", False),
        ("MGET a slow;SET late 1", False),
        ("SET slow 1;MGET a b;SET late 1", False),
        ("SET slow 1;MULTI;INCR a;INCR b;EXEC;SET late 1", False),
        ("SET slow 1;DBSIZE;SET late 1", False),
    ],
)
async def test_in_key_order_only_a_command_without_a_single_key_is_a_barrier(server, host, commands, is_concurrent):
    assert await overtakes(server, f"CLIENT ORDER KEY;{commands}") == is_concurrent


@pytest.mark.parametrize(
    ("serial", "commands", "is_concurrent"),
    [
        (True, "CLIENT ORDER KEY;CLIENT ORDER FULL;SET slow 1", False),
        (True, "CLIENT ORDER KEY;RESET;SET slow 1", False),
        (True, "SET slow 1;CLIENT ORDER KEY", False),
        (False, "SET slow 1", True),
        (False, "CLIENT ORDER FULL;SET slow 1", False),
        (False, "CLIENT ORDER FULL;RESET;SET slow 1", True),
        (False, "SET slow 1;CLIENT ORDER FULL", False),
    ],
)
async def test_a_connection_chooses_its_order_until_reset(server, host, serial, commands, is_concurrent):
    server.sessions.serial = serial
    assert await overtakes(server, f"{commands};SET late 1") == is_concurrent


# Steps.


def record_requests(host):
    """Return a list that gets a line for each request to the host, with its distinct keys."""
    requests, submit, begin = [], host.submit, host.begin

    def record(verb, keys):
        requests.append(f"{verb} {b''.join(sorted(set(keys))).decode()}")

    def record_operations(operations, *arguments, **options):
        if operations:
            record("read" if operations[0].kind == GET else "write", [each.key for each in operations])
        submit(operations, *arguments, **options)

    def record_transaction(transaction, *arguments):
        record("lock", transaction.keys)
        begin(transaction, *arguments)

    host.submit, host.begin = record_operations, record_transaction
    return requests


LONG = 20
"""A line with this many steps is worth a batch."""


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ("SET a 1;SET b 1", "write a;write b"),
        ("GET a;SET b 1", "read a;write b"),
        ("GET a;STRLEN a;" * LONG, "read a"),
        ("INCR a;" * LONG, "write a"),
        ("INCR a;EXPIRE a 99;" * LONG, "lock a"),
        ("SET a 1;SET b 1;" * LONG, "lock ab"),
        ("GET a;GET b;" * LONG, "read ab;read ab"),
        ("GET a;INCR b;" * LONG, "read a;lock b"),
        ("INCR a;GET a;" * LONG, "read a;write a"),
        ("GET a;SETNX b 1;" * LONG, "read ab;lock b"),
        ("MGET a b", "read ab;read ab"),
        ("DEL a b", "lock ab"),
        ("MSET a 1 b 1;MSET c 1 d 1;" * LONG, "lock abcd"),
        (f"GET a;{SCRIPT} b;" * LONG, "read a;lock b"),
        ("SET a 1;SET b 1;" * LONG + "GETV c;SET d 1", "lock ab;read c;write d"),
        ("SET a 1;SET b 1;" * LONG + "SET c 1 PXAT 1;SET d 1", "lock ab;write c;write d"),
    ],
    ids=lambda value: value and value[:24],
)
@pytest.mark.parametrize("is_remote", [False, True], ids=["node", "gateway"])
async def test_a_line_takes_few_steps_and_locks_only_what_it_writes(server, host, is_remote, commands, expected):
    host.is_remote = is_remote
    requests = record_requests(host)
    assert not [line for line in await replies_to(server, commands) if line.startswith("-")]
    assert ";".join(requests) == expected


async def test_writes_to_one_key_leave_together_only_as_far_as_they_fit_into_a_batch(server, host):
    sizes, submit = [], server.sessions.executor.submit
    server.sessions.executor.submit = lambda host, segment: (sizes.append(segment.size), submit(host, segment))
    assert await replies_to(server, f"SET a {'v' * 60_000};" * 30) == ["+OK"] * 30
    assert 120_000 < max(sizes) <= 512 * 1024


async def test_without_transactions_a_long_line_runs_one_command_at_a_time(server):
    requests = record_requests(server.host)
    await replies_to(server, "SET a 1;GET b;" * LONG)
    assert requests == ["write a", "read b"] * LONG


async def test_without_checks_a_batch_also_locks_the_keys_that_it_reads(server, host):
    host.has_checks = False
    requests = record_requests(host)
    await replies_to(server, "GET a;INCR b;" * LONG)
    assert requests == ["lock ab"]


async def test_a_batch_runs_again_if_a_key_that_it_has_read_changes(server, host):
    host.values[b"a"] = b"old", 1, 0
    host.held_keys.add(b"b")
    replies = await send(server, "GET a;INCR b;" * LONG)
    await eventually_async(lambda: host.transactions)
    host.values[b"a"] = b"new", 2, 0
    host.release()
    assert await replies == [line for count in range(LONG) for line in ("$3", "new", f":{count + 1}")]


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        # A batch ends after 1 MiB of replies, and when its results no longer fit into one answer.
        ("GET large;INCR a;" * LONG, [line for n in range(LONG) for line in ("$400000", "x" * 400_000, f":{n + 1}")]),
        ("INCR a;INCR b;" * 128, [f":{count // 2 + 1}" for count in range(256)]),
    ],
    ids=["large replies", "many numbers"],
)
async def test_the_calls_that_a_batch_gives_back_run_once_and_in_order(server, host, commands, expected):
    host.values[b"large"] = b"x" * 400_000, 1, 0
    is_right = await replies_to(server, commands) == expected
    assert is_right
    assert len(host.transactions) > 1


async def test_a_batch_of_reads_returns_all_the_large_values_that_it_has_read(server, host):
    host.values |= {b"%d" % number: (b"x" * 200_000, 1, 0) for number in range(LONG)}
    assert len(await replies_to(server, ";".join([f"GET {number}" for number in range(LONG)]))) == 2 * LONG
    assert host.submitted == 2 * LONG


async def test_an_error_in_a_batch_is_only_that_commands_reply(server, host):
    replies = await replies_to(server, "SET text x;" + "INCR a;INCR text;" * LONG)
    assert replies[1::2] == [f":{count + 1}" for count in range(LONG)]
    assert set(replies[2::2]) == {"-ERR value is not an integer or out of range"}


# Commands on several keys.


def on_keys(name, count):
    return " ".join([name, *[f"{number} v" if name == "MSET" else str(number) for number in range(count)]])


@pytest.mark.parametrize(("name", "reply"), [("MSET", "+OK"), ("DEL", ":{}"), ("UNLINK", ":{}")])
@pytest.mark.parametrize(("count", "transactions"), [(1000, 1), (1001, 0)])
async def test_a_write_to_1000_keys_is_one_transaction(server, host, name, reply, count, transactions):
    host.values |= {b"%d" % number: (b"old", 1, 0) for number in range(count)}
    assert await replies_to(server, on_keys(name, count)) == [reply.format(count)]
    assert [value for value, _, _ in host.values.values()] == [b"v" if name == "MSET" else None] * count
    assert len(host.transactions) == transactions


@pytest.mark.parametrize("name", ["MGET", "EXISTS", "TOUCH"])
@pytest.mark.parametrize(("count", "seen"), [(2, 2), (1000, 2), (1001, 1)])
async def test_a_read_of_1000_keys_never_sees_half_of_a_write(server, host, name, count, seen):
    last = b"%d" % (count - 1)

    def write_both_before_the_last_read(operation):
        if operation.key == last and not host.values:
            host.values |= dict.fromkeys((b"0", last), (b"v", 1, 0))

    host.judge = write_both_before_the_last_read
    replies = await replies_to(server, on_keys(name, count))
    assert (replies.count("v") if name == "MGET" else int(replies[0][1:])) == seen


async def test_only_mget_is_limited_by_the_size_of_the_values(server, host):
    large = bytes(1024 * 1024)
    host.values |= {b"%d" % number: (large, 1, 0) for number in range(100)}
    refused, *counts = await replies_to(server, ";".join([on_keys(name, 100) for name in ("MGET", "EXISTS", "DEL")]))
    assert refused.startswith("-ERR the reply exceeds the limit of 67108864 bytes")
    assert counts == [":100", ":100"]


async def test_the_values_that_a_batch_holds_count_against_the_output_budget(server, host):
    budget = host.resources.output_budget
    budget.bytes_max = 4 << 20
    host.values |= {b"%d" % number: (bytes(1 << 20), 1, 0) for number in range(4)}
    host.held_keys.add(b"slow")
    first = await send(server, "SET slow 1;SET a 1;" * LONG + "STRLEN 0;STRLEN 1;STRLEN 2;STRLEN 3")
    await eventually_async(lambda: host.transactions)
    assert budget.used_bytes == 4 << 20
    assert (await replies_to(server, on_keys("MGET", 4)))[0].startswith("-OVERLOADED")
    host.release()
    await first
    assert budget.used_bytes == 0


# Failures (G6).


def fail(host, error, key=b"page"):
    host.judge = lambda each: Result(error.status, b"because", 0) if each.key == key else None


@pytest.mark.parametrize("error", [errors.Unavailable, errors.Overloaded, errors.OutcomeUnknown])
@pytest.mark.parametrize("first", ["SET page 1", "GET page", "MSET page 1 z 1", "MGET page z", f"{SCRIPT} page"])
@pytest.mark.parametrize("write", ["SET pointer 1", "DEL pointer other", f"{SCRIPT} pointer", "FLUSHALL"])
async def test_the_writes_behind_a_failure_are_refused_and_reads_still_run(server, host, error, first, write):
    host.values[b"pointer"] = b"0", 1, 0
    fail(host, error)
    # GETV keeps the commands out of one batch.
    failed, *_, refused, _, value = await replies_to(server, f"{first};GETV a;{write};GET pointer")
    assert failed.startswith(("-UNAVAILABLE", "-OVERLOADED", "-UNKNOWN"))
    assert refused.startswith("-UNAVAILABLE")
    assert refused.endswith("was not sent")
    assert value == "0"


async def test_a_write_that_is_sent_after_the_error_reply_runs(server, host):
    fail(host, errors.Unavailable)
    reader, writer = await server.connect()
    for command, reply in [(b"SET page 1", b"-UNAVAILABLE because"), (b"SET pointer 1", b"+OK")]:
        writer.write(command + b"\r\n")
        assert await reader.readline() == reply + b"\r\n"


@pytest.mark.parametrize("error", [errors.BadRequest, errors.PermissionDenied])
async def test_a_commands_own_fault_refuses_nothing(server, host, error):
    fail(host, error)
    assert (await replies_to(server, "SET page 1;NOPE;SET pointer 1"))[-1] == "+OK"


async def test_in_key_order_a_failure_refuses_no_write_to_another_key(server, host):
    fail(host, errors.Unavailable)
    assert (await replies_to(server, "CLIENT ORDER KEY;SET page 1;MGET a b;SET pointer 1"))[-1] == "+OK"


async def test_an_unknown_outcome_applies_to_the_writes_of_its_batch_and_no_others(server, host):
    host.judge = lambda each: Result(errors.OutcomeUnknown.status, b"because", 0) if each.kind == TRANSACTION else None
    replies = await replies_to(server, "SET a 1;GET b;" * LONG + "GETV b;SET c 1")
    assert set(replies[: 2 * LONG : 2]) == {"-UNKNOWN because"}
    assert {line.split()[0] for line in replies[1 : 2 * LONG : 2]} == {"-UNAVAILABLE"}
    assert replies[-1] == NOT_SENT


async def test_a_read_that_fails_with_another_connections_write_refuses_the_writes_behind_it(server, host):
    host.values[b"large"] = b"x" * 600_000, 1, 0
    host.held_keys.add(b"a")
    others = [await send(server, "MSET a 1 b 1") for _ in range(2)]
    # This joins the second MSET, but their batch ends among the large replies.
    replies = await send(server, "GET large;GET c;" * LONG + "SET a 2")

    def fail_the_second_transaction(operation):
        is_second = operation.kind == TRANSACTION and len(host.transactions) == 2
        return Result(errors.OutcomeUnknown.status, b"because", 0) if is_second else None

    host.judge = fail_the_second_transaction
    host.release()
    assert await asyncio.gather(*others) == [["+OK"], ["-UNKNOWN because"]]
    lines = await replies
    assert (lines[0].split()[0], lines[-1]) == ("-UNAVAILABLE", NOT_SENT)


async def test_a_batch_that_is_cut_short_does_not_fail_on_the_key_of_a_command_that_it_has_dropped(server, host):
    """That error belonged to no command, and the queue of a bulk batch then never answered again."""
    host.values[b"large"] = b"x" * 600_000, 1, 0
    first_read = [None]

    def fail_the_later_reads(operation):
        if operation.key != b"page":
            return None
        return first_read.pop() if first_read else Result(errors.Unavailable.status, b"because", 0)

    host.judge = fail_the_later_reads
    writes = ";".join([f"SET {number} v" for number in range(LONG)])
    replies = await send(server, "STRLEN large;" * 3 + f"GET page;{writes}")
    await eventually_async(replies.done)
    assert replies.result() == [":600000"] * 3 + ["-UNAVAILABLE because"] + [NOT_SENT] * LONG


async def test_a_command_that_cannot_start_refuses_only_the_writes_behind_it(server, host):
    host.is_time_known = False
    *before, failed, behind, read = await replies_to(server, "SET a 1;SET b 1;SET page 1 EX 9;SET pointer 1;EXISTS b")
    assert failed.startswith("-UNAVAILABLE")
    assert (before, behind, read) == (["+OK", "+OK"], NOT_SENT, ":1")


INTAKE = "paxoskv.frontends.redis.intake:Intake."
PIPELINE = "paxoskv.frontends.redis.pipeline:Pipeline."
G6 = "The writes behind a failure are refused."
FAILURES = {
    Mutant("failure_ignored", G6, PIPELINE + "_record_failure", "self._refuse_writes_after(error.status)", "pass"): (
        "SET page 1;SET pointer 1"
    ),
    Mutant("refusal_ignored", G6, PIPELINE + "_start_step", "self.stalls.refuse_writes()", "pass"): (
        "SET a 1 EX 9;SET pointer 1"
    ),
    Mutant("order_changes_early", G6, INTAKE + "_must_wait", "_CHANGES_RULES", "rights.CHANGES_USER"): (
        "SET page 1;SET pointer 1;CLIENT ORDER KEY"
    ),
}


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", FAILURES, ids=str)
async def test_a_mutant_that_writes_the_pointer_to_a_lost_page_is_caught(server, host, mutant):
    host.is_time_known = False
    fail(host, errors.Unavailable)
    assert NOT_SENT in await replies_to(server, FAILURES[mutant])
    assert b"pointer" not in host.values
    with planted(mutant):
        await replies_to(server, FAILURES[mutant])
    assert b"pointer" in host.values
