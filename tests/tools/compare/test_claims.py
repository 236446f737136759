"""`paxoskv compare` claims only what it measured. Its modes return fixed figures here, and start no process."""

import contextlib
import html
import json
import re
import socket
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from paxoskv.cli import main
from paxoskv.server import config
from paxoskv.tools.compare import interference, machine, runner
from paxoskv.tools.compare.load import Load, LoadFailed
from paxoskv.tools.compare.modes import Mode
from paxoskv.tools.compare.results import Results
from paxoskv.tools.local.launcher import free_base_port

MACHINE = {"processors": 2, "model": "a processor", "fdatasync_ms": 0.1, "python": "3", "other_cpu_share": 0.0}


@pytest.fixture
def lab(monkeypatch):
    """Paxos mode is 1.2 times as good in every figure, unless `lab.adjust` changes a trial's rate or conditions."""
    lab = SimpleNamespace(adjust=lambda system, repeat: {}, trial={}, loads=[], clusters=[])
    run_trial, listeners = runner._run_trial, {}

    def run_adjusted(plan, results, step, *rest):
        lab.trial = {"rate": 1000 if step.system.name == "raft" else 1200, "share": 0.01, "work_ms": 4.0}
        lab.trial |= lab.adjust(step.system.name, step.repeat)
        run_trial(plan, results, step, *rest)

    def start(self, layout):
        self.layout = layout
        self.prepare(layout)
        nodes = config.load(self._config).nodes.values()
        ports = [each.port for node in nodes for each in (node.client, node.peer)]
        listeners[self] = [socket.create_server(("127.0.0.1", port)) for port in ports]
        lab.clusters.append(ports)

    def stop(self):
        for listener in listeners.pop(self, ()):
            listener.close()

    def drive(self, load, numbers=()):
        lab.loads.append(load)
        if load.op == lab.trial.get("fails_on"):
            raise LoadFailed("a node crashed")
        rate = lab.trial["rate"]
        figures = dict.fromkeys(("p50_ms", "p99_ms", "server_cpu_us"), 12_000 / rate)
        return figures | {"ops_per_s": load.rate or rate, "ops_per_busiest_cpu_s": rate, "errors": {}}

    for name, function in {"install": lambda _: {}, "start": start, "stop": stop, "drive": drive}.items():
        monkeypatch.setattr(Mode, name, function)
    monkeypatch.setattr(Mode, "_run", lambda *_: '{"routing": "spread"}')
    monkeypatch.setattr(runner, "_run_trial", run_adjusted)
    monkeypatch.setattr(runner, "flush_pending_writes", lambda _: None)
    monkeypatch.setattr(machine, "describe", lambda _: dict(MACHINE))
    monkeypatch.setattr(machine, "fixed_work_ms", lambda: lab.trial["work_ms"])
    monkeypatch.setattr(interference, "other_cpu_s", lambda: 0.0)
    monkeypatch.setattr(interference, "share_since", lambda *_: lab.trial["share"])
    return lab


