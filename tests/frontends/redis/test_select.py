"""A client that asked for another database must not reach the keys of database 0."""

import socket
import subprocess

import pytest
import redis

from paxoskv.frontends.redis.commands import TABLE

REFUSED = b"-ERR no database is selected"
WITHOUT_DATA = {
    *("ping", "echo", "select", "readonly", "auth", "hello", "client", "reset", "quit", "time", "command", "config"),
    *("info", "multi", "exec", "discard", "unwatch", "cluster", "readwrite", "script", "function", "role"),
}


def pipelined(port: int, *commands: str) -> list[bytes]:
    """Send the commands in one write, and return the lines of all replies."""
    with socket.create_connection(("127.0.0.1", port), timeout=30) as connection:
        connection.sendall("\r\n".join([*commands, "QUIT", ""]).encode())
        with connection.makefile("rb") as replies:
            return replies.read().splitlines()[:-1]


@pytest.mark.parametrize("command", ["FLUSHDB", "FLUSHALL", "SET k other", "GET k", "DEL k"])
def test_redis_cli_with_another_database_leaves_database_0_alone(
    redis_cli: str, ports: list[int], redis_client: redis.Redis, command: str
) -> None:
    """redis-cli prints the error of its SELECT and then sends the command anyway."""
    redis_client.set("k", "v")
    arguments = [redis_cli, "-h", "127.0.0.1", "-p", str(ports[0]), "-n", "1", *command.split()]
    done = subprocess.run(arguments, capture_output=True, timeout=30, check=False)
    assert redis_client.get("k") == b"v"
    assert REFUSED[1:] in done.stdout


def test_every_data_command_is_refused_after_a_failed_select(ports: list[int]) -> None:
    names = sorted(TABLE.keys() - WITHOUT_DATA - {"object"})
    commands = [name + " 1" * (abs(TABLE[name].arity) - 1) for name in names]
    commands += ["OBJECT ENCODING k", "DEL" + " k" * 10_000]
    first, *replies, last = pipelined(ports[0], "SELECT 1", *commands, "PING")
    assert (first, last) == (b"-ERR DB index is out of range", b"+PONG")
    assert [command for command, reply in zip(commands, replies, strict=True) if not reply.startswith(REFUSED)] == []


@pytest.mark.parametrize("recovery", ["SELECT 0", "RESET"])
@pytest.mark.parametrize(
    "failure", ["select 1", "SELECT -1", "SELECT x", "SELECT 4294967296", "SELECT 1 2", "MULTI\r\nSELECT 1\r\nEXEC"]
)
def test_only_commands_between_a_failed_select_and_recovery_are_refused(
    ports: list[int], failure: str, recovery: str
) -> None:
    *_, refused, _, incremented = pipelined(ports[0], "SET k 1", failure, "SET k 7", recovery, "INCR k")
    assert refused.startswith(REFUSED)
    assert incremented == b":2"


def test_select_0_in_an_aborted_transaction_changes_nothing(ports: list[int]) -> None:
    commands = ("MULTI", "SELECT 0", "UNKNOWN", "EXEC", "SET k v")
    assert pipelined(ports[0], *commands)[-1] == b"+OK"
    assert pipelined(ports[0], "SELECT 1", *commands)[-1].startswith(REFUSED)
