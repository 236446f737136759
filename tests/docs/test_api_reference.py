"""The references of the Python clients and their errors are current, and what they show is true."""

import inspect
import re
import subprocess
import sys

import griffe
import pytest
from harness.api_reference import Reference, anchor, qualify
from harness.examples import with_long_timeouts
from harness.manual import assert_generated, example, read_page

import paxoskv
import paxoskv.sync
from paxoskv.core.errors import PaxosKVError, all_errors

ASYNCIO_PAGE = "docs/reference/python-api.md"
ERRORS_PAGE = "docs/reference/errors.md"
DOCUMENTED_ENDPOINTS = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403"


def methods(names):
    return qualify(Client=names)


COMPACT = ["View", "ViewTransaction", "ViewAtomic", "ViewWatch", "ViewLease"]
COMPACT += ["Codec", "JsonCodec", "MsgpackCodec", "TextCodec"]
GROUPS = {
    "connecting": ["connect", "Client", "Client.close", "Call"],
    "operations": [*methods("get put delete cas swap incr append update"), "Entry", "Swapped", "Counter", "Appended"],
    "expiry": methods("expire persist ttl"),
    "bulk": [*methods("scan get_many put_many delete_many delete_prefix"), "Found"],
    "transactions": [*methods("snapshot atomic transact"), "Atomic", "Atomic.commit", "ActionResult", "Transaction"],
    "watches": ["Client.watch", "Watch", "Event"],
    "locks": ["Client.lock", "Client.semaphore", "Lock", "Semaphore"],
    "jobs": ["Client.once_per", "Client.last_run", "JobRun"],
    "elections": ["Client.election", "Election"],
    "leases": ["Client.lease", "Lease", "LeaseLoss"],
    "views": ["Client.view", "View", "ViewEntry", "ViewItem", *COMPACT[1:]],
    "status": ["Client.status"],
}
BRIEF = qualify(
    Atomic="get put delete expire persist cas incr append swap",
    Transaction="put delete",
    Watch="close aclose",
    Election="resign leader",
)
IMPLIED = [
    # The section "Conventions" states these once.
    r" timeout: Seconds (allowed|to wait|to wait for the nodes), or `None` for the client's default\.$",
    r" timeout: Seconds to wait(, from 0 up)?\. `None` waits without limit\.$",
    r" ttl: Seconds until (the|each) key expires[^.]*\. `None` (and `math.inf` remove|removes) any TTL\.$",
    r" (keep_ttl|if_version): ",
    r" ConditionFailed: The key's version is not `if_version`\.$",
    r"^Client.put value: ",
    # So do the entry of `Client`, and the introduction to bulk operations.
    r" BadRequest: (`\w+`[^.]* is out of range|`keys` is a single key instead of an iterable of keys)\.$",
    r"^Client.\w+_many timeout: ",
    # The signature and the first sentence say as much.
    r"^Client.(swap|incr|append|atomic|lock|semaphore|lease|view) Returns: ",
    r": The (bytes to add|bytes that the keys start with|key that is to expire)\.$",
    r"^Client.put_many items: ",
]
ERRORS = [error.__name__ for error in (PaxosKVError, *all_errors())]
DESCRIBED_BY_HAND = dict.fromkeys(["Data", "Value", "Seconds", "__version__"], "#conventions")


def asyncio_reference(groups=GROUPS):
    elsewhere = DESCRIBED_BY_HAND | {name: f"errors.md{anchor(name)}" for name in ERRORS}
    return Reference("paxoskv", groups, elsewhere, compact=COMPACT, implied=IMPLIED, brief=BRIEF)


def hierarchy_rows(error, stem="", branch=""):
    built_in = "".join(f" (also {base.__name__})" for base in error.__bases__[1:])
    flags = ["yes" if flag else "no" for flag in (error.definite, error.retryable)]
    yield (f"{stem}{branch}{error.__name__}{built_in}", error.code, *flags)
    stem += {"": "    ", "├── ": "│   ", "└── ": "    "}[branch]
    subclasses = [each for each in all_errors() if each.__bases__[0] is error]
    for each in subclasses:
        yield from hierarchy_rows(each, stem, "└── " if each is subclasses[-1] else "├── ")


def test_the_hierarchy_matches_the_classes():
    rows = [("Exception", "code", "definite", "retryable"), *hierarchy_rows(PaxosKVError, branch="└── ")]
    assert len(rows) == 1 + len(ERRORS)
    lines = [f"{name:<42}{code:<23}{definite:<10}{retryable}" for name, code, definite, retryable in rows]
    assert_generated(ERRORS_PAGE, "hierarchy", "\n".join(["```text", *lines, "```"]))


