"""Transactions on real clusters: the guide's examples, the blocking client, and the largest sizes."""

import json
import os
import re
import shlex
import threading
import warnings

import pytest
from click.testing import CliRunner
from harness.manual import example

import paxoskv
import paxoskv.sync
from paxoskv.cli import main
from paxoskv.core import transaction
from paxoskv.core.limits import Limits

pytestmark = pytest.mark.cluster("paxos", "raft")
GUIDE = "docs/guides/transactions.md"
VALUE_MAX = Limits().value_bytes_max


def examples(is_blocking):
    writes = [example(GUIDE, "def register"), example(GUIDE, "def transfer"), example(GUIDE, "def publish")]
    program, names = "\n".join([*writes, example(GUIDE, "def total")]), {}
    exec(re.sub(r"\b(async|await) ", "", program) if is_blocking else program, names)
    return names


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_the_guides_examples_work_in_both_clients(endpoints, blocking_kv, is_blocking):
    async def build_report():
        return "done"

    async with paxoskv.connect(endpoints, timeout=60) as asynchronous:

        async def call(name, *arguments):
            function = examples(is_blocking)[name]
            return function(blocking_kv, *arguments) if is_blocking else await function(asynchronous, *arguments)

        blocking_kv.atomic().delete("emails/a@example.com").delete("users").delete("report").put("ada", "9").delete(
            "bob"
        ).commit()
        assert await call("register", "ada", "a@example.com") == "registered"
        assert await call("register", "bob", "a@example.com") == "a@example.com belongs to ada"
        assert await call("transfer", "ada", "bob", 5) == 4
        with pytest.raises(ValueError, match="insufficient"):
            await call("transfer", "ada", "bob", 5)
        assert await call("total", ["ada", "bob", "nobody"]) == 9
        await call("publish", (lambda: "done") if is_blocking else build_report)
    assert [entry.value for entry in blocking_kv.snapshot(["users", "bob", "report"])] == [b"1", b"5", b"done"]


async def test_the_guides_handler_tells_contention_from_a_failed_check(endpoints):
    names = {"paxoskv": paxoskv}
    exec(example(GUIDE, "def status_of"), names)
    async with paxoskv.connect(endpoints, timeout=60) as kv:

        async def always_overtaken(tx):
            await tx.get(key := f"busy/{os.urandom(4).hex()}")
            await kv.incr(key)
            tx.put(key, "0")

        calls = [
            kv.atomic().put("open", "yes").commit(),
            kv.atomic().check("open", value="no").put("open", "").commit(),
            kv.transact(always_overtaken, timeout=2),
        ]
        assert [await names["status_of"](call) for call in calls] == [200, 409, 503]


def test_the_guides_command_prints_what_is_shown(endpoints):
    command, shown = example(GUIDE, "$ paxoskv txn").split("\n", 1)
    arguments = [*shlex.split(command)[2:], "--endpoints", endpoints, "--timeout", "60"]
    printed = CliRunner().invoke(main, arguments).stdout
    assert re.sub(r"\d{2,}", "V", printed) == re.sub(r"\d{2,}", "V", shown)
    again = CliRunner().invoke(main, [*arguments, "--json"])
    assert (again.exit_code, json.loads(again.stdout)["key"]) == (1, "stock")


def test_threads_lose_no_update_and_run_their_functions_themselves(kv):
    def add(tx):
        callers.add(threading.current_thread())
        for key in ("t/a", "t/b"):
            tx.put(key, str(int(tx.get(key) or 0) + 1))

    callers = set()
    threads = [threading.Thread(target=lambda: [kv.transact(add) for _ in range(3)]) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert ([entry.value for entry in kv.snapshot(["t/a", "t/b"])], callers) == ([b"12", b"12"], set(threads))


def test_an_interrupted_or_async_function_changes_nothing(kv):
    def interrupted(tx):
        tx.put("i", "1")
        raise KeyboardInterrupt

    async def asynchronous(tx):
        tx.put("i", "1")

    with pytest.raises(KeyboardInterrupt):
        kv.transact(interrupted)
    with pytest.raises(paxoskv.BadRequest, match="cannot run an async function"):
        kv.transact(asynchronous)
    assert kv.get("i").value is None


def test_a_forked_child_commits_by_itself_but_not_under_its_parents_lock(kv):
    election = kv.election("f/leader", ttl=600)
    election.campaign()
    with kv.lock("f/lock", ttl=600) as lock, kv.lease(600) as lease:
        lease.put("f/lease", "")
        plain, fenced = kv.atomic().incr("f/n"), kv.atomic().check_lock(lock).incr("f/n", 10)
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            child = os.fork()
        if not child:
            try:
                plain.commit()
                fenced.commit()
            except paxoskv.BadRequest as error:
                os._exit("forked" not in str(error))
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        assert fenced.check_lease(lease, "f/lease").check_lock(election).commit()[1].value == 11
    election.resign()


def test_a_transaction_may_have_1000_keys(kv):
    keys, builder = [b"k/%04d" % number for number in range(transaction.KEYS_MAX)], kv.atomic()
    for key in keys:
        builder.put(key, key * 100)
    versions = [result.version for result in builder.commit()]
    assert kv.snapshot(keys) == [(key * 100, version) for key, version in zip(keys, versions, strict=True)]
    kv.transact(lambda tx: [tx.delete(key) for key in keys if tx.get(key)], keys=keys)
    assert list(kv.scan("k/")) == []


def test_the_largest_value_and_the_largest_decision_fit_on_one_anchor(kv):
    anchor, limit = os.urandom(VALUE_MAX), transaction.bytes_max(VALUE_MAX)
    version, rest = kv.put("l/a", anchor), os.urandom(limit - VALUE_MAX - 80)
    kv.atomic().check("l/a", version=version).put("l/b", anchor).put("l/c", rest).commit()
    assert [kv.get(key).value for key in ("l/a", "l/b", "l/c")] == [anchor, anchor, rest]
    kv.atomic().put("l/a", anchor[::-1]).put("l/c", rest[::-1]).commit()
    assert [entry.value for entry in kv.snapshot(["l/a", "l/c"])] == [anchor[::-1], rest[::-1]]
    with pytest.raises(paxoskv.BadRequest, match=r"return at most \d+ bytes"):
        kv.atomic().get("l/a").get("l/b").delete("l/c").commit()
    with pytest.raises(paxoskv.BadRequest, match="may write at most"):
        kv.atomic().persist("l/a").persist("l/b").delete("l/c").commit()
    assert kv.delete_many(["l/a", "l/b", "l/c"]) == [True] * 3
