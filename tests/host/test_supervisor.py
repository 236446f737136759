"""`paxoskv host` and `config set-nodes-per-host`, with real processes. Each host has a loopback address of its own."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
import urllib.request

import pytest
from cli.calling import PROGRAM
from click.testing import CliRunner
from harness.waiting import eventually

import paxoskv.sync
from paxoskv.cli import main
from paxoskv.storage.directory import lost_votes
from paxoskv.tools.local.launcher import free_base_port

pytestmark = [pytest.mark.real_start, pytest.mark.skipif(sys.platform != "linux", reason="needs all of 127.0.0.0/8")]
HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")


class Site(contextlib.ExitStack):
    """The operator's copy of cluster.toml is in `folder`, and each host has a directory with its own."""

    def __init__(self, folder, *options, hosts=HOSTS):
        super().__init__()
        self.folder, self.hosts, self.processes = folder, hosts, {}
        self.base, self.file = free_base_port(3), folder / "cluster.toml"
        self.endpoints = ",".join(f"{host}:{self.base + 1}" for host in hosts)
        self.ca = folder / "certs/ca.crt" if "--tls" in options else None
        self.run("config", "create", *hosts, "--out", self.file, "--base-port", self.base, "--data", "state", *options)
        # All hosts would use the same monitoring ports.
        self.file.write_text(re.sub("listen_http.*\n", "", self.file.read_text()))
        if self.ca:
            self.run("certs", "--config", self.file)
        self.copy()

    def run(self, *arguments, code=0):
        variables = {"PAXOSKV_ENDPOINTS": self.endpoints, "PAXOSKV_TIMEOUT": "30"}
        variables |= {"PAXOSKV_TLS_CA": str(self.ca)} if self.ca else {}
        result = CliRunner().invoke(main, [*map(str, arguments)], env=variables)
        assert result.exit_code == code, result.output
        return result.stdout

    def copy(self):
        for host in self.hosts:
            (self.folder / host).mkdir(exist_ok=True)
            if self.ca:
                shutil.copytree(self.folder / "certs", self.folder / host / "certs", dirs_exist_ok=True)
            shutil.copy(self.file, self.folder / host / "new")
            os.rename(self.folder / host / "new", self.folder / host / "cluster.toml")

    def start(self, host, *options, wrapper=()):
        before = self.log(host).count("host ready")
        command = [
            *wrapper,
            *PROGRAM,
            "host",
            "--config",
            self.folder / host / "cluster.toml",
            "--name",
            host,
            *options,
        ]
        with (self.folder / f"{host}.log").open("a") as log:
            process = self.processes[host] = self.enter_context(subprocess.Popen(command, stderr=log))
        self.callback(process.send_signal, signal.SIGINT)
        eventually(lambda: self.log(host).count("host ready") > before or process.poll() is not None)
        return process

    def start_all(self, *options):
        for host in self.hosts:
            self.start(host, *options)

    def stop(self, host):
        self.processes[host].terminate()
        assert self.processes[host].wait(60) == 0

    def log(self, host):
        path = self.folder / f"{host}.log"
        return path.read_text() if path.exists() else ""

    def pid(self, host, place):
        return int(re.findall(rf"port={self.base + place} pid=(\d+)", self.log(host))[-1])

    def wait_for_members(self, *ids):
        def is_settled():
            health = json.loads(self.run("health", "--json"))
            return ([each["node"] for each in health["members"]], health["tolerated_failures"]) == ([*ids], 1)

        eventually(is_settled, interval_s=0.3)

    def findings(self, kind):
        return [each for each in json.loads(self.run("health", "--json"))["findings"] if each["kind"] == kind]

    def resize(self, count):
        return json.loads(self.run("config", "set-nodes-per-host", count, "--config", self.file, "--json"))

    def finish(self, edit):
        for command in edit["next"][1].split(" && "):
            self.run(*shlex.split(command)[1:])

    @contextlib.contextmanager
    def counting(self):
        """Increment counters in all shards meanwhile. No call may fail, be lost or take effect twice."""
        done, failures = threading.Event(), []

        def count():
            try:
                with paxoskv.sync.connect(self.endpoints, tls=self.ca or False, timeout=30) as kv:
                    total = 0
                    while not done.wait(0.05):
                        total += 1
                        assert [kv.incr(f"counter/{number}").value for number in range(6)] == [total] * 6
            except Exception as error:
                failures.append(error)

        thread = threading.Thread(target=count)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()
        assert failures == []


