"""`verify --endpoints` keeps to its own keys, heals the user's faults, and claims only what it did."""

import asyncio
import json
import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from harness.manual import read_page
from harness.processes import running_cluster, started
from harness.waiting import eventually, eventually_async, lengthening

import paxoskv
from paxoskv.cli import main
from paxoskv.cli.lab import verify_output
from paxoskv.runtime import collector
from paxoskv.tools.verify import clients, pace, probes, run
from paxoskv.tools.verify.fault_commands import Shell
from paxoskv.tools.verify.lock_history import LockHistory, LockReport

VERIFY = (sys.executable, "-m", "paxoskv", "verify")
# A run without an acknowledged write does not pass, so it must outlast a stall of a busy machine.
SHORT = ("--duration", "2", "--clients", "3", "--no-locks")
RECORD = 'echo "{} $FAULT_HOST:$FAULT_PORT" >> calls'
START, HEAL = RECORD.format("start"), RECORD.format("heal")


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(run, "_CALM_S", 0)


@pytest.fixture
def verify(endpoints):
    def invoke(*options):
        brief = ["--fault-duration", "0.01"] if "--fault-command" in options else []
        arguments = ["verify", "--endpoints", endpoints, *SHORT, *brief, *options]
        return CliRunner().invoke(main, arguments, catch_exceptions=False), read_summary()

    return invoke


def read_summary(out="verify"):
    path = Path(out, "summary.json")
    return json.loads(path.read_text()) if path.exists() else None


def read_calls():
    return Path("calls").read_text().splitlines() if Path("calls").exists() else []


def keys_under(kv, prefix):
    return [found.key for found in kv.scan(prefix)]


def test_overlapping_runs_pass_and_delete_only_their_own_keys(endpoints, kv):
    kv.put("both/a", "mine")
    # Each run's fault lasts until the other's has begun.
    command = [*VERIFY, "--endpoints", endpoints, "--prefix", "both/", "--clients", "3", "--duration", "3"]
    meet = "touch {0}.began; until test -e {1}.began; do sleep 0.05; done"
    with (
        started([*command, "--out", "one", "--fault-command", "meet", meet.format("one", "two"), "true"]) as one,
        started([*command, "--out", "two", "--fault-command", "meet", meet.format("two", "one"), "true"]) as two,
    ):
        assert (one.wait(120), two.wait(120)) == (0, 0)
    assert read_summary("one")["prefix"] != read_summary("two")["prefix"]
    assert keys_under(kv, "both/") == [b"both/a"]


def test_a_run_without_faults_claims_none(verify, cluster):
    for seconds in lengthening(2, Path("verify")):
        done, summary = verify("--duration", str(seconds))
        if summary["writes_acknowledged"] or summary["violations"]:
            break
    assert done.exit_code == 0
    assert "faults: none caused\n" in done.stdout
    assert "healed" not in done.output
    assert summary["final_reads"] == dict.fromkeys(cluster.endpoints, True)
    assert summary["writes_acknowledged"] > 0


def test_a_long_garbage_collection_does_not_shorten_the_load(verify, monkeypatch):
    monkeypatch.setattr(collector.gc, "collect", lambda *generation: time.sleep(2.1))
    _, summary = verify()
    assert summary["writes_acknowledged"] > 0


@pytest.mark.parametrize("options", [(), ("--transactions",)])
def test_a_node_that_is_down_is_not_said_to_have_answered(verify, endpoints, closed_port, monkeypatch, options):
    async def refuse(*arguments, **options):
        raise paxoskv.NotReached("connection refused")

    def connect(addresses, **options):
        kv = real(addresses, **options)
        if addresses == [down]:  # This saves waiting for the timeout.
            return SimpleNamespace(get=refuse, snapshot=refuse, close=kv.close)
        return kv

    down, real = f"127.0.0.1:{closed_port}", paxoskv.connect
    monkeypatch.setattr(paxoskv, "connect", connect)
    done, summary = verify("--endpoints", f"{endpoints},{down}", *options)
    assert (done.exit_code, summary["final_reads"][down]) == (3, False)
    assert f"read through {endpoints.replace(',', ', ')}\n" in done.stdout
    assert f"{down} missed" in done.stdout
    assert "refused" in done.stdout.partition("did not answer at the start")[2]
    assert "refused" in done.stderr.partition("using keys")[0]
    assert f"<li>{down} missed" in Path(summary["report"]).read_text()


