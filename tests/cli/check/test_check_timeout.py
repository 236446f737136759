"""`paxoskv check --timeout` ends even if the model or the input never returns."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from paxoskv.cli import main

TESTS = Path(__file__).parents[2]
COMMAND = [sys.executable, "-m", "paxoskv", "check", "--json", "--timeout", "1"]


def write_history(path, *kinds):
    entries = (
        f'{{:process 0, :type :{end}, :f :{kind}, :value "stuck"}}\n' for kind in kinds for end in ("invoke", "ok")
    )
    path.write_text("".join(entries))
    return str(path)


def run(model, *arguments):
    command = [*COMMAND, "--model", f"check.stuck_models:{model}", *arguments]
    done = subprocess.run(command, cwd=TESTS, capture_output=True, text=True, timeout=60, check=False)
    return done.returncode, [json.loads(line) for line in done.stdout.splitlines()], done.stderr


@pytest.mark.parametrize("model", ["Step", "Spin", "Swallow", "Initial", "Validate", "Partition", "ReadOnly"])
def test_a_stuck_model_leaves_the_verdict_undecided(model, tmp_path):
    code, [fields], errors = run(model, write_history(tmp_path / "history.edn", "good"), "--timeout", "0.3")
    assert (code, fields["timed_out"], errors) == (3, True, "")


def test_the_message_has_the_limit_that_was_given(tmp_path):
    _, [fields], _ = run("Step", write_history(tmp_path / "history.edn", "good"))
    assert "timeout of 1 s" in json.dumps(fields)


@pytest.mark.parametrize("model", ["DescribeOperation", "DescribeState"])
def test_a_violation_is_reported_if_describing_it_is_stuck(model, tmp_path):
    code, [fields], _ = run(model, write_history(tmp_path / "history.edn", "good", "bad"))
    assert code == 1
    assert [each["kind"] for each in fields["keys"][0]["counterexample"]["blocked"]] == ["bad"]


@pytest.mark.parametrize("option", ["--html", "--linearization"])
def test_an_output_that_is_stuck_is_an_error_and_keeps_the_verdict(option, tmp_path):
    history = write_history(tmp_path / "history.edn", "good")
    code, [fields], errors = run("DescribeOperation", history, option, str(tmp_path / "output"))
    assert (code, fields["verdict"]) == (2, "ok")
    assert "timed out; raise --timeout" in errors


def test_a_check_that_timed_out_still_gets_its_report(tmp_path):
    code, _, errors = run("Step", write_history(tmp_path / "history.edn", "good"), "--html", str(tmp_path / "report"))
    assert (code, errors) == (3, "")
    assert "timeout" in (tmp_path / "report").read_text()


@pytest.mark.parametrize("jobs", ["1", "2"])
def test_each_file_has_its_own_time_limit(jobs, tmp_path):
    stuck = write_history(tmp_path / "stuck.edn", "good")
    (tmp_path / "bad.edn").write_text("{:process 0, :type :invoke, :f :bad}\n{:process 0, :type :ok, :f :bad}\n")
    code, files, _ = run("Step", "--jobs", jobs, stuck, stuck, str(tmp_path / "bad.edn"))
    assert (code, [each["verdict"] for each in files]) == (1, ["unknown", "unknown", "illegal"])


def test_a_stalled_standard_input_times_out():
    with subprocess.Popen(
        [*COMMAND, "--timeout", "0.1", "-"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.wait(60) == 3
        assert "timed out while reading" in json.load(process.stdout)["message"]


def test_the_signal_handler_and_timer_of_a_caller_are_restored(tmp_path):
    history = write_history(tmp_path / "history.edn", "write")
    handler, timer = signal.getsignal(signal.SIGALRM), signal.setitimer(signal.ITIMER_REAL, 1000, 7)
    try:
        assert CliRunner().invoke(main, ["check", "--timeout", "500", history]).exit_code == 0
        assert signal.getitimer(signal.ITIMER_REAL)[1] == 7
        assert signal.getsignal(signal.SIGALRM) is handler
    finally:
        signal.setitimer(signal.ITIMER_REAL, *timer)