@pytest.mark.parametrize("options", [(), ("--tls", "--memory", "2g")], ids=["plain", "tls"])
def test_nodes_per_host_are_raised_lowered_and_raised_again_under_load(tmp_path, options):
    with Site(tmp_path, *options) as site:
        site.start_all("--", "--cache-bytes", "auto")
        site.wait_for_members(1, 2, 3)
        assert 'event="cache sized"' in site.log(HOSTS[0])
        with site.counting():
            edit = site.resize(2)
            assert site.resize(2) == edit, "a repeat changes nothing"
            site.copy()
            site.finish(edit)
            site.wait_for_members(1, 2, 3, 4, 5, 6)
            assert site.findings("config-not-used") == []
            listed = json.loads(site.run("member", "list", "--json"))
            assert ({each["share"] for each in listed["members"]}, listed["shared_zones"]) == ({0.5}, [])
            if options:
                assert [each["cache_bytes"] for each in edit["nodes"]] == ["457m"] * 3
                assert 'node=1 event="cache resized" mib=457 previous_mib=969' in site.log(HOSTS[0])
                assert edit["next"][0].count("certs/node-4/") == 2, "only one host gets a node's private key"

            # A host restarts between the copy and the move, and must still run the node that the file omits.
            edit = site.resize(1)
            assert site.resize(1) == edit
            site.copy()
            site.stop(HOSTS[0])
            site.start(HOSTS[0], "--cache-bytes", "auto")
            site.wait_for_members(1, 2, 3, 4, 5, 6)
            site.finish(edit)
            site.finish(edit)
            site.wait_for_members(1, 2, 3)

            edit = site.resize(2)
            site.copy()
            site.finish(edit)
            site.wait_for_members(1, 2, 3, 7, 8, 9)
        assert (tmp_path / HOSTS[0] / f"state/{site.base + 2}.removed-4").is_dir()


def test_a_failed_node_is_restarted_until_no_node_has_a_usable_directory(tmp_path):
    with Site(tmp_path, "--nodes-per-host", 2) as site:
        site.start_all()
        site.wait_for_members(*range(1, 7))
        host = HOSTS[0]
        assert {"host", "1", "2"} == set(re.findall(r" node=(\w+) event=", site.log(host)))
        first, killed = site.pid(host, 1), site.pid(host, 2)
        os.kill(killed, signal.SIGKILL)
        eventually(lambda: site.pid(host, 2) != killed)
        site.wait_for_members(*range(1, 7))

        marks = [tmp_path / host / f"state/{site.base + place}/lost-votes" for place in (1, 2)]
        marks[1].touch()
        os.kill(site.pid(host, 2), signal.SIGKILL)
        eventually(lambda: "code 3" in site.log(host))
        assert (site.pid(host, 1), site.processes[host].poll()) == (first, None)
        marks[0].touch()
        os.kill(first, signal.SIGKILL)
        assert site.processes[host].wait(60) == 3


def test_a_damaged_node_rejoins_beside_the_other_node_of_its_host(tmp_path):
    with Site(tmp_path, "--nodes-per-host", 2) as site:
        site.start_all()
        site.wait_for_members(*range(1, 7))
        host = HOSTS[0]
        first, data = site.pid(host, 1), tmp_path / host / f"state/{site.base + 2}"
        eventually(lambda: json.loads((data / "node.json").read_text())["cluster_id"])
        lost_votes.mark(data, lost_votes.DAMAGE + "injected")
        os.kill(site.pid(host, 2), signal.SIGKILL)
        site.wait_for_members(1, 3, 4, 5, 6, 7)
        assert site.pid(host, 1) == first
        site.stop(host)
        site.start(host)
        site.wait_for_members(1, 3, 4, 5, 6, 7)
        eventually(lambda: [each["node"] for each in site.findings("disk-damaged")] == [7])
        assert site.findings("config-not-used") == []

        # Without a valid file, the node rejoins with its saved copy.
        (tmp_path / host / "cluster.toml").write_text("invalid")
        lost_votes.mark(data, lost_votes.DAMAGE + "injected")
        os.kill(site.pid(host, 2), signal.SIGKILL)
        site.wait_for_members(1, 3, 4, 5, 6, 8)
        site.copy()
        eventually(lambda: not site.findings("config-not-used"))


def test_a_node_whose_port_is_busy_at_the_start_is_tried_again(tmp_path):
    with Site(tmp_path, "--nodes-per-host", 2) as site:
        with socket.create_server((HOSTS[0], site.base + 2)):
            site.start(HOSTS[0])
            assert f"the node on port {site.base + 2} fails" in site.log(HOSTS[0])
        for host in HOSTS[1:]:
            site.start(host)
        site.wait_for_members(*range(1, 7))


def test_the_nodes_end_with_a_supervisor_that_is_killed(tmp_path):
    with Site(tmp_path, hosts=HOSTS[:1]) as site:
        site.start(HOSTS[0]).kill()
        eventually(lambda: "event=stopped" in site.log(HOSTS[0]))


