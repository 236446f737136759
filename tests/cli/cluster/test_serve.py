"""`paxoskv serve`: options, environment variables, startup errors and shutdown."""

import asyncio
import json
import os
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path

import click
import msgpack
import pytest
from cli.calling import PROGRAM, program
from harness.processes import started

import paxoskv.sync
from paxoskv.cli.cluster.serve import serve
from paxoskv.core.cluster.membership import Identity
from paxoskv.frontends.redis.commands.table import WINDOW
from paxoskv.paxos import ballot, register
from paxoskv.paxos.messages import Proposals
from paxoskv.paxos.records import Record
from paxoskv.server import config
from paxoskv.storage.directory import datafile
from paxoskv.storage.sqlite import SqliteStorage
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare
from paxoskv.wire import paxos

pytestmark = pytest.mark.real_start


@pytest.fixture
def base() -> int:
    return free_base_port(1)


@pytest.fixture
def file(tmp_path: Path, base: int) -> Path:
    """The cluster.toml of one node."""
    path = tmp_path / "cluster.toml"
    entry = (1, f"127.0.0.1:{base + 1}", f"127.0.0.1:{base + 101}", "node-1")
    path.write_text(config.render("c", "paxos", [entry]))
    return path


def test_a_node_runs_without_uvloop_and_says_so(tmp_path: Path, file: Path, base: int) -> None:
    # Emulates a uvloop built for another Python.
    (tmp_path / "uvloop.py").write_text('raise ImportError("undefined symbol: _PyModule_Add")')
    command = [*PROGRAM, "serve", "--config", str(file), "--node", "1"]
    with started(command, env=os.environ | {"PYTHONPATH": str(tmp_path)}, stderr=subprocess.PIPE) as node:
        assert node.stderr is not None
        warning = node.stderr.readline()
        assert " warning " in warning
        assert "slower" in warning
        assert 'reason="undefined symbol: _PyModule_Add"' in warning
        assert "event=ready" in node.stderr.readline()
        with paxoskv.sync.connect(f"127.0.0.1:{base + 1}") as kv:
            kv.put("k", "v")
            assert kv.get("k").value == b"v"
        node.send_signal(signal.SIGTERM)
        assert "event=stopped operations_unfinished=0" in node.stderr.read()
    assert node.returncode == 0


async def test_shutdown_does_not_wait_for_requests_without_a_quorum(tmp_path: Path) -> None:
    """The last node of a cluster stopped under load has no quorum to finish its requests."""
    cluster = LocalCluster(prepare(tmp_path / "data", 3, free_base_port(3), "paxos"))
    script = f"""
import sys
import paxoskv.cli, paxoskv.server.lifecycle.run
paxoskv.server.lifecycle.run.DRAIN_S_MAX = 3600.0
sys.argv = ["paxoskv", "serve", "--config", "{cluster.config.path}", "--node", "1"]
paxoskv.cli.main()
"""
    with started([sys.executable, "-c", script], stderr=subprocess.PIPE) as node:
        try:
            for number in (2, 3):
                cluster.start(number)
                cluster.wait_ready(number)
            async with paxoskv.connect(cluster.endpoints[0], timeout=600, retry_writes=False, discover=False) as kv:

                async def proposed() -> int:
                    return (await kv.status())[0]["engine"]["proposed_steps"]

                # A put that still needs a Prepare would be refused at shutdown, and not left unfinished.
                for key in map(str, range(10)):
                    await kv.put(key, "v")
                    for number in (2, 3):
                        cluster.signal(number, signal.SIGSTOP)
                    before = await proposed()
                    put = asyncio.create_task(kv.put(key, "w"))
                    await asyncio.sleep(0.3)
                    if await proposed() > before and not put.done():
                        break
                    for number in (2, 3):
                        cluster.signal(number, signal.SIGCONT)
                    await put
                for number in (2, 3):
                    cluster.kill(number)
                node.send_signal(signal.SIGTERM)
                with pytest.raises(paxoskv.OutcomeUnknown):
                    await asyncio.wait_for(put, 60)
            _, log = await asyncio.to_thread(node.communicate, timeout=60)
        finally:
            cluster.stop_all()
    assert "event=stopped operations_unfinished=" in log
    assert "operations_unfinished=0" not in log


