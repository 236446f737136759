"""`serve --trace`: contents, size limits and failures."""

import asyncio
import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import redis
from harness.processes import running_cluster

import paxoskv
from paxoskv import sync
from paxoskv.runtime.logs import NodeLog
from paxoskv.server.monitoring.tracing import TraceFile, TraceRecorder
from paxoskv.tools.film import make_reel
from paxoskv.tools.local.launcher import free_base_port, prepare
from paxoskv.wire.trace import merging, reading


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_live_cluster_can_be_filmed(tmp_path: Path, mode: str) -> None:
    traces = tmp_path / "traces"
    traces.mkdir()
    with (
        running_cluster(tmp_path / "cluster", 3, "--trace", str(traces), mode=mode) as cluster,
        sync.connect(cluster.endpoints) as kv,
    ):
        for number in range(20):
            kv.put("apple", b"%d" % number)
        assert kv.get("apple").value == b"19"
        kv.put("pear", "green")
        for endpoint in cluster.endpoints:
            # The home skips phase 1, so write through every node to get a Prepare into the trace.
            with sync.connect(endpoint, discover=False) as other:
                other.put("pear", "green")
        assert [found.key for found in kv.scan()] == [b"apple", b"pear"]
        cluster.kill(2)
        kv.put("apple", "last")
        cluster.start(2)
        cluster.wait_ready(2)
    merged = merging.merge([reading.read(path) for path in sorted(traces.iterdir())])
    counts = Counter(event["e"] for event in merged)
    assert counts["call"] == counts["return"] >= 24
    scans = [event["call"] for event in merged if event["e"] == "call" and event["kind"] == "scan"]
    pages = [event["value"] for event in merged if event["e"] == "return" and event["call"] in scans]
    assert pages == ["apple pear"]
    assert counts["crash"] == 1
    assert counts["start"] == 4
    # The only lost messages are those to the killed node and those sent before the links were up.
    assert counts["receive"] > 0.5 * counts["send"]
    assert counts["commit"] > 20
    assert [event["t"] for event in merged] == sorted(event["t"] for event in merged)
    sent = {event["frame"]: event["t"] for event in merged if event["e"] == "send"}
    assert all(event["t"] >= sent[event["frame"]] for event in merged if event["e"] == "receive")
    reel = make_reel(merged)
    assert set(reel.keys) >= {"apple", "pear"}
    states = [event for event in reel.events if event[0] == "state" and event[5] == "last"]
    assert {event[1] for event in states} >= {1, 3}
    if mode == "raft":
        assert "leader" in {event[2] for event in reel.events if event[0] == "node"}
    else:
        assert [event[3] for event in reel.events if event[0] == "chosen"][-1] == "last"
        kinds = {message["kind"] for message in reel.messages}
        assert {"Prepare", "Promised", "Accept", "Accepted"} <= kinds


def test_redis_commands_are_traced(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path / "cluster", 1, "--trace", str(tmp_path)) as cluster,
        redis.Redis(port=cluster.config.node(1).client.port) as redis_client,
    ):
        assert (
            redis_client.set("k", "1"),
            redis_client.incr("k"),
            redis_client.mget("k", "none"),
            redis_client.dbsize(),
        ) == (True, 2, [b"2", None], 1)
        assert cluster.stop(1) == 0
    [path] = [path for path in tmp_path.iterdir() if path.is_file()]
    kinds = [event["kind"] for event in merging.merge([reading.read(path)]) if event["e"] == "call"]
    assert kinds == ["put", "incr", *["get"] * 4, "scan"]  # MGET reads its keys twice.


@pytest.mark.parametrize("mode", ["paxos", "raft"])
async def test_transactions_are_traced_as_clients_see_them_and_step_by_step(tmp_path: Path, mode: str) -> None:
    (traces := tmp_path / "traces").mkdir()
    with running_cluster(tmp_path / "cluster", 2, "--trace", str(traces), mode=mode) as cluster:
        first, second = (paxoskv.connect(each, discover=False, timeout=60) for each in cluster.endpoints)
        async with first, second, asyncio.timeout(120):
            met = {}
            while not (met.get("refused_writes") and met.get("locked_reads")):
                commits = [first.atomic().put("a", "x").put("b", "y").commit() for _ in range(3)]
                committing = asyncio.gather(*commits)
                while not committing.done():
                    await asyncio.gather(second.put("b", "plain"), second.get("a"))
                await committing
                met = (await second.status())[0]["transactions"]
            await second.get("a")
    merged = merging.merge([reading.read(path) for path in sorted(traces.iterdir())])
    returns = {event["call"]: event for event in merged if event["e"] == "return" and event["outcome"] == "ok"}
    seen = {False: set(), True: set()}
    for call in merged:
        if call["e"] == "call" and call["key"] in ("a", "b") and (end := returns.get(call["call"])):
            seen[call.get("internal", False)].add((call["kind"], call["argument"], end["status"], end["value"]))
    assert seen[False] - {("get", None, 0, None)} == {
        ("transaction", "a b", 0, None),
        ("put", "plain", 0, None),
        ("get", None, 0, "x"),
    }
    assert {each[:3] for each in seen[True]} >= {
        ("acquire", "as anchor", 0),
        ("acquire", "under anchor a", 0),
        ("commit", "= x, b = y", 10),
        ("release", "= y", 0),
        ("retry", "put plain", 0),
    }
    assert {each[3] for each in seen[True]} <= {None, "", "x", "y", "plain"}
    guards = {event[7].partition(";")[0] for event in make_reel(merged).events if event[0] == "state" and event[7:]}
    assert guards >= {"locked by node 1 as anchor, committed", "locked by node 1 under anchor a"}


