"""`paxoskv demo` passes on a correct cluster and detects injected data loss."""

import json
import re
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from check import reading_reports
from cli.calling import PROGRAM, program
from harness.processes import started

import paxoskv
from paxoskv.check import History, Operation, Recorder, check, read
from paxoskv.check import Verdict as Judgement
from paxoskv.cli.lab.demo import list_problems
from paxoskv.tools.local import demo
from paxoskv.tools.local.demo import Ledger, Verdict
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare


def test_a_pause_and_a_kill_cause_no_errors_and_lose_nothing(tmp_path, monkeypatch):
    for name in ("PAXOSKV_TLS_CA", "PAXOSKV_USER", "PAXOSKV_PASSWORD"):
        monkeypatch.setenv(name, "of-another-cluster")
    done = program("demo", "--seconds", "2.5", "--clients", "12", "--json", "--dir", str(tmp_path / "demo"))
    assert done.returncode == 0, done.stderr.decode()
    found = json.loads(done.stdout)
    assert (found["lost"], found["applied_twice"]) == (0, 0)
    assert found["writes_acknowledged"] > 100
    assert found["keys_read_back"] > 50
    assert found["operations_by_kind"].keys() == {"append", "cas", "get", "incr", "put"}
    assert (found["node_paused"], found["node_killed"], found["errors"]) == (2, 2, {})
    assert found["slowest_call_ms"] > found["p50_ms"]
    by_fault = found["slowest_call_ms_by_fault"]
    assert (list(by_fault), max(by_fault.values())) == (["none", "pause", "kill", "restart"], found["slowest_call_ms"])
    assert found["operations_per_second"] <= 510
    assert b"node 2 killed with SIGKILL" in done.stderr
    assert found["verdict"] == "ok"
    assert Path(found["report"]) == tmp_path / "demo" / "report.html"
    page = reading_reports.read(Path(found["report"]))
    assert page.data["operations"] == page.data["operations_shown"] == found["history_operations"]
    assert [fault["kind"] for fault in page.data["faults"]] == ["pause", "kill"]
    with (tmp_path / "demo" / "history.jsonl").open("rb") as file:
        history = read(file)
    # The history has every successful operation, and a read of every key through every node.
    assert len(history) >= found["operations"] + 3 * found["keys_read_back"]
    again = program("demo", "--dir", str(tmp_path / "demo"))
    assert again.returncode == 2
    assert b"holds a cluster already" in again.stderr


SUMMARY = """\
errors        N in N calls
slowest call  N ms (median N ms)
  no fault    N ms
  pause       N ms
  kill        N ms
  restart     N ms
lost writes   N of N acknowledged; N applied twice
history       linearizable
"""


def test_the_demo_ends_with_its_summary(tmp_path):
    def without_figures(text):
        # A stalled machine can cause errors, which the first line then lists.
        return re.sub(r"\d[\d,.]*", "N", re.sub(r" calls \(.*", " calls", text))

    done = program("demo", "--seconds", "1", "--clients", "3", "--out", str(tmp_path))
    assert done.returncode == 0, done.stderr.decode()
    assert SUMMARY in without_figures(done.stdout.decode())


def test_a_failed_start_leaves_no_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    base = free_base_port(1)
    with LocalClusterOn(base, tmp_path / "occupant"):
        done = program("demo", "--nodes", "1", "--base-port", str(base), "--out", str(tmp_path))
    assert done.returncode == 2
    assert b"Address already in use" in done.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["occupant"]