@pytest.mark.parametrize("command", ["serve --config {} --node 1", "simulate --seeds 0", "explore"])
def test_commands_refuse_to_run_with_assertions_disabled(command: str, file: Path) -> None:
    without = [PROGRAM[0], "-O", *PROGRAM[1:], *command.format(file).split()]
    done = subprocess.run(without, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (2, "")
    assert "python -O" in done.stderr
    assert not (file.parent / "node-1").exists()


def test_the_lowest_operation_limit_fits_a_multi_key_redis_command(file: Path) -> None:
    """With a lower limit, an MSET could fail halfway even on an idle node."""
    command = [*PROGRAM, "serve", "--config", str(file), "--node", "1", "--operations-max", str(WINDOW - 1)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2
    assert "--operations-max" in done.stderr


def test_every_option_has_a_matching_environment_variable() -> None:
    for parameter in serve.params:
        if isinstance(parameter, click.Option) and not parameter.hidden:
            assert parameter.envvar == "PAXOSKV_" + parameter.opts[0].removeprefix("--").replace("-", "_").upper()


def test_a_node_can_be_configured_by_environment_variables_alone(tmp_path: Path, file: Path, base: int) -> None:
    variables = {
        "PAXOSKV_CONFIG": str(file),
        "PAXOSKV_NODE": "1",
        "PAXOSKV_DATA": str(tmp_path / "elsewhere"),
        "PAXOSKV_LISTEN_CLIENT": f"127.0.0.1:{base + 2}",
        "PAXOSKV_LISTEN_PEER": f"127.0.0.1:{base + 102}",
        "PAXOSKV_ADVERTISE_CLIENT": "outside.example:1",
        "PAXOSKV_ADVERTISE_PEER": "outside.example:2",
        "PAXOSKV_CACHE_BYTES": "64k",
        "PAXOSKV_JOURNAL_BYTES": "1m",
        "PAXOSKV_OPERATIONS_MAX": "2000",
        "PAXOSKV_LOG_LEVEL": "debug",
        "PAXOSKV_FAULT_INJECTION": "1",
    }
    command = [*PROGRAM, "serve"]
    with started(command, env=os.environ | variables, stderr=subprocess.PIPE) as node:
        assert node.stderr is not None
        *warnings, ready = [node.stderr.readline() for _ in range(4)]
        assert [line.split(" overrides ")[1].split()[0] for line in warnings] == ["data", "client", "peer"]
        assert " info node=1 event=ready client=outside.example:1 peer=outside.example:2 " in ready
        assert f' bound="127.0.0.1:{base + 2},127.0.0.1:{base + 102}" ' in ready
        assert f" data={tmp_path}/elsewhere " in ready
        with paxoskv.sync.connect(f"127.0.0.1:{base + 2}") as kv:
            kv.put("k", "v")
        node.send_signal(signal.SIGTERM)
        assert (
            node.stderr.read().splitlines()[-1].split(" ", 1)[1] == "info node=1 event=stopped operations_unfinished=0"
        )
    assert node.returncode == 0
    assert (tmp_path / "elsewhere" / "paxoskv.db").exists()


TABLES = {
    "nothing": ("", "the file lacks 'cluster'"),
    "no TOML": ("cluster =", "TOML"),
    "no nodes": ('cluster = "c"', "the file lacks 'nodes'; add a [[nodes]] table for each node"),
    "an unknown key": (
        'cluster = "c"\nnode = 1',
        "the file has an unknown setting 'node'; it takes cluster, election_timeout",
    ),
    "a wrong type": ('cluster = "c"\nnodes = 3', "'nodes' in the file is 3; it must be a [[nodes]] table"),
}


@pytest.mark.parametrize("what", TABLES)
def test_an_invalid_configuration_gives_a_one_line_error(file: Path, what: str) -> None:
    text, complaint = TABLES[what]
    file.write_text(text)
    done = program("serve", "--config", str(file), "--node", "1", "--json")
    assert done.returncode == 2
    message = done.stderr.decode()
    assert message.startswith(f"configuration: {file}")
    assert complaint in message
    assert message.count("\n") == 1
    assert json.loads(done.stdout)["error"] == "configuration"


def test_errors_for_a_missing_file_and_an_unknown_node_give_the_remedy(tmp_path: Path, file: Path) -> None:
    done = program("serve", "--config", str(tmp_path / "no.toml"), "--node", "1")
    assert done.returncode == 2
    assert b"no.toml does not exist" in done.stderr
    done = program("serve", "--config", str(file), "--node", "4")
    assert done.returncode == 2
    assert b"no node 4" in done.stderr


@pytest.mark.parametrize("row", [b"\xc1", b"\x91\xc4\x01\xc1", b"\x91\xc4\x03\x92\x00\x01", b"\x07", b"\x91\x07"])
def test_a_corrupt_journal_row_is_refused_by_name(tmp_path: Path, file: Path, row: bytes) -> None:
    data = tmp_path / "node-1"

    async def write() -> None:
        storage = await SqliteStorage.open(data, Identity("c", 1, "paxos", (1,)))
        storage.append(1, row)
        await storage.close()

    asyncio.run(write())
    done = program("serve", "--config", str(file), "--node", "1")
    message = done.stderr.decode()
    assert done.returncode == 3, message
    assert message.count("\n") == 1
    assert f"storage: {data / datafile.FILE} is damaged" in message
    assert "Restore the intact data directory" in message


async def _save(data: Path, keys: list[bytes], text: bytes) -> None:
    """Write the keys to the database, as a checkpoint would."""
    written = register.Register()
    written.value = text
    written.modified = 1 << ballot.STEP_BITS + 8 | 1 << ballot.STEP_BITS | 1
    storage = await SqliteStorage.open(data, Identity("c", 1, "paxos", (1,)))
    for key in keys:
        record = Record(key)
        record.promised, record.accepted = ballot.ballot_of(written.modified), written.modified
        record.register = register.encode(written)
        await storage.write_records([(key, record.to_blob())])
    await storage.close()


def test_corruption_found_at_run_time_stops_the_node_with_an_error(tmp_path: Path, file: Path, base: int) -> None:
    """Corruption is reported as a storage error, and corrupt data is never served."""
    data = tmp_path / "node-1"
    # The sweep starts at once. The filler keys delay it, because it pauses between pages.
    asyncio.run(_save(data, [*(b"before %d" % number for number in range(500)), b"k"], b"precious " * 10_000))
    command = [*PROGRAM, "serve", "--config", str(file), "--node", "1"]
    with started(command, stderr=subprocess.PIPE) as node:
        assert node.stderr is not None
        assert "event=ready" in node.stderr.readline()
        node.send_signal(signal.SIGSTOP)
        # Corrupt the end of the value, which the node has not read yet.
        with (data / datafile.FILE).open("r+b") as content:
            at = content.read().rindex(b"precious precious")
            content.seek(at)
            content.write(b"q")
        node.send_signal(signal.SIGCONT)
        # The sweep may find the corruption first and stop the node.
        with pytest.raises(paxoskv.PaxosKVError), paxoskv.sync.connect(f"127.0.0.1:{base + 1}", timeout=5) as kv:
            kv.get("k")
        _, log = node.communicate(timeout=60)
    assert node.returncode == 3, log
    assert 'event="damaged, the process ends"' in log
    assert "checksum of key b'k'" in log
    assert "bug" not in log
    done = program("serve", "--config", str(file), "--node", "1")
    assert done.returncode == 3
    assert b"checksum of key b'k'" in done.stderr


async def _fill_journal(data: Path, rows: int, operations: int) -> None:
    """Write a journal that takes a while to replay."""
    written = register.Register()
    written.value = b"v"
    storage = await SqliteStorage.open(data, Identity("c", 1, "paxos", (1,)))
    for number in range(1, rows + 1):
        keys = tuple(b"%d/%d" % (number, i) for i in range(operations))
        written.modified = number << ballot.STEP_BITS + 8 | 1 << ballot.STEP_BITS | 1
        columns = (keys, (written.modified,) * operations, (register.encode(written),) * operations)
        storage.append(number, msgpack.packb([paxos.CODEC.encode(Proposals(number, (), (), (), *columns))]))
    await storage.close()


# Runs `paxoskv`, which signals itself at the first audit event that meets the condition. A signal from the test could
# come too late.
SIGNAL_AT = """
import os, signal, sys
import paxoskv.cli
sent = []
def send(event, arguments):
    if not sent and {condition}:
        sent.append(True)
        os.kill(os.getpid(), {number:d})
sys.addaudithook(send)
paxoskv.cli.main()
"""


def _assert_closed_cleanly(data: Path) -> None:
    """A clean shutdown leaves an empty WAL and no WAL index."""
    wal = f"{datafile.FILE}-wal"
    assert set(os.listdir(data)) - {datafile.LOCK, "node.json", "spare-space"} == {datafile.FILE, wal, datafile.JOURNAL}
    assert (data / wal).stat().st_size == 0


@pytest.mark.parametrize("when", ["loading", "recovering"])
@pytest.mark.parametrize("signal_number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_starting_node_shuts_down_cleanly(
    tmp_path: Path, file: Path, signal_number: signal.Signals, when: str
) -> None:
    """By default SIGTERM ends a process with 143, which a supervisor takes for a failure."""
    data = tmp_path / "node-1"
    asyncio.run(_fill_journal(data, 10, 2000))
    condition = {
        "loading": "event == 'import' and callable(signal.getsignal(signal.SIGTERM))",
        "recovering": f"event == 'open' and str(arguments[0]) == {str(data / datafile.LOCK)!r}",
    }[when]
    script = SIGNAL_AT.format(condition=condition, number=signal_number)
    command = [sys.executable, "-c", script, "serve", "--config", str(file), "--node", "1"]
    with started(command, stderr=subprocess.PIPE) as node:
        _, log = node.communicate(timeout=60)
    assert node.returncode == 0, log
    assert "event=ready" not in log
    if when == "recovering":
        assert log.splitlines()[-1].endswith("event=stopped operations_unfinished=0")
    _assert_closed_cleanly(data)


@pytest.mark.parametrize(
    "where", ["weakref.ref(obj, stop)", "type('T', (), {'x': type('S', (), {'__set_name__': stop})()})"]
)
def test_a_signal_during_imports_stops_the_node(tmp_path: Path, where: str) -> None:
    """An exception from a signal handler would be swallowed inside the import system's callbacks."""
    script = f"""
import os, signal, sys, weakref
import paxoskv.cli, paxoskv.cli.cluster.serve

def stop(*_):
    os.kill(os.getpid(), signal.SIGTERM)

def meet():
    obj = {{1}}
    held = {where}
    del obj

paxoskv.cli.cluster.serve.check_asserts = meet
sys.argv = ["paxoskv", "serve", "--config", "goes-on.toml", "--node", "1"]
paxoskv.cli.main()
"""
    done = subprocess.run(
        [sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_a_node_can_be_stopped_while_journal_io_hangs_during_startup(tmp_path: Path, file: Path) -> None:
    """The event loop itself must never wait for the disk."""
    script = f"""
import os, sys, threading
import paxoskv.cli

def hang(descriptor):
    if os.readlink(f"/proc/self/fd/{{descriptor}}").endswith("{datafile.JOURNAL}"):
        print("hangs", flush=True)
        threading.Event().wait()

os.fsync = os.fdatasync = hang
sys.argv = ["paxoskv", "serve", "--config", "{file}", "--node", "1"]
paxoskv.cli.main()
"""
    with started([sys.executable, "-c", script], stdout=subprocess.PIPE, stderr=subprocess.PIPE) as node:
        assert node.stdout is not None
        assert node.stdout.readline() == "hangs\n"
        node.send_signal(signal.SIGTERM)
        _, log = node.communicate(timeout=60)
    assert "ready: the disk hangs" in log


def test_a_node_that_cannot_listen_closes_its_storage(tmp_path: Path, file: Path, base: int) -> None:
    """Otherwise the next start would expect a WAL that does not exist."""
    with socket.create_server(("127.0.0.1", base + 201)):
        for _ in range(2):
            done = program("serve", "--config", str(file), "--node", "1", "--listen-http", f"127.0.0.1:{base + 201}")
            assert done.returncode == 2
            assert b"Address already in use" in done.stderr
    _assert_closed_cleanly(tmp_path / "node-1")


def test_a_node_says_which_port_it_cannot_listen_on(file: Path, base: int) -> None:
    done = program("serve", "--config", str(file), "--node", "1", "--listen-client", "192.0.2.1:1", "--insecure")
    assert done.returncode == 2
    assert b"client port 192.0.2.1:1" in (done.stderr)
    assert b"--listen-client" in done.stderr
    done = program(
        "serve", "--config", str(file), "--node", "1", "--listen-client", "no-such-host.invalid:1", "--insecure"
    )
    assert done.returncode == 2
    assert b"cannot be listened on: Unknown error" not in done.stderr
    assert b"client port no-such-host.invalid:1" in done.stderr
    done = program("serve", "--config", str(file), "--node", "1", "--listen-peer", "nowhere")
    assert done.returncode == 2
    assert b"--listen-peer is 'nowhere'" in done.stderr


def test_huge_numbers_and_deep_nesting_are_configuration_errors(file: Path) -> None:
    for text in ("epoch = " + "9" * 5000, "x = " + "[" * 100_000):
        file.write_text(text)
        done = program("serve", "--config", str(file), "--node", "1")
        assert done.returncode == 2
        assert b"TOML: " in done.stderr
    done = program("serve", "--config", str(file), "--node", "1", "--cache-bytes", "9" * 5000)
    assert done.returncode == 2


def test_a_too_low_descriptor_limit_is_refused(file: Path) -> None:
    """A low descriptor limit must not produce a negative connection limit."""
    command = f"ulimit -n 100; exec {shlex.join(PROGRAM)} serve --config {file} --node 1"
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2
    assert "100 files open" in done.stderr


@pytest.mark.skipif(sys.platform != "linux", reason="threads are made too large for Linux's limit on address space")
@pytest.mark.parametrize("threads", [0, 1, 2])
def test_a_low_thread_limit_is_not_reported_as_a_bug(file: Path, threads: int) -> None:
    limits = f"ulimit -s {4 << 20} -v {(threads + 1) * 4 << 20}"
    command = f"{limits} || exit 99; exec {shlex.join(PROGRAM)} serve --config {file} --node 1"
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, timeout=60, check=False)
    if done.returncode == 99:
        pytest.skip("stacks may not be so large here")
    assert done.returncode == 2
    assert "no more threads" in done.stderr


@pytest.mark.parametrize("closed", ["<&-", ">&-", "2>&-"])
def test_a_node_without_a_standard_stream_shuts_down_cleanly(file: Path, base: int, closed: str) -> None:
    """libuv aborts when it closes a descriptor below 3."""
    command = f"exec {shlex.join(PROGRAM)} serve --config {file} --node 1 {closed}"
    with started(["bash", "-c", command], stderr=subprocess.DEVNULL) as node:
        with paxoskv.sync.connect(f"127.0.0.1:{base + 1}", timeout=30) as kv:
            kv.put("k", "v")
        node.send_signal(signal.SIGTERM)
    assert node.returncode == 0


def test_a_trace_is_not_appended_to_another_kind_of_file(file: Path) -> None:
    """Appending a trace to cluster.toml would keep every node from starting."""
    before = file.read_text()
    done = program("serve", "--config", str(file), "--node", "1", "--trace", str(file))
    assert done.returncode == 2
    assert b"not a trace" in done.stderr
    assert file.read_text() == before