def test_injected_faults_are_traced(tmp_path: Path) -> None:
    from paxoskv.client.nodes.dialing import open_connection

    with running_cluster(tmp_path / "cluster", 1, "--fault-injection", "--trace", str(tmp_path)) as cluster:

        async def inject() -> None:
            address = cluster.nodes[1].config.client
            connection = await open_connection(address.host, address.port, 5.0, lambda *_: None)
            await connection.inject_fault("disk-stall", True)
            await connection.inject_fault("disk-stall", False)
            await connection.inject_fault("clock-jump", 2.0)
            connection.close()

        asyncio.run(inject())
    events = [event for event in reading.read(tmp_path / "node-1.jsonl") if event["e"] in ("fault", "heal")]
    assert [(event["e"], event["kind"]) for event in events] == [
        ("fault", "disk-stall"),
        ("heal", "disk-stall"),
        ("fault", "clock-jump"),
        ("heal", "clock-jump"),
    ]


def test_an_unwritable_trace_is_refused_by_name(tmp_path: Path) -> None:
    from paxoskv.core.errors import ConfigurationError

    with (
        pytest.raises(ConfigurationError, match=r"trace .* cannot be written"),
        running_cluster(tmp_path / "cluster", 1, "--trace", str(tmp_path / "nowhere" / "file")),
    ):
        pass


def test_rotation_bounds_the_size_and_keeps_the_newest_events(tmp_path: Path) -> None:
    path = tmp_path / "trace.jsonl"
    begun = []
    file = TraceFile(path, 2000, lambda: begun.append(path.read_text()))
    for number in range(1000):
        file.write(f'{{"number":{number}}}')
        file.end_iteration()
    file.close()
    assert len(begun) > 5
    older, newer = path.with_name("trace.jsonl.1"), path
    assert older.stat().st_size + newer.stat().st_size < 2100
    numbers = [json.loads(line)["number"] for line in older.read_text().splitlines() + newer.read_text().splitlines()]
    assert numbers == list(range(numbers[0], 1000))


@pytest.mark.parametrize("torn", ["", '{"t":1,"e":"com', '{"t":1e-09,"e":"' + "{" * 10_000])
def test_a_line_that_a_killed_process_left_unfinished_is_cut_off(tmp_path: Path, torn: str) -> None:
    path = tmp_path / "trace.jsonl"
    whole = '{"t":0.5,"e":"begin"}\n'
    path.write_text(whole + torn)
    file = TraceFile(path, 1 << 20, lambda: None)
    file.write('{"b":2}')
    file.end_iteration()
    file.close()
    assert path.read_text() == whole + '{"b":2}\n'
    path.write_text(torn)
    TraceFile(path, 1 << 20, lambda: None).close()
    assert path.read_text() == ""


@pytest.mark.parametrize("content", [b'{"precious": 1}', b'{"t":1,"value":2}\n', b"{\x9c\x01\x02PXKJ" + bytes(4096)])
def test_a_file_that_only_resembles_a_trace_is_left_unchanged(tmp_path: Path, content: bytes) -> None:
    """One journal in 256 starts with the same byte."""
    path = tmp_path / "precious"
    path.write_bytes(content)
    with pytest.raises(OSError, match="not a trace"):
        TraceFile(path, 1 << 20, lambda: None)
    assert path.read_bytes() == content


def test_a_full_disk_ends_the_trace_and_not_the_node(capfd: pytest.CaptureFixture[str]) -> None:
    begin = {"mode": "paxos", "cluster": "c", "nodes": [1], "node": 1, "incarnation": 1}
    recorder = TraceRecorder(Path("/dev/full"), 1 << 20, log := NodeLog(1, "info"), begin)
    recorder.events.crashed(1)
    recorder.end_iteration()
    recorder.close()
    assert log.flush(60)
    assert "the trace ends" in capfd.readouterr().err


@pytest.mark.interpreted
def test_nothing_is_traced_unless_asked(tmp_path: Path) -> None:
    script = f"""
import asyncio, os, signal, sys
import paxoskv.cli, paxoskv.server.lifecycle.run

class Seen(paxoskv.server.lifecycle.run.Node):
    def start(self):
        print(type(self.driver.engine).__name__)
        super().start()
        asyncio.get_running_loop().call_soon(os.kill, os.getpid(), signal.SIGTERM)

paxoskv.server.lifecycle.run.Node = Seen
sys.argv = ["paxoskv", "serve", "--config", "{prepare(tmp_path, 1, free_base_port(1), None).path}", "--node", "1"]
paxoskv.cli.main()
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True, timeout=60) == "PaxosEngine\n"


def test_only_the_owner_can_read_a_trace_and_its_rotated_file(tmp_path):
    file = TraceFile(tmp_path / "trace", 2, lambda: None)
    file.write("a secret value")
    file.end_iteration()
    file.close()
    assert [each.stat().st_mode & 0o077 for each in tmp_path.iterdir()] == [0, 0]
