"""`paxoskv compare` on real clusters."""

import contextlib
import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
from cli.calling import PROGRAM
from click.testing import CliRunner
from harness.processes import started
from harness.waiting import eventually

from paxoskv.cli import main
from paxoskv.tools.compare import scenarios

SHORT = [*PROGRAM, "compare", "--quick", "--duration", "0.3", "--clients", "4", "--keys", "100", "--html", "out.html"]


def has_nodes_in(folder):
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if bytes(folder / "paxoskv-compare-") in path.read_bytes():
                return True
    return False


def test_every_scenario_compares_both_modes(tmp_path):
    # Variables that are meant for another cluster must not reach these.
    environment = os.environ | {"PAXOSKV_DATA": str(tmp_path / "real"), "PAXOSKV_TLS_CA": "missing.pem"}
    command = [*SHORT, "--json", "--election-timeout", "300ms"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert {each["scenario"] for each in found["verdict"]} == {each.title for each in scenarios.ALL.values()}
    assert len(found["conclusion"]) == 9
    assert found["about"]["systems"]["raft"]["election_s"] == [0.3, 0.6]
    assert {each["point"].get("nodes") for each in found["records"]} == {None, 3, 6, 9}
    assert {each["build"] for each in found["about"]["systems"].values()} == {"interpreted"}
    for record in found["records"]:
        if record["scenario"] == "wide-area":
            assert record["data"]["p50_ms_3"] > 160, "the relays delay peer traffic"
    assert (tmp_path / "out.html").read_text().count("<svg") >= len(scenarios.ALL)
    assert os.listdir(tmp_path) == ["out.html"]


@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGHUP, signal.SIGKILL])
def test_nodes_end_with_the_command_and_ctrl_c_still_reports(tmp_path, ending):
    with started(SHORT, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert any("clients=4" in line for line in process.stderr)
        assert has_nodes_in(tmp_path)
        process.send_signal(ending)
        output, errors = process.communicate()
    eventually(lambda: not has_nodes_in(tmp_path))
    if ending != signal.SIGKILL:
        assert (process.returncode, os.listdir(tmp_path)) == (130, ["out.html"])
        assert "Writes per second" in output
        assert "its interpreted build" in " ".join(output.split())
        assert "The run is incomplete" in errors


@pytest.mark.parametrize(
    "arguments",
    [
        ("--value-size", "2m"),
        ("--prefix", "k" * 2000),
        ("--html", "missing/out.html"),
        ("--scenario", "weather"),
        ("--scan-length", "5"),
        ("--election-timeout", "10ms"),
    ],
)
def test_invalid_options_are_refused_before_anything_starts(arguments):
    result = CliRunner().invoke(main, ["compare", *arguments])
    assert result.exit_code == 2
    assert arguments[0] in result.stderr