def test_a_run_without_an_acknowledged_write_is_undecided(verify, monkeypatch):
    async def refuse(*arguments, **options):
        raise paxoskv.Unavailable("no majority")

    monkeypatch.setattr(paxoskv.Client, "incr", refuse)
    done, summary = verify("--workload", "counter")
    assert (done.exit_code, summary["writes_acknowledged"], summary["doubts"]) == (3, 0, [run.NO_WRITE])
    assert "linearizable" not in done.stdout


def test_keys_that_remain_are_reported_with_a_command_that_deletes_them(verify, kv, monkeypatch):
    async def refuse(*arguments, **options):
        raise paxoskv.Unavailable("no majority")

    with monkeypatch.context() as patch:
        patch.setattr(paxoskv.Client, "delete_prefix", refuse)
        done, summary = verify("--prefix=-it's $odd/", "--workload", "counter", "--json")
    assert (done.exit_code, summary["keys_deleted"]) == (0, False)
    assert keys_under(kv, "-it's")
    assert CliRunner().invoke(main, shlex.split(done.stderr.partition("login: paxoskv ")[2])).exit_code == 0
    assert not keys_under(kv, "-it's")


def test_an_error_still_heals_and_deletes(verify, kv, monkeypatch):
    async def fail(self, until, pace):
        await asyncio.to_thread(kv.put, self.workload.keys[0], "1")
        await asyncio.to_thread(eventually, read_calls)
        raise RuntimeError("a defect")

    monkeypatch.setattr(clients.Clients, "run", fail)
    done, _ = verify("--prefix", "error/", "--duration", "600", "--fault-command", "cut", START, HEAL)
    assert done.exit_code == 70
    assert read_calls()[-1].startswith("heal")
    assert not keys_under(kv, "error/")


def test_faults_take_turns_and_are_healed_on_the_node_that_they_struck(verify):
    faults = ("--fault-command", "one", START, HEAL, "--fault-command", "two", START, HEAL)
    done, summary = verify(*faults)
    assert done.exit_code == 0
    names, nodes = zip(*[fault["text"].split() for fault in summary["faults"]], strict=True)
    assert names[:2] == ("one", "two")
    assert read_calls() == [f"{step} {node}" for node in nodes for step in ("start", "heal")]
    assert f"faults: {len(nodes)} caused, {len(nodes)} healed\n" in done.stdout
    assert summary["availability"]["one"]["calls_succeeded"] > 0


def test_an_ineffective_fault_and_a_client_that_cannot_connect_are_warnings(verify, cluster, closed_port, monkeypatch):
    def connect(addresses, **options):
        if options.get("prefer") == cluster.endpoints[0]:
            return real(f"127.0.0.1:{closed_port}", timeout=0.1)
        return real(addresses, **options)

    real = paxoskv.connect
    monkeypatch.setattr(paxoskv, "connect", connect)
    # A stall of a busy machine must not look like an effect.
    monkeypatch.setattr(probes, "_NOISE_S", 60)
    monkeypatch.setattr(probes, "_TIMEOUT_S", 60)
    for seconds in lengthening(2, Path("verify")):
        fault = ("--fault-command", "cut", "true", "true", "--fault-duration", str(seconds / 4))
        done, summary = verify(*fault, "--duration", str(seconds))
        assert done.exit_code in (0, 3)
        if summary["writes_acknowledged"] and "1 of 3 clients" in done.stderr and len(summary["warnings"]) > 1:
            break
    assert done.exit_code == 0
    assert any("failed" in counts for counts in summary["outcomes"].values())
    for text in (done.stderr, str(summary["warnings"]), Path(summary["report"]).read_text()):
        assert "1 of 3 clients" in text
        assert "no visible effect" in text


def test_a_fault_that_never_ran_is_not_a_pass(verify):
    done, _ = verify("--fault-command", "cut", START, HEAL, "--fault-duration", "5", "--duration", "0.5")
    assert (done.exit_code, read_calls()) == (3, [])
    assert "no time for cut" in done.stdout


