"""The options, output and exit codes of `paxoskv bench`. The load generator itself is tested in tests/tools/load."""

import json
import os
import re
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest
from cli.calling import PROGRAM, Call, measure, program
from client.fake_node import FakeNode, threaded_nodes
from harness.processes import is_running, started
from harness.waiting import eventually

from paxoskv import BadRequest

SHORT = ["bench", "--duration", "0.4", "--clients", "16", "--keys", "200"]
TRANSACTIONS = [*SHORT, "--driver", "client", "--transaction", "--clients", "2", "--keys", "5"]
DOCUMENTED_KEYS = {"ops_per_s", "p50_ms", "p90_ms", "p99_ms", "p999_ms", "max_ms", "errors"}


def has_many_operations(found: dict[str, Any]) -> bool:
    return found["operations"] >= 30


def test_json_has_the_documented_keys(paxoskv: Call) -> None:
    command = [*SHORT, "--read-ratio", "0.5", "--warmup", "0.1", "--json"]
    result = measure(paxoskv, *command, enough=lambda found: found["operations"])
    assert (result.exit_code, result.stderr) == (0, "")
    found = json.loads(result.stdout)
    assert found.keys() >= DOCUMENTED_KEYS
    assert 0 < found["p50_ms"] <= found["p90_ms"] <= found["p99_ms"] <= found["p999_ms"] <= found["max_ms"]
    assert found["errors"] == {}
    assert found["ops_per_s"] == pytest.approx(found["operations"] / found["duration_s"], rel=0.01)
    assert sum(found["coordinators"].values()) == found["operations"] > 0


def test_the_timeout_is_read_from_the_environment(paxoskv: Call) -> None:
    result = paxoskv(*SHORT, PAXOSKV_TIMEOUT="0")
    assert result.exit_code == 2
    assert "--timeout" in result.stderr


def test_redirected_output_is_an_80_column_table_without_a_progress_bar(paxoskv: Call) -> None:
    result = measure(paxoskv, *SHORT, "--rate", "500", "--processes", "2")
    assert (result.exit_code, result.stderr) == (0, "")
    for name in ("operations/s", "latency p50 (ms)", "latency p99.9 (ms)", "longest gap (ms)", "errors", "through 127"):
        assert name in result.stdout
    assert "500 a second, 2 processes" in result.stdout
    assert max(map(len, result.stdout.splitlines())) <= 80
    assert "\x1b" not in result.output


def test_increments_of_one_key_add_up(paxoskv: Call) -> None:
    result = measure(paxoskv, *SHORT, "--op", "incr", "--distribution", "one-key", "--json")
    assert result.exit_code == 0
    counter = json.loads(result.stdout)["counter"]
    assert counter["correct"] is True
    assert counter["final"] == counter["acknowledged"] > 0


def test_the_process_count_is_capped_at_the_client_count(paxoskv: Call) -> None:
    result = paxoskv(*SHORT, "--clients", "1", "--processes", "3", "--json")
    assert json.loads(result.stdout)["processes"] == 1


def test_scans_of_several_processes_are_measured(paxoskv: Call) -> None:
    command = [*SHORT, "--op", "scan", "--prefix", "scanned/", "--scan-length", "20", "--processes", "2"]
    result = measure(paxoskv, *command, "--json", enough=has_many_operations)
    assert (result.exit_code, result.stderr) == (0, "")
    found = json.loads(result.stdout)
    assert found["errors"] == {}
    assert 2 < found["keys_per_scan"] <= 20
    table = measure(paxoskv, *command).stdout
    assert "inserts and 95% scans" in table
    assert "keys per scan" in table


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--scan-length", "5"], "--scan-length applies only"),
        (["--op", "scan", "--read-ratio", "0"], "makes no scan at all"),
        (["--op", "scan", "--distribution", "one-key"], "--distribution one-key"),
        (["--op", "scan", "--scan-length", "0"], "--scan-length"),
    ],
)
def test_invalid_scan_options_are_refused(paxoskv: Call, arguments: list[str], message: str) -> None:
    result = paxoskv(*SHORT, *arguments)
    assert result.exit_code == 2
    assert message in " ".join(result.stderr.split())


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("processes", ["1", "2"])
def test_ctrl_c_prints_what_was_measured_so_far(environment: dict[str, str], processes: str, number: int) -> None:
    command = [*PROGRAM, "bench", "--duration", "600", "--clients", "4", "--keys", "20", "--json"]
    command += ["--processes", processes, "--no-load"]
    with (
        threaded_nodes(2) as nodes,
        subprocess.Popen(
            [*command, "--endpoints", nodes.endpoints], env=environment, stdout=subprocess.PIPE, text=True
        ) as process,
    ):
        try:
            nodes.until(lambda node: len(node.seen) > 500)
            process.send_signal(number)
            output, _ = process.communicate(timeout=60)
        finally:
            process.kill()  # Otherwise a failing test would wait for the whole ten-minute run.
    assert process.returncode == 0
    found = json.loads(output)
    assert found["operations"] > 100
    assert found["duration_s"] < 600