@pytest.fixture
def compare(lab, tmp_path):
    def compare(arguments, code=0, **environment):
        words = ["compare", "--dir", str(tmp_path), *arguments.split()]
        result = CliRunner().invoke(main, words, env={"COLUMNS": "200", **environment}, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result

    return compare


@pytest.fixture
def reports(compare, tmp_path):
    def reports(arguments, code=0):
        """Return the JSON, and the words of the terminal's report and of the page."""
        found = json.loads(compare(f"{arguments} --json --html {tmp_path / 'out.html'}", code).stdout)
        page = html.unescape(re.sub("<.*?>", " ", (tmp_path / "out.html").read_text()))
        return found, [" ".join(each.split()) for each in (compare(arguments, code).stdout, page)]

    return reports


@pytest.mark.parametrize(
    ("arguments", "option"),
    [
        ("--scenario hot-key --read-ratio 0.9", "--read-ratio"),
        ("--scenario hot-key --scenario failure --keys 10000", "--keys"),
        ("--scenario workers --no-load", "--no-load"),
        ("--scenario throttled --rate 50", "--rate"),
        ("--scenario more-nodes --clients 4", "--clients"),
        ("--scenario clients --route any", "--route"),
    ],
)
def test_an_option_that_no_chosen_scenario_uses_is_refused(compare, lab, arguments, option):
    assert option in compare(arguments, 2).stderr
    assert lab.clusters == []


def test_a_timeout_from_the_environment_is_not_refused(compare):
    assert "Hot key" in compare("--quick --scenario hot-key", PAXOSKV_TIMEOUT="9").stdout


def test_the_workload_is_described_only_for_the_scenarios_that_measured_it(reports, lab):
    arguments = "--quick --scenario hot-key --scenario clients --op incr --keys 777"
    lab.adjust = lambda *_: {"fails_on": "rmw"}
    found, texts = reports(arguments, 1)
    assert found["workload_scenarios"] == ["clients"]
    assert all("In the scenario clients, the workload is 100% incr on 777 keys (uniform)." in each for each in texts)

    lab.adjust = lambda *_: {"fails_on": "incr"}  # Only the first sample of hot-key succeeds.
    found, texts = reports(arguments, 1)
    assert found["workload_scenarios"] == []
    assert all("777" not in each and "Each scenario has a load of its own" in each for each in texts)


def test_the_workload_does_not_reach_a_scenario_that_has_its_own(compare, lab):
    compare("--quick --scenario hot-key")
    alone, lab.loads = lab.loads, []
    compare("--quick --scenario throughput --scenario hot-key --no-load --keys 777")
    assert [each for each in lab.loads if each.keys != 777] == alone


@pytest.mark.parametrize(("scenario", "source"), [("clients", ""), ("throughput", ", load generator")])
def test_the_conclusion_has_the_latency_at_the_given_rate(reports, scenario, source):
    found, texts = reports(f"--scenario {scenario} --rate 2500")
    title = f"2,500 writes/s offered{source}"
    assert [(each["when"], each["paxos"], each["raft"], each["outcome"]) for each in found["conclusion"]] == [
        (f"{title}: p99, ms", 10, 12, "wins"),
        (f"{title}: completed/s", 2500, 2500, "ties"),
    ]
    assert "p99 latency in ms" in {each["figure"] for each in found["verdict"]}
    assert all(f"wins {title}: p99, ms 10 12 1.20" in each for each in texts)
    assert "fixed rate" in " ".join(found["notes"][scenario])


def test_a_fixed_rate_gives_no_verdict_on_capacity(compare):
    found = json.loads(compare("--quick --scenario more-nodes --rate 2500 --json").stdout)
    assert {each["figure"] for each in found["verdict"]} == {"p99 latency in ms, all shards loaded"}


def outcomes(found):
    return {(each["outcome"], each["undisturbed_rounds"]) for each in found["conclusion"] + found["verdict"]}


@pytest.mark.parametrize("conditions", [{"share": 0.7}, {"work_ms": 6.0}], ids=["busy", "slower"])
@pytest.mark.parametrize("victim", ["leaderless", "raft"])
def test_disturbed_rounds_keep_their_figures_and_name_no_winner(reports, lab, victim, conditions):
    lab.adjust = lambda *trial: conditions if trial == (victim, 1) else {}
    found, texts = reports("--scenario hot-key")
    assert outcomes(found) == {("undecided", 2)}
    assert {each["winner"] for each in found["verdict"]} == {None}
    assert [(each["system"], each["repeat"]) for each in found["disturbed"]] == [(victim, 1)]
    for text in [*texts, *found["warnings"][-1:]]:
        assert "disturbed 1 of 6 trials, in: hot-key" in text
    for text in texts:
        assert "undecided All nodes write one key: writes/s 1,200 1,000 1.20, disturbed" in text
        assert "read-and-swap loop 1.20, disturbed" in text


def test_enough_undisturbed_rounds_decide_alone(compare, lab):
    lab.adjust = lambda system, repeat: {"share": 0.7, "rate": 100} if system == "leaderless" and repeat < 4 else {}
    found = json.loads(compare("--scenario hot-key --repeat 7 --json").stdout)
    assert outcomes(found) == {("wins", 3)}
    assert [(each["paxos"], each["advantage"]["low"]) for each in found["conclusion"]] == [(1200, 1.2)]


def test_the_notes_on_scale_out_use_the_rounds_of_the_conclusion(compare, lab):
    lab.adjust = lambda system, repeat: {"share": 0.7, "rate": 100} if system == "leaderless" and repeat < 4 else {}
    text = " ".join(compare("--scenario more-nodes --repeat 7").stdout.split())
    assert re.search(r"separate clusters \(Raft mode\), [^:]*: 1\.2\.", text)


def test_a_disturbed_trial_of_a_third_system_does_not_cost_the_verdict(compare, lab):
    lab.adjust = lambda system, _: {"share": 0.7} if system == "leaderless-spread" else {}
    assert outcomes(json.loads(compare("--scenario throughput --json").stdout)) == {("wins", 3)}


def test_the_samples_of_a_failed_trial_name_no_winner(compare, lab):
    lab.adjust = lambda *trial: {"fails_on": "incr"} if trial == ("raft", 2) else {}
    assert outcomes(json.loads(compare("--scenario hot-key --json", 1).stdout)) == {("undecided", 2)}


def test_all_clusters_listen_above_the_base_port_and_avoid_taken_ports(compare, lab):
    base = free_base_port(100)
    with socket.create_server(("127.0.0.1", base + 2)):
        compare(f"--quick --scenario clients --scenario more-nodes --base-port {base}")
    assert sorted(map(len, lab.clusters)) == [6] * 5 + [12] * 2 + [18] * 2
    assert {port for ports in lab.clusters for port in ports} <= set(range(base + 1, base + 101)) - {base + 2}


def test_too_few_free_ports_are_an_error_that_names_the_option(compare):
    base = free_base_port(50)
    with contextlib.ExitStack() as stack:
        for port in range(base + 1, base + 46):
            stack.enter_context(socket.create_server(("127.0.0.1", port)))
        assert "another --base-port" in compare(f"--scenario hot-key --repeat 1 --base-port {base}", 3).stderr


def test_a_saved_workload_is_read_without_the_options_that_are_gone():
    saved = Results({"options": {"workload": {"keys": 777, "read_ratio": 1, "linger": True}}})
    assert saved.workload == Load(keys=777, read_ratio=1.0)
