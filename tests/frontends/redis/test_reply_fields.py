"""Replies that clients parse have only Redis' fields. Some clients, such as go-redis, reject any other."""

import contextlib
import re
import socket
import subprocess

import pytest
import redis

from paxoskv.frontends.redis.commands import TABLE
from paxoskv.tools.local.launcher import free_ports

SINCE_7_2 = ["lib-name", "lib-ver"]
"""Set by CLIENT SETINFO, which Redis 7.0 lacks."""


@contextlib.contextmanager
def raw_client(protocol=3, **address):
    with redis.Redis(protocol=protocol, **address) as client:
        client.response_callbacks.clear()
        yield client.execute_command


def shape(reply):
    """Return a reply's field names and types, with one entry for all equal elements of a list."""
    if isinstance(reply, dict):
        return [(name, shape(value)) for name, value in reply.items()]
    return sorted({repr(shape(each)) for each in reply}) if isinstance(reply, list) else type(reply).__name__


def text_shape(reply, separator):
    pairs = [word.partition(separator) for word in reply.decode().split()]
    return [(name, bool(re.fullmatch(r"-?\d+", value))) for name, _, value in pairs]


def names_in(reply):
    if isinstance(reply, dict):
        return set(reply).union(*map(names_in, reply.values()))
    return set().union(*map(names_in, reply)) if isinstance(reply, list) else set()


def test_connection_and_server_replies_have_the_fields_of_redis(ports, port_of_7_0):
    with raw_client(port=ports[0]) as ours, raw_client(port=port_of_7_0) as theirs:
        expected = text_shape(theirs("CLIENT INFO"), "=") + [(name, False) for name in SINCE_7_2]
        assert text_shape(ours("CLIENT INFO"), "=") == expected
        assert text_shape(ours("CLIENT LIST ID", ours("CLIENT ID")), "=") == expected
        for command in ("HELLO 3", "TIME", "ROLE"):
            assert shape(ours(command)) == shape(theirs(command))
        assert ours("CONFIG GET *").keys() <= theirs("CONFIG GET *").keys()
        assert names_in(ours("COMMAND")) <= names_in(theirs("COMMAND"))
        command_names = set(ours("COMMAND LIST"))
        assert names_in(ours("COMMAND DOCS")) - command_names <= names_in(theirs("COMMAND DOCS"))
        ours_info, theirs_info = [{name for name, _ in text_shape(each("INFO"), ":")} for each in (ours, theirs)]
        assert all(name.startswith("paxoskv_") for name in ours_info - theirs_info - {"db0"})


@pytest.mark.parametrize("redis_cluster", ["gateway"], indirect=True)
def test_a_gateway_answers_as_a_standalone_redis(ports, port_of_7_0):
    commands = [f"CLUSTER {name}" + " k" * (name == "keyslot") for name in TABLE["cluster"].subcommands]
    commands += ["READONLY", "READWRITE", "ROLE", "INFO cluster", "QUIT", ""]
    answers = []
    for port in (ports[0], port_of_7_0):
        with socket.create_connection(("127.0.0.1", port), timeout=30) as line, line.makefile("rb") as replies:
            line.sendall("\r\n".join(commands).encode())
            answers.append(replies.readlines())
        with raw_client(port=port) as client:
            assert client("HELLO 3")[b"mode"] == b"standalone"
            assert b"redis_mode:standalone" in client("INFO server")
    assert answers[0] == answers[1]


@pytest.fixture
def real_cluster_port(port_of_7_0, tmp_path):
    """The port of a Redis Cluster of one node."""
    port, bus_port = free_ports(2)
    options = ["--bind", "127.0.0.1", "--port", str(port), "--cluster-port", str(bus_port), "--save", ""]
    options += ["--cluster-enabled", "yes", "--cluster-announce-ip", "127.0.0.1"]
    with subprocess.Popen(["redis-server", *options], cwd=tmp_path, stdout=subprocess.PIPE) as process:
        try:
            assert any(b"Ready to accept" in line for line in process.stdout)
            yield port
        finally:
            process.terminate()


@pytest.mark.parametrize("redis_cluster", ["paxos", "raft"], indirect=True)
def test_cluster_replies_have_the_fields_of_redis(ports, real_cluster_port):
    with raw_client(port=ports[0]) as ours, raw_client(port=real_cluster_port) as theirs:
        theirs("CLUSTER ADDSLOTSRANGE 0 16383")
        for command in ("CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER MYID"):
            assert shape(ours(command)) == shape(theirs(command))
        assert set(text_shape(ours("CLUSTER INFO"), ":")) <= set(text_shape(theirs("CLUSTER INFO"), ":"))
        line = rb"[0-9a-f]{40} [\d.]+:\d+@\d+ (myself,)?master - \d+ \d+ \d+ connected( \d+-\d+)+\n"
        for each in (ours, theirs):
            assert re.fullmatch(b"(%b)+" % line, each("CLUSTER NODES"))