@pytest.mark.parametrize(("ending", "words"), [("exit 7", "exit code 7"), ("sleep 600 & wait", "did not finish")])
def test_a_start_that_fails_or_hangs_is_healed_and_is_the_last(verify, ending, words):
    os.mkfifo("alive")
    with open(os.open("alive", os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as alive:
        done, summary = verify("--fault-command", "cut", f"exec 3> alive; {ending}", HEAL, "--fault-timeout", "2")
        eventually(lambda: alive.read(1) == b"")  # No process of the command has the pipe open.
    [fault], [doubt] = summary["faults"], summary["doubts"]
    assert (done.exit_code, fault["started"], fault["healed"], len(read_calls())) == (3, False, True, 1)
    assert words in doubt
    assert "none caused, 1 failed to start, 1 healed" in done.stdout
    assert summary["availability"] == {}


async def test_the_background_processes_of_a_finished_command_keep_running():
    shell = Shell("never-dialed:1", Path("no such directory/faults.log"), timeout_s=60)
    assert await shell.run(f"(until test -e go; do sleep 0.05; done; {HEAL}) &") == ""
    await asyncio.to_thread(Path("go").touch)
    await eventually_async(lambda: read_calls() == ["heal never-dialed:1"])


async def test_a_fault_command_gets_the_environment_without_the_login(monkeypatch):
    for name in ("PAXOSKV_USER", "PAXOSKV_PASSWORD", "KUBECONFIG"):
        monkeypatch.setenv(name, f"the {name}")
    log = Path("faults.log")
    shell = Shell("never-dialed:1", log, timeout_s=60)
    assert await shell.run('echo "$PAXOSKV_USER,$PAXOSKV_PASSWORD,$KUBECONFIG"') == ""
    assert (await asyncio.to_thread(log.read_text)).splitlines()[-1] == ",,the KUBECONFIG"


def test_the_reference_names_every_key_of_the_summary(verify):
    def keys_in(value):
        if isinstance(value, list):
            return set().union(*map(keys_in, value))
        return set(value).union(*map(keys_in, value.values())) if isinstance(value, dict) else set()

    _, summary = verify("--transactions", "--locks", "--fault-command", "cut", "true", "true")
    # The keys of these objects are data.
    summary.update(outcomes={}, final_reads={}, availability=summary["availability"]["cut"])
    for part in summary["transactions"].values():
        part["errors"] = {}
    page = read_page("docs/reference/verify-summary.md")
    assert [key for key in keys_in(summary) if f"`{key}`" not in page] == []


def test_a_failed_heal_is_reported_with_a_command_that_repeats_it(verify):
    done, summary = verify("--fault-command", "cut", START, f"test -e 'it works' && {HEAL}", "--json")
    [fault], [command] = summary["faults"], summary["heal_commands"]
    assert (done.exit_code, fault["healed"], fault["finish"]) == (3, False, None)
    assert f"STILL BE ACTIVE. To heal it, run: {command}\n" in done.stderr
    assert command in Path("verify/faults.log").read_text()
    Path("it works").touch()
    assert summary["doubts"][0].startswith("recovery is not confirmed: the command")
    assert "not a pass:</b><ul><li>recovery is not confirmed" in Path(summary["report"]).read_text()
    subprocess.run(["sh", "-c", command], check=True, cwd="verify")
    start, heal = read_calls()
    assert heal == start.replace("start", "heal")


@pytest.mark.parametrize(
    "numbers", [[signal.SIGINT], [signal.SIGTERM], [signal.SIGHUP], [signal.SIGINT, signal.SIGINT]], ids=str
)
def test_a_signal_lets_start_finish_and_then_heals_and_deletes(endpoints, kv, numbers):
    prefix = f"{os.urandom(4).hex()}/"
    start = f"touch began; until test -e go; do sleep 0.05; done; {START}"
    options = ["--endpoints", endpoints, "--prefix", prefix, "--clients", "3", "--duration", "600", "--json"]
    command = [*VERIFY, *options, "--fault-duration", "600", "--fault-command", "cut", start, HEAL]
    with started(command, stderr=subprocess.PIPE, start_new_session=True) as process:
        try:
            eventually(lambda: Path("began").exists() and keys_under(kv, prefix))
            os.killpg(process.pid, numbers[0])  # As a terminal does.
            assert "once the fault is healed" in process.stderr.readline()
            for number in numbers[1:]:
                os.killpg(process.pid, number)
        finally:
            Path("go").touch()
        process.communicate(timeout=60)
    assert [line.split()[0] for line in read_calls()] == ["start", "heal"]
    assert not keys_under(kv, prefix)
    if len(numbers) == 1:
        summary = read_summary()
        assert (summary["interrupted"], summary["final_reads"], summary["faults"][0]["healed"]) == (True, {}, True)


def test_repeated_interrupts_during_heal_are_answered_and_print_the_cleanup(endpoints, kv):
    # This command outlives `verify`, so it must end even if the test's directory is deleted first.
    heal = "touch began; while test -e began; do sleep 0.05; done"
    options = ["--endpoints", endpoints, "--prefix", "thrice/", "--clients", "3", "--duration", "600", "--json"]
    command = [*VERIFY, *options, "--fault-duration", "0.01", "--fault-command", "cut", "true", heal]
    with started(command, stderr=subprocess.PIPE) as process:
        try:
            eventually(lambda: Path("began").exists() and keys_under(kv, "thrice/"))
            for words in ("once the fault is healed", "another Ctrl-C"):
                process.send_signal(signal.SIGINT)
                assert words in process.stderr.readline()
            process.send_signal(signal.SIGINT)
            _, errors = process.communicate(timeout=60)
        finally:
            Path("began").unlink(missing_ok=True)
    assert process.returncode in (130, -signal.SIGINT)
    assert "To heal it, run: (cd " in errors
    assert "same login: paxoskv delete" in errors


@pytest.mark.parametrize(
    ("interrupted", "rate", "advice"),
    [
        (True, 0, ""),
        (False, 0, "; try a longer --duration"),
        (False, 1, "; try a higher --rate or a longer --duration"),
    ],
)
def test_the_advice_fits_the_reason_for_too_few_calls(capsys, interrupted, rate, advice):
    recording = SimpleNamespace(interrupted=interrupted, plan=SimpleNamespace(rate=rate))
    verify_output._show_locks(LockReport(LockHistory(), Path(), []), recording)
    assert f"after the load{advice}\n" in capsys.readouterr().out


def test_a_user_needs_rights_only_for_the_prefix(tmp_path):
    def run_as(user, *arguments):
        login = ["--user", user] if user else []
        command = [*VERIFY[:-1], *arguments, "--endpoints", *cluster.endpoints, *login]
        environment = os.environ | {"PAXOSKV_PASSWORD": "long-enough"}
        return subprocess.run(command, env=environment, input="long-enough", capture_output=True, text=True)

    with running_cluster(tmp_path / "cluster", 1) as cluster:
        run_as("", "user", "add", "root", "--admin").check_returncode()
        run_as("root", "user", "add", "shop", "--read", "shop/", "--write", "shop/").check_returncode()
        done = run_as("shop", "verify")
        assert (done.returncode, "--prefix" in done.stderr, "may remain" in done.stderr) == (3, True, False)
        done = run_as("shop", "verify", "--prefix", "shop/", "--duration", "2", "--clients", "3")
        assert (done.returncode, read_summary()["keys_deleted"]) == (0, True), done.stderr


@pytest.mark.parametrize("options", [(), ("--transactions",)])
def test_the_rate_limits_all_clients_together(verify, options):
    for seconds in lengthening(0.5, Path("verify")):
        _, summary = verify("--duration", str(seconds), "--rate", "10", "--locks", *options)
        calls = [sum(each.values()) for kind, each in summary["outcomes"].items() if kind not in ("get", "final read")]
        calls += [summary["locks"][kind]["during_faults"] for kind in ("lock", "semaphore")]
        assert sum(calls) <= 10 * seconds
        if sum(calls):
            break


async def test_turns_are_evenly_spaced_and_unused_ones_are_not_saved(monkeypatch):
    async def sleep(seconds):
        waits.append(seconds)

    waits, now = [], 100.0
    monkeypatch.setattr(pace, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(pace, "asyncio", SimpleNamespace(sleep=sleep))
    limit = pace.Pace(rate=2)
    assert [await limit.wait(until=200.75) for _ in range(2)] == [True, True]
    now = 200.0
    assert [await limit.wait(until=200.75) for _ in range(3)] == [True, True, False]
    assert waits == [0.5, 0.5, 0.75]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--fault-command cut true true", "needs --endpoints"),
        ("--prefix a/", "needs --endpoints"),
        ("--endpoints {} --fault-timeout 1", "needs --fault-command"),
        ("--endpoints {} --fault-command 'echo start' true true", "one word"),
        ("--endpoints {} --fault-command cut true --json", "two commands"),
        ("--endpoints {} --fault-command cut true true --fault-command cut true true", "in use"),
        ("--endpoints {} --fault-command cut true true --faults disk-stall", "in separate runs"),
        ("--endpoints {} --prefix '\t'", "printable"),
    ],
)
def test_options_that_do_not_fit_are_refused(closed_port, options, words):
    done = CliRunner().invoke(main, ["verify", *shlex.split(options.format(f"127.0.0.1:{closed_port}"))])
    assert (done.exit_code, words in done.stderr) == (2, True)
