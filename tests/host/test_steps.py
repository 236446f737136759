"""The supervisor's decisions, in virtual time. Its nodes are records that do what a test tells them."""

import dataclasses
import shutil
import signal

import pytest
import tomlkit
from host.test_plan import edited, file_with, store_node

from paxoskv.host import supervisor
from paxoskv.host.directories import Host
from paxoskv.host.supervisor import RESTART_S_MIN, SILENCE_S_MAX, STARTING_SILENCE_S_MAX, Supervisor
from paxoskv.runtime import systemd
from paxoskv.runtime.logs import Log, format_fields
from paxoskv.server.lifecycle.exits import EXIT_WITHDRAWN

READY = {"READY": "1", "STATUS": "started"}
REFUSED = {systemd.REFUSED: "1"}


class Lines(Log, list):
    traceback = flush = None

    def _log(self, level, event, fields):
        self.append(format_fields({"event": event, **fields}))

    def count_of(self, text):
        return sum(text in line for line in self)


@dataclasses.dataclass
class Process:
    name: str
    options: list
    reports: dict = dataclasses.field(default_factory=dict)
    signals: list = dataclasses.field(default_factory=list)
    is_hung: bool = False
    code: int | None = None
    is_reaped: bool = False


class Machine:
    """Stands in for `Children` and for systemd."""

    def __init__(self, folder, monkeypatch, per_host=2):
        self.folder, self.processes, self.log, self.notifications = folder, [], Lines(), []
        self.file = self.write(file_with(folder, per_host))
        monkeypatch.setattr(systemd, "_notify", lambda message: self.notifications.append(message) or True)
        monkeypatch.setattr(supervisor, "_PLAN_S_MAX", 1000)  # Planning is the only slow part of a step.
        self.supervisor = Supervisor(Host(self.file.path, "a", {"PAXOSKV_DATA": str(folder / "data")}), self, self.log)
        self.wait(1)

    def write(self, file):
        file.path.write_text(tomlkit.dumps(file.document))
        return file

    def start(self, options, variables):
        self.processes.append(Process(variables["PAXOSKV_DATA"].rpartition("/")[2], options))
        return len(self.processes)

    def read(self, pid):
        process = self.processes[pid - 1]
        reports, process.reports = process.reports, {}
        return {} if process.is_hung else reports | {"WATCHDOG": "1"}

    def send_signal(self, pid, number):
        self.processes[pid - 1].signals.append(number)
        if number == signal.SIGKILL:
            self.processes[pid - 1].code = -number

    def reap(self):
        for pid, process in enumerate(self.processes, 1):
            if process.code is not None and not process.is_reaped:
                process.is_reaped = True
                yield pid, process.code

    def wait(self, seconds):
        """Return the supervisor's exit code, or None if it still runs."""
        for _ in range(int(seconds * 2)):
            if (code := self.supervisor.step(0.5)) is not None:
                return code
        return None

    def runs(self, name):
        return [each for each in self.processes if each.name == name]

    def __getitem__(self, name):
        return self.runs(name)[-1]

    def serve(self, *names):
        for name in names:
            self[name].reports = READY
        self.wait(1)

    @property
    def status(self):
        return next((each.partition("STATUS=")[2] for each in self.notifications if "READY" in each), None)


@pytest.fixture
def machine(tmp_path, monkeypatch):
    return Machine(tmp_path, monkeypatch)


@pytest.mark.parametrize("code", [0, 1, 2, 3, 70, 129, -signal.SIGKILL, -signal.SIGTERM])
def test_a_node_that_ends_in_any_way_is_restarted_and_its_neighbour_is_left_alone(machine, code):
    machine.serve("data", "7402")
    machine["7402"].code = code
    assert machine.wait(RESTART_S_MIN + 1) is None
    assert [each.options for each in machine.runs("7402")] == [["--restarts=0"], ["--restarts=1"]]
    assert (len(machine.runs("data")), machine["data"].signals, machine.log.count_of("node restarts")) == (1, [], 1)