@pytest.mark.parametrize("name", [name for name in paxoskv.sync.__all__ if name != "connect"])
def test_blocking_methods_have_the_arguments_and_defaults_of_the_asyncio_ones(name):
    def arguments(cls):
        generator_methods = ("send", "throw", "asend", "athrow", "aclose", "lost_error")
        return {
            method: [(each.name, each.kind, each.default) for each in inspect.signature(function).parameters.values()]
            for method, function in inspect.getmembers(cls, inspect.isfunction)
            if not method.startswith("_") and method not in generator_methods
        }

    assert arguments(getattr(paxoskv.sync, name)) == arguments(getattr(paxoskv, name.removeprefix("Blocking")))


def test_the_pages_match_the_docstrings():
    client = asyncio_reference()
    for group in GROUPS:
        assert_generated(ASYNCIO_PAGE, group, client.render(group))
    errors = Reference("paxoskv", {"classes": ERRORS}, client.links_from_elsewhere("python-api.md"))
    # The hierarchy shows the bases, which is all that a declaration would add.
    assert_generated(ERRORS_PAGE, "classes", re.sub(r"```python\nclass .*\n```\n\n", "", errors.render("classes")))


def test_the_blocking_connect_only_adds_wait():
    ours, theirs = (inspect.signature(module.connect).parameters for module in (paxoskv.sync, paxoskv))
    defaults = {name: each.default for name, each in theirs.items()}
    assert {name: each.default for name, each in ours.items()} == defaults | {"wait": True}


def test_the_generator_rejects_an_incomplete_reference(monkeypatch):
    with pytest.raises(AssertionError, match=r"in no group: \['Lease', 'LeaseLoss'\]"):
        asyncio_reference(GROUPS | {"leases": []})
    reference = asyncio_reference()
    for name, text, problem in [
        ("Client.get", None, "no docstring"),
        ("Client.get", "Read.\n\nArgs:\n    key: The key.", "parameter timeout is not described"),
        ("Client.get", "Read.\n\nArgs:\n    name: The key.", "there is no parameter name"),
        ("Client.put", "See `Client.get`.", "parameter value is not described"),
        ("Entry", "A state.", "attribute version is not described"),
    ]:
        item = reference.find(name)
        with monkeypatch.context() as patch:
            patch.setattr(item, "docstring", text and griffe.Docstring(text, parent=item))
            with pytest.raises(AssertionError, match=f"{name}: {problem}"):
                reference.render("operations")


@pytest.mark.parametrize("title", ["Returns", "Yields"])
def test_the_generator_keeps_the_text_before_a_colon(monkeypatch, title):
    reference = asyncio_reference()
    item = reference.find("Election.observe")
    text = f"Follow.\n\n{title}:\n    Two things: one,\n    and another.\n\nRaises:\n    ValueError: Never."
    monkeypatch.setattr(item, "docstring", griffe.Docstring(text, parent=item))
    assert f"**{title}:** Two things: one, and another." in reference.render_description("Election.observe")


@pytest.mark.parametrize(
    "program", [example(ASYNCIO_PAGE, "users/ada"), example(ASYNCIO_PAGE, "staff/ada")], ids=["asyncio", "blocking"]
)
def test_the_example_prints_what_its_comment_shows(program, endpoints):
    assert DOCUMENTED_ENDPOINTS in program
    command = [sys.executable, "-c", with_long_timeouts(program).replace(DOCUMENTED_ENDPOINTS, endpoints)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == re.findall(r"print\(.*\)  # (.*)", program)


async def test_the_status_has_the_listed_fields(endpoints):
    fields = dict(re.findall(r"^\| `(\w+)` \| `(int|str|list|float)` \|", read_page(ASYNCIO_PAGE), re.M))
    assert fields
    async with paxoskv.connect(endpoints, timeout=30) as kv:
        status = next(each for each in await kv.status() if each["up"])
    assert {name: type(status[name]).__name__ for name in fields} == fields


async def test_a_lost_lock_must_be_released_before_it_is_acquired_again(endpoints):
    async with paxoskv.connect(endpoints, timeout=30) as kv:
        lock = kv.lock("reference/lock")
        assert (lock.token, await lock.wait_lost(), await lock.release()) == (0, True, False)
        first = await lock.acquire()
        await kv.delete("reference/lock")
        assert await lock.wait_lost()
        with pytest.raises(paxoskv.BadRequest):
            await lock.acquire()
        assert not await lock.release()
        assert await lock.acquire() > first
        await lock.release()


async def test_a_lock_timeout_in_an_outage_belongs_to_both_classes(unused_tcp_port):
    kv = paxoskv.connect(f"127.0.0.1:{unused_tcp_port}")
    try:
        with pytest.raises(paxoskv.LockTimeout) as caught:
            await kv.lock("lock", timeout=0.01).acquire()
    finally:
        await kv.close()
    assert isinstance(caught.value, paxoskv.NotReached)
    assert (caught.value.code, caught.value.retryable) == ("lock-timeout", True)