def test_an_invalid_option_fails_the_command_and_an_invalid_edit_stops_nothing(tmp_path):
    with Site(tmp_path, hosts=HOSTS[:1]) as site:
        assert site.start(HOSTS[0], "--", "--cache-bytes", "plenty").wait(60) == 2
        assert site.start(HOSTS[0], "--name", "elsewhere").wait(60) == 2
        assert f"does not list the host 'elsewhere', only {HOSTS[0]}" in site.log(HOSTS[0])
        site.start(HOSTS[0])
        (tmp_path / HOSTS[0] / "cluster.toml").write_text("[[")
        eventually(lambda: "cluster.toml not used" in site.log(HOSTS[0]))
        site.run("put", "key", "value")
        site.stop(HOSTS[0])


@pytest.mark.parametrize(
    ("options", "error"), [(("--mode", "raft"), "one log"), (("--tls",), "has no ca.key"), (("--tls",), "existing one")]
)
def test_an_edit_that_cannot_work_leaves_the_file_alone(tmp_path, options, error):
    site = Site(tmp_path, *options)
    if error == "existing one":
        site.file.write_text(re.sub(r"certs/node-\d", "certs/own", site.file.read_text()))
    else:
        shutil.rmtree(tmp_path / "certs", ignore_errors=True)
    before = site.file.read_text()
    result = CliRunner().invoke(main, ["config", "set-nodes-per-host", "2", "--config", str(site.file)])
    assert (result.exit_code, error in result.output, site.file.read_text()) == (2, True, before)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_host_returns_with_an_invalid_file_and_health_says_so(tmp_path, mode):
    with Site(tmp_path, "--mode", mode) as site:
        site.start_all()
        site.run("put", "key", "value")
        host = HOSTS[0]
        (tmp_path / host / "cluster.toml").write_text("[[")
        eventually(lambda: site.findings("config-not-used"))
        site.run("config", "check", "--config", tmp_path / host / "cluster.toml", "--name", host, code=2)
        site.stop(host)
        site.start(host)
        assert 'status="started with a problem: cluster.toml is not used' in site.log(host)
        site.wait_for_members(1, 2, 3)
        [finding] = site.findings("config-not-used")
        assert (finding["node"], "invalid TOML" in finding["message"]) == (1, True)
        site.stop(HOSTS[1])
        assert site.run("get", "key").strip() == "value"

        site.start(HOSTS[1])
        site.copy()
        eventually(lambda: not site.findings("config-not-used"))


def test_a_second_edit_overtakes_the_first(tmp_path):
    with Site(tmp_path) as site:
        site.start_all()
        site.wait_for_members(1, 2, 3)
        original = site.file.read_text()
        site.resize(3)
        site.copy()
        eventually(lambda: all(f"node={7 + index} event=refused" in site.log(host) for index, host in enumerate(HOSTS)))
        edit = site.resize(2)
        site.copy()
        site.finish(edit)
        site.wait_for_members(*range(1, 7))
        eventually(lambda: len(list(tmp_path.glob(f"*/state/{site.base + 3}.unused-*"))) == 3)
        assert not any("node restarts" in site.log(host) for host in HOSTS)

        (tmp_path / HOSTS[0] / "cluster.toml").write_text(original)
        eventually(lambda: any("applied epoch 3" in each["message"] for each in site.findings("config-not-used")))


def test_a_node_prints_its_stack_for_the_watchdog_and_exports_its_restarts(tmp_path):
    with Site(tmp_path, hosts=HOSTS[:1]) as site:
        host, http = HOSTS[0], f"{HOSTS[0]}:{site.base + 201}"
        site.start(host, "--listen-http", http)
        os.kill(first := site.pid(host, 1), signal.SIGUSR1)
        eventually(lambda: "most recent call first" in site.log(host))
        os.kill(first, signal.SIGTERM)
        eventually(lambda: site.log(host).count("event=ready") == 2)
        with urllib.request.urlopen(f"http://{http}/metrics") as reply:
            assert b"paxoskv_restarts_total 1.0" in reply.read()


def test_the_supervisor_collects_orphans(tmp_path):
    # Like process 1 of a container, it inherits a process that it has not started.
    wrapper = ["sh", "-c", f'sleep 1000 & echo $! >{tmp_path}/orphan; exec "$@"', "sh"]
    with Site(tmp_path, hosts=HOSTS[:1]) as site:
        site.start(HOSTS[0], wrapper=wrapper)
        os.kill(orphan := int((tmp_path / "orphan").read_text()), signal.SIGKILL)
        eventually(lambda: not os.path.exists(f"/proc/{orphan}"))
        site.stop(HOSTS[0])
