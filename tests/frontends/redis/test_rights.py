"""Every Redis command, without a login and with too few rights, on a real node."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from paxoskv.core.system_keys import USERS_KEY
from paxoskv.frontends.redis.commands import TABLE
from paxoskv.wire.security.users import Rights

USERS = {
    "root": Rights(admin=True),
    "reader": Rights(read=(b"k",)),
    "writer": Rights(write=(b"k",)),
    "copier": Rights(read=(b"",), write=(b"own",)),
    "default": Rights(read=(b"own",), write=(b"own",)),
}
COMMANDS = [each for parent in TABLE.values() for each in parent.subcommands.values() or [parent]]
SCRIPT = "return redis.call('incr', KEYS[1])"


@pytest.fixture
def root(address):
    with redis.Redis(*address, username="root", password="pw", protocol=3) as client:
        client.flushall()
        client.set("k", 7)
        yield client


def send(address, *commands):
    """Pipeline the commands, and return the first word of each reply line."""
    with socket.create_connection(address, timeout=60) as connection, connection.makefile("r") as replies:
        connection.sendall("\r\n".join([*commands, "QUIT", ""]).encode())
        return [line.split()[0] for line in replies][:-1]


def not_refused(address, root, login, specs, code):
    """Call each command on the key k, and return the names of those that do not fail with this code."""
    digest = root.script_load(SCRIPT)
    commands = []
    for spec in specs:
        arguments = ["k", "1", "1"][: abs(spec.arity) - spec.words]
        if spec.has_movable_keys:
            arguments = [digest if "sha" in spec.name else f'"{SCRIPT}"', "1", "k"]
        commands.append(" ".join([*spec.name.split("|"), *arguments, *["PERSIST"] * (spec.name == "getex")]))
    replies = send(address, login, *commands)[1:]
    return {spec.name for spec, reply in zip(specs, replies, strict=True) if reply != code}


def test_every_command_needs_a_login(address, root):
    specs = [spec for spec in COMMANDS if spec.name not in ("auth", "reset", "quit")]
    assert not not_refused(address, root, "AUTH root wrong", specs, "-NOAUTH")


def test_every_key_command_needs_its_rights(address, root):
    keyed = [spec for spec in COMMANDS if spec.first_key]
    writes = [spec for spec in keyed if "readonly" not in spec.flags and spec.name != "watch"]
    assert not not_refused(address, root, "AUTH pw", keyed, "-NOPERM")
    assert not not_refused(address, root, "AUTH reader pw", writes, "-NOPERM")
    assert root.get("k") == b"7"
    blind = {"set", "setex", "psetex", "mset", "del", "unlink", "expire", "pexpire", "expireat", "pexpireat"}
    assert not_refused(address, root, "AUTH writer pw", keyed, "-NOPERM") == blind | {"delex"}


@pytest.mark.parametrize("value", ["7", "8", '""'])
def test_a_comparison_needs_the_read_right(address, root, value):
    commands = [f"SET k 1 IFEQ {value}", f"DELEX k IFEQ {value}", f"DELIFEQ k {value}"]
    assert send(address, "AUTH writer pw", *commands) == ["+OK", *["-NOPERM"] * 3]
    assert root.get("k") == b"7"


def test_server_commands_need_the_admin_right(address, root):
    specs = [spec for spec in COMMANDS if "admin" in spec.flags or "flush" in spec.name]
    assert not not_refused(address, root, "AUTH pw", specs, "-NOPERM")


def test_a_user_sees_and_changes_only_permitted_keys(address, root):
    with redis.Redis(*address, password="pw") as client:
        assert client.pipeline().set("own", 1).eval(SCRIPT, 1, "own").execute() == [True, 2]
        assert client.keys() == list(client.scan_iter()) == [client.randomkey()] == [b"own"]
        assert client.dbsize() == 1
        for attempt in (
            lambda: client.mset({"own": 0, "k": 0}),
            lambda: client.delete(*["own"] * 10_000, "k"),
            client.pipeline().get("k").execute,
            client.pipeline().set("k", 0).execute,
            lambda: root.eval("return redis.call('get', KEYS[1])", 1, USERS_KEY),
        ):
            with pytest.raises(redis.exceptions.NoPermissionError):
                attempt()
    assert root.mget("own", "k") == [b"2", b"7"]


def test_rights_are_checked_for_every_key_before_any_changes(address, root):
    root.set("own", 1)
    write_second = "redis.call('set', KEYS[1], 0) return redis.call('set', KEYS[2], 0)"
    with redis.Redis(*address, password="pw") as client:
        for attempt in (
            client.pipeline().set("own", 0).get("k").execute,
            lambda: client.eval(write_second, 2, "own", "k"),
            lambda: client.copy("k", "own", replace=True),
            lambda: client.rename("own", "k"),
            lambda: client.msetnx({"own2": 0, "k2": 0}),
            lambda: root.eval("return 1", 2, "own", USERS_KEY),
            lambda: root.mset({"own": 0, USERS_KEY: 0}),
        ):
            with pytest.raises(redis.exceptions.NoPermissionError):
                attempt()
    with redis.Redis(*address, username="copier", password="pw") as client:
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.eval(write_second, 2, "own", "k")
        assert client.copy("k", "own2")
        assert client.pipeline().get("k").incr("own2").execute() == [b"7", 8]
    with redis.Redis(*address, username="writer", password="pw") as client:
        assert client.mset({"k1": 1, "k2": 2})
    assert root.mget("own", "own2", "k", "k2") == [b"1", b"8", b"7", b"2"]


def test_pipelined_commands_run_as_the_user_who_sent_them(address, root):
    expected = [
        ("HELLO 3 AUTH root wrong", "-WRONGPASS"),
        ("AUTH reader pw", "+OK"),
        ("EVAL \"return redis.call('strlen', KEYS[1])\" 1 k", ":1"),
        ("INCR k", "-NOPERM"),
        ("AUTH root pw", "+OK"),
        ("STRLEN k", ":1"),
        ("INCR k", ":8"),
        ("RESET", "+RESET"),
        ("GET k", "-NOAUTH"),
    ]
    assert send(address, *[command for command, _ in expected]) == [reply for _, reply in expected]


def test_scripts_that_wait_for_one_key_keep_their_own_rights(address, root):
    def increment(user):
        return send(address, f"AUTH {user} pw", *[f'EVAL "{SCRIPT}" 1 k'] * 20)[1:].count("-NOPERM")

    with ThreadPoolExecutor(6) as pool:
        assert list(pool.map(increment, ["root", "reader", "default"] * 2)) == [0, 20, 20] * 2
    assert root.get("k") == b"47"


def test_another_users_cursor_shows_only_readable_keys(address, root):
    root.mset({"a1": 1, "a2": 1, "z": 1})
    cursor, _ = root.scan(0, count=1)
    with redis.Redis(*address, username="reader", password="pw") as reader:
        assert reader.scan(cursor, count=10) == (0, [b"k"])