def _workers(process: subprocess.Popen[str]) -> list[int]:
    """Return the pids of the process's load workers."""
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    return [int(pid) for pid in children if b"spawn_main" in Path(f"/proc/{pid}/cmdline").read_bytes()]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("begun", [False, True])
def test_a_signal_to_the_process_group_stops_it_cleanly(environment: dict[str, str], number: int, begun: bool) -> None:
    """Terminals and `timeout` signal the whole group. Even during worker startup, that must not report a defect."""
    command = [*PROGRAM, "bench", "--duration", "600", "--clients", "4", "--processes", "2", "--no-load"]
    with (
        threaded_nodes(1) as nodes,
        subprocess.Popen(
            [*command, "--endpoints", nodes.endpoints],
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as process,
    ):
        try:
            eventually(lambda: len(_workers(process)) >= 2, interval_s=0.01)
            if begun:
                nodes.until(lambda node: len(node.seen) > 500)
            os.killpg(process.pid, number)
            _, errors = process.communicate(timeout=60)
        finally:
            process.kill()
    assert process.returncode in ((0,) if begun else (0, 3))  # 3 if nothing was measured yet.
    assert "defect" not in errors


def test_workers_exit_with_their_parent(environment: dict[str, str]) -> None:
    command = [*PROGRAM, "bench", "--duration", "600", "--clients", "4", "--processes", "2", "--no-load"]
    with (
        threaded_nodes(1) as nodes,
        subprocess.Popen([*command, "--endpoints", nodes.endpoints], env=environment, text=True) as process,
    ):
        try:
            nodes.until(lambda node: len(node.seen) > 500)
            workers = _workers(process)
        finally:
            process.kill()
        process.wait()
        assert len(workers) == 2
        eventually(lambda: not any(map(is_running, workers)))


def test_a_run_without_a_successful_operation_exits_with_3() -> None:
    def overloaded(node: FakeNode) -> None:
        node.refuse_with = 17

    with threaded_nodes(1) as nodes:
        nodes.do(overloaded)
        command = [*PROGRAM, *SHORT, "--no-load", "--endpoints", nodes.endpoints, "--json"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (3, "no operation succeeded\n")
    found = json.loads(done.stdout)
    assert found["ops_per_s"] == 0
    assert found["errors"].keys() == {"overloaded"}


def test_a_counter_mismatch_is_reported_and_exits_with_3() -> None:
    """The node acknowledges increments without applying them."""

    def drop_increments(node: FakeNode) -> None:
        node.answer_as = lambda identifier: (identifier, 0, b"0" if node.seen[-1].kind == 0 else 1, 1)

    with threaded_nodes(1) as nodes:
        nodes.do(drop_increments)
        command = [*PROGRAM, *SHORT, "--op", "incr", "--distribution", "one-key", "--no-load", "--endpoints"]
        with started([*command, nodes.endpoints], stdout=subprocess.PIPE) as process:
            nodes.until(lambda node: any(request.kind == 0 for request in node.seen))
            output, _ = process.communicate(timeout=60)
    assert process.returncode == 3
    assert "WRONG" in output


def test_an_unreadable_counter_is_not_reported_as_wrong() -> None:
    with threaded_nodes(1) as nodes:
        nodes.do(lambda node: setattr(node, "refuse_with", BadRequest.status))
        options = ["--op", "incr", "--distribution", "one-key", "--no-load", "--json", "--endpoints", nodes.endpoints]
        done = program(*SHORT, *options)
    assert (done.returncode, json.loads(done.stdout)["counter"]["correct"]) == (3, None)


@pytest.mark.parametrize(
    ("options", "code"),
    [
        (["--value-size", "300000000"], 3),
        (["--op", "incr", "--distribution", "latest"], 2),
        (["--prefix", "\udcff/", "--op", "incr", "--distribution", "one-key"], 0),
    ],
)
def test_odd_options_work_or_are_refused(paxoskv: Call, options: list[str], code: int) -> None:
    assert measure(paxoskv, *SHORT, *options).exit_code == code


@pytest.mark.parametrize("processes", ["1", "2"])
def test_a_setup_failure_is_one_line(paxoskv: Call, processes: str) -> None:
    result = paxoskv(*SHORT, "--processes", processes, "--endpoints", "127.0.0.1:1", "--json")
    assert result.exit_code == 3
    assert result.stderr == "not-reached: 127.0.0.1:1: Connection refused\n"
    assert json.loads(result.stdout)["error"] == "not-reached"
    result = paxoskv(*SHORT, "--processes", processes, "--value-size", "2000000")
    assert result.exit_code == 3
    assert re.fullmatch(r"out-of-limits: .*2000000.*1048576.*\n", result.stderr)


@pytest.mark.parametrize("driver", ["client", "blocking", "workers"])
def test_a_huge_value_is_refused_before_it_is_allocated(paxoskv, driver):
    result = paxoskv(*SHORT, "--driver", driver, "--value-size", str(10**12))
    assert result.stderr.startswith("out-of-limits: values of 1000000000000 bytes")


@pytest.mark.parametrize("option", [("--rate", "10"), ("--transaction",), ("--op", "rmw"), ("--op", "scan")])
def test_the_blocking_driver_refuses_loads_that_it_cannot_make(paxoskv, option):
    for driver in ("blocking", "workers"):
        result = paxoskv(*SHORT, "--driver", driver, *option)
        assert result.exit_code == 2
        assert "use --driver client" in result.stderr


@pytest.mark.parametrize(
    "options",
    [("client",), ("client-each", "--warmup", "0.1"), ("client", "--rate", "200"), ("blocking",)],
)
def test_increments_through_the_public_client_add_up(paxoskv, options):
    command = [*SHORT, "--op", "incr", "--distribution", "one-key", "--timeline", "--json", "--driver", *options]
    result = measure(paxoskv, *command)
    found = json.loads(result.stdout)
    assert found["counter"]["final"] == found["counter"]["acknowledged"] >= found["operations"] > 0
    assert sum(found["timeline"]["ok"]) == found["operations"]


@pytest.mark.parametrize(
    ("op", "total"), [("put", None), ("incr", {"final": 0, "correct": True}), ("rmw", {"final": 0, "correct": True})]
)
def test_transfers_keep_the_total(paxoskv, op, total):
    result = measure(paxoskv, *TRANSACTIONS, "--op", op, "--prefix", f"two-key-{op}/", "--json")
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout).get("total") == total


@pytest.mark.interpreted
@pytest.mark.parametrize(("value", "verdict"), [("7", "WRONG"), ("text", "could not be checked")])
def test_a_changed_or_unreadable_total_exits_with_3(paxoskv, monkeypatch, value, verdict):
    monkeypatch.setattr("paxoskv.tools.load.application.transfer", lambda kv, source, *_: kv.put(source, value))
    result = measure(paxoskv, *TRANSACTIONS, "--op", "rmw", "--prefix", f"broken-{value}/")
    assert result.exit_code == 3
    assert verdict in " ".join(result.stdout.replace("\N{BOX DRAWINGS LIGHT VERTICAL}", " ").split())


@pytest.mark.parametrize(
    "options",
    [
        ("--driver", "generator"),
        ("--op", "scan"),
        ("--distribution", "latest"),
        ("--distribution", "one-key"),
        ("--keys", "1"),
        ("--op", "rmw", "--no-load"),
    ],
)
def test_transactions_refuse_options_that_do_not_fit(paxoskv, options):
    result = paxoskv(*TRANSACTIONS, *options)
    assert result.exit_code == 2
    assert "Error: --transaction" in result.stderr


def test_the_public_client_scans_up_to_the_scan_length(paxoskv):
    command = [*SHORT, "--driver", "client", "--op", "scan", "--scan-length", "5", "--json"]
    found = json.loads(measure(paxoskv, *command, enough=has_many_operations).stdout)
    assert 1 < found["keys_per_scan"] < 5