def test_a_removed_node_stays_down_even_after_its_directory_is_deleted(machine):
    machine.serve("data", "7402")
    store_node(machine.folder / "7402", machine.file, 4, departed=(4,))
    machine["7402"].code = 0
    machine.wait(10)
    shutil.rmtree(machine.folder / "7402")
    machine.write(edited(machine.file, epoch=2))
    assert (machine.wait(10), len(machine.runs("7402"))) == (None, 1)
    store_node(machine.folder / "data", machine.file, 1, departed=(1,))
    machine["data"].code = 0
    assert machine.wait(1) == 0


@pytest.mark.parametrize("is_listed", [False, True])
def test_the_directory_of_a_node_that_withdraws_is_set_aside(machine, is_listed):
    store_node(machine.folder / "7402", edited(machine.file, epoch=2), 4)
    tables = [each | {"id": 9} if each["id"] == 4 else each for each in machine.file.document["nodes"]]
    machine.write(edited(machine.file, epoch=3, nodes=tables if is_listed else tables[:3]))
    machine["7402"].code = EXIT_WITHDRAWN
    machine.wait(10)
    assert [each.name.partition("-")[0] for each in machine.folder.glob("7402*")] == ["7402.unused"]
    assert [each.options for each in machine.runs("7402")] == [["--restarts=0"]] * (1 + is_listed)


@pytest.mark.parametrize("fault", ["refused", "damaged", "hung"])
def test_one_failing_node_does_not_keep_the_host_from_being_ready(machine, fault):
    machine["7402"].reports = REFUSED if fault == "refused" else {}
    machine["7402"].code = 3 if fault == "damaged" else None
    machine["7402"].is_hung = fault == "hung"
    machine.serve("data")
    while machine.status is None:
        machine.notifications.clear()
        machine.wait(30)
        assert machine.notifications, "systemd would stop the node that serves"
    assert machine.status.startswith("started with a problem: the node on port 7402")
    assert machine["data"].signals == []


def test_the_start_of_a_host_whose_nodes_are_all_refused_times_out(machine):
    machine["data"].reports = machine["7402"].reports = REFUSED
    assert (machine.wait(100), machine.notifications) == (None, [])


def test_the_supervisor_gives_up_only_once_no_node_runs(machine):
    machine["7402"].code = 3
    machine.wait(RESTART_S_MIN + 1)
    machine["data"].code = 3
    assert (machine.wait(20), machine["7402"].signals) == (None, []), "the second attempt may be about to serve"
    machine["7402"].code = 3
    assert machine.wait(1) == 3


@pytest.mark.parametrize(("has_started", "limit_s"), [(True, SILENCE_S_MAX), (False, STARTING_SILENCE_S_MAX)])
def test_a_node_whose_event_loop_stays_silent_is_killed_and_restarted(machine, has_started, limit_s):
    machine.serve(*["7402"] * has_started)
    hung = machine["7402"]
    hung.is_hung = True
    machine.wait(limit_s - 2)
    assert hung.signals == []
    machine.wait(RESTART_S_MIN + 5)
    assert (hung.signals, machine["7402"].options) == ([systemd.PRINT_STACK, signal.SIGKILL], ["--restarts=1"])
    assert machine["data"].signals == [], "a node that reports is never killed, even if its start is not complete"


def test_no_node_is_killed_after_the_machine_was_suspended(machine):
    machine.serve("data", "7402")
    machine["7402"].is_hung = True
    machine.supervisor.step(86400)
    machine.wait(5)
    assert machine["7402"].signals == []


def test_a_node_that_the_supervisor_cannot_hear_is_not_taken_for_hung(machine):
    machine.serve("data", "7402")
    machine.read = lambda pid: open(machine.folder / "missing")  # noqa: SIM115
    machine.wait(2 * SILENCE_S_MAX)
    assert ([each.signals for each in machine.processes], machine.log.count_of("supervisor error")) == ([[], []], 2)


def test_a_stop_waits_for_the_gate_but_not_for_a_hung_node_and_can_be_forced(machine):
    machine.serve("data", "7402")
    machine["7402"].is_hung = True
    machine.supervisor.request_stop(signal.SIGTERM)
    assert machine.wait(3 * SILENCE_S_MAX) is None
    assert (len(machine.processes), machine["7402"].code) == (2, -signal.SIGKILL)
    machine.supervisor.request_stop(signal.SIGINT)
    machine.wait(1)
    assert machine["data"].signals == [signal.SIGTERM, signal.SIGINT]