def test_a_closed_output_pipe_leaves_no_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    command = [*PROGRAM, "demo", "--seconds", "1", "--clients", "3", "--out", str(tmp_path / "out")]
    with started(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.stdout.close()
        assert process.wait(60) == 141
    assert not list(tmp_path.glob("paxoskv-demo-*"))


class LocalClusterOn:
    """A cluster of one node on these ports."""

    def __init__(self, base: int, folder: Path) -> None:
        self.cluster = LocalCluster(prepare(folder, 1, base, None))

    def __enter__(self) -> LocalClusterOn:
        self.cluster.start_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.cluster.stop_all()


Sabotage = Callable[[paxoskv.Client, Ledger], Awaitable[object]]


def _unknown(key: bytes, token: bytes) -> Sabotage:
    async def record_unknown(kv: paxoskv.Client, ledger: Ledger) -> None:
        ledger.unknown[key].add(token)

    return record_unknown


SABOTAGE: dict[str, tuple[Sabotage, int, int]] = {
    "nothing": (lambda kv, ledger: kv.get("own/0/0"), 0, 0),
    "a put is lost": (lambda kv, ledger: kv.delete("own/0/0"), 1, 0),
    "an older value is back": (lambda kv, ledger: kv.put("own/0/0", "0-1"), 1, 0),
    "an increment is lost": (lambda kv, ledger: kv.incr("counter/0", -1), 1, 0),
    "a counter is lost": (lambda kv, ledger: kv.delete("counter/0"), 2, 0),
    "an increment happened twice": (lambda kv, ledger: kv.incr("counter/0"), 0, 1),
    "an append is lost": (lambda kv, ledger: kv.put("list/0/0", "0-5 "), 1, 0),
    "an append happened twice": (lambda kv, ledger: kv.append("list/0/0", "0-5 "), 0, 1),
    "an append that nobody asked for": (lambda kv, ledger: kv.append("list/0/0", "9-9 "), 0, 1),
}


@pytest.mark.parametrize("what", SABOTAGE)
async def test_the_comparison_detects_lost_and_duplicated_writes(cluster: LocalCluster, what: str) -> None:
    """Each case corrupts the data between the acknowledged writes and the final reads."""
    sabotage, lost, applied_twice = SABOTAGE[what]
    async with paxoskv.connect(cluster.endpoints) as kv:
        verdict = await _compare_after(kv, cluster, sabotage)
    assert (verdict.lost, verdict.applied_twice) == (lost, applied_twice)
    assert verdict.keys == 3
    assert verdict.intact is (what == "nothing")
    assert len(verdict.sentences) == (what != "nothing")


@pytest.mark.parametrize(
    ("key", "token", "happens"),
    [
        (b"own/0/0", b"0-9", lambda kv: kv.put("own/0/0", "0-9")),
        (b"counter/0", b"0-9", lambda kv: kv.incr("counter/0")),
        (b"list/0/0", b"0-9", lambda kv: kv.append("list/0/0", "0-9 ")),
    ],
)
async def test_a_write_of_unknown_outcome_may_have_happened(
    cluster: LocalCluster, key: bytes, token: bytes, happens: Callable[[paxoskv.Client], Awaitable[object]]
) -> None:
    async with paxoskv.connect(cluster.endpoints) as kv:
        assert (await _compare_after(kv, cluster, _unknown(key, token))).intact

        async def unknown_and_done(kv: paxoskv.Client, ledger: Ledger) -> None:
            await _unknown(key, token)(kv, ledger)
            await happens(kv)

        assert (await _compare_after(kv, cluster, unknown_and_done)).intact


async def _compare_after(kv: paxoskv.Client, cluster: LocalCluster, sabotage: Sabotage) -> Verdict:
    """Make a few acknowledged writes, run the sabotage, then compare the cluster with the ledger."""
    ledger = Ledger()
    await kv.put("own/0/0", "0-2")
    ledger.last_put[b"own/0/0"] = b"0-2"
    await kv.put("counter/0", "2")
    ledger.acknowledged[b"counter/0"] = {b"0-3", b"0-4"}
    await kv.put("list/0/0", "0-5 0-6 ")
    ledger.acknowledged[b"list/0/0"] = {b"0-5", b"0-6"}
    await sabotage(kv, ledger)
    return await demo.compare(cluster.endpoints, ledger)


def test_problems_on_any_key_are_listed() -> None:
    operations = [Operation(at, 1, "put", b"own/%d" % at, 0.0, 1.0, "ok", b"v") for at in range(50)]
    assert list_problems(Verdict(), check(History(operations))) == []
    operations.append(Operation(50, 1, "get", b"own/49", 2.0, 3.0, "ok", None, None, b"w"))
    about_key, in_all = list_problems(Verdict(), check(History(operations)))
    assert about_key.startswith('"own/49": Get by client 1')
    assert in_all == "the history is NOT linearizable"
    assert list_problems(Verdict(lost=1, sentences=["it is gone"]), check(History(operations[:50]))) == [
        "it is gone",
        "acknowledged writes are missing or doubled",
    ]


async def test_final_reads_are_part_of_the_history(cluster: LocalCluster) -> None:
    """An acknowledged write that no node has must make the history non-linearizable."""

    async def record_lost_write(kv: paxoskv.Client, ledger: Ledger) -> None:
        with ledger.history.call(client=1, kind="put", key="own/0/0", value="0-2") as call:
            call.returned()
        await kv.delete("own/0/0")
        histories.append(ledger.history)

    histories: list[Recorder] = []
    async with paxoskv.connect(cluster.endpoints) as kv:
        await _compare_after(kv, cluster, record_lost_write)
    assert check(histories[0].history()).verdict is Judgement.ILLEGAL


def test_an_unwritable_directory_is_refused_before_the_load(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    done = program("demo", "--out", str(tmp_path / "file" / "out"))
    assert done.returncode == 2
    assert b"not a writable directory" in done.stderr
    assert not done.stdout
