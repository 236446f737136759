"""The guide for etcd's users names calls that exist, and its examples work in both modes."""

import ast
import inspect
import re
import shlex
import subprocess
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from harness.examples import VARIABLES, transcript, with_long_timeouts
from harness.manual import code_blocks, read_page
from harness.monitoring import require_program

import paxoskv
import paxoskv.sync
from paxoskv.cli import main

pytestmark = pytest.mark.cluster("paxos", "raft")

PAGE = "docs/guides/from-etcd.md"
# Written by `etcdctl get '' --prefix -w json` of etcd 3.4: a text value, a binary one, an empty one and a leased key.
EXPORT = Path(__file__).with_name("etcd_export.json")
# The page's variables, and the methods that return such an object, with its class in each client.
CLASSES = {
    "kv": (paxoskv.Client, paxoskv.sync.BlockingClient),
    "atomic": (paxoskv.Atomic, paxoskv.sync.BlockingAtomic),
    "tx": (paxoskv.Transaction, paxoskv.sync.BlockingTransaction),
    "watch": (paxoskv.Watch, paxoskv.sync.BlockingWatch),
    "lease": (paxoskv.Lease, paxoskv.sync.BlockingLease),
    "lock": (paxoskv.Lock, paxoskv.sync.BlockingLock),
    "election": (paxoskv.Election, paxoskv.sync.BlockingElection),
    "paxoskv": (paxoskv, paxoskv.sync),
}


def equivalents():
    """Return the code in every column of the tables but the first, which is etcd's."""
    cells = re.findall(r"^\|[^|]+\|(.+)$", read_page(PAGE), re.M)
    return sorted(set(re.findall(r"`([^`]+)`", " ".join(cells))))


def resolve(node):
    """Check an expression's attributes and arguments against both clients, and return the classes of its value."""
    match node:
        case ast.Name(name):
            return CLASSES.get(name) or (getattr(paxoskv, name),)
        case ast.Attribute(owner, name):
            for each in resolve(owner):
                assigned = rf"self\.{name}(: .+)? = "
                assert hasattr(each, name) or re.search(assigned, inspect.getsource(each)), ast.unparse(node)
            return None
        case ast.Call(ast.Attribute(owner, name), arguments, keywords):
            owners = resolve(owner)
            for each in owners:
                instance = [None] if inspect.isclass(each) else []
                inspect.signature(getattr(each, name)).bind(*instance, *arguments, **{k.arg: k for k in keywords})
            return owners if owners == CLASSES["atomic"] else CLASSES.get(name)
    raise AssertionError(f"cannot check {ast.unparse(node)}")


def test_the_tables_name_existing_methods_and_arguments():
    expressions = [code for code in equivalents() if not code.startswith("paxoskv ")]
    assert expressions
    for expression in expressions:
        resolve(ast.parse(expression, mode="eval").body)


def test_the_tables_name_existing_commands_and_options():
    lines = [code for code in equivalents() if code.startswith("paxoskv ")]
    assert lines
    for line in lines:
        command, words = main, line.split()[1:]
        while isinstance(command, click.Group):
            command = command.get_command(click.Context(command), words.pop(0))
        assert command is not None, line
        known = {flag for option in command.params for flag in option.opts}
        assert {word for word in words if word.startswith("--")} - {"--"} <= known, line


@pytest.fixture
def kv(kv):
    """Leave no keys for the next test."""
    yield kv
    kv.delete_prefix("", all_keys=True)


def block_with(text, language="python"):
    [block] = [block for block in code_blocks(PAGE, language) if text in block]
    return block


def example(function):
    names = {}
    exec(with_long_timeouts(block_with(f"def {function}(")), names)
    return names[function]


def test_only_the_first_claim_succeeds(kv):
    claim = example("claim")
    assert [claim(kv, 7, "worker-a"), claim(kv, 7, "worker-b")] == ["worker-a", "worker-a"]
    assert kv.get("jobs/7/state").value == b"running"


def test_the_import_copies_every_key_without_a_lease(kv, endpoints):
    require_program("jq", "jq")
    [(line, shown)] = transcript(block_with("paxoskv import", "console"))
    convert, _, command = line.replace("etcd.json", shlex.quote(str(EXPORT))).partition(" | paxoskv ")
    lines = subprocess.check_output(convert, shell=True)
    done = CliRunner(env=VARIABLES).invoke(main, [command, "--endpoints", endpoints], input=lines)
    assert (done.exit_code, done.stdout) == (0, shown)
    assert {key: value for key, value, _ in kv.scan()} == {
        b"config/app": b'{"debug": false}',
        b"config/binary": b"\x00\xff\x10",
        b"config/empty": b"",
    }
