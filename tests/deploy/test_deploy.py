"""Runs the commands, variables and probes in deploy/ as local processes.

Only what a container or machine would provide is substituted: each host gets a directory for its absolute paths, and
loopback ports for its addresses.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from harness.monitoring import fetch, require_program, wait_until

import paxoskv.sync
from paxoskv.tools.local.launcher import free_base_port

DEPLOY = Path(__file__).parents[2] / "deploy"
BIN = Path(sys.executable).parent
HOSTS = range(3)
UNIT = (DEPLOY / "paxoskv.service").read_text()
DOCKERFILE = (DEPLOY / "Dockerfile").read_text().replace("\\\n", "")
IMAGE_VARIABLES = dict(re.findall(r"^ENV (PAXOSKV_\w+)=(.*)", DOCKERFILE, re.MULTILINE))
COMPOSE = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
CONFIG_MAP, HEADLESS, SERVICE, BUDGET, STATEFUL_SET = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
POD = STATEFUL_SET["spec"]["template"]
[CONTAINER] = POD["spec"]["containers"]
MOUNTS = {mount["name"]: mount["mountPath"] for mount in CONTAINER["volumeMounts"]}


def image_command(instruction):
    return json.loads(re.search(rf"^{instruction} .*?(\[.*)", DOCKERFILE, re.MULTILINE)[1])


class Hosts:
    def __init__(self, folder, stack):
        self._folder = folder
        self._stack = stack
        self._base = free_base_port(len(HOSTS))
        self.processes = {}
        self.endpoints = [self.address(host, 7401) for host in HOSTS]

    def address(self, host, port):
        return f"127.0.0.1:{self._base + port - 7400 + host}"

    def localize(self, host, text):
        address = r"(?:paxoskv-(\d)[\w.-]*|0\.0\.0\.0|127\.0\.0\.1):(7\d01)"
        text = re.sub(address, lambda found: self.address(int(found[1] or host), int(found[2])), text)
        text = re.sub(r"^/(?=etc|var)", f"{self._folder}/{host}/", text)
        return text.replace("/opt/paxoskv/bin", str(BIN))

    def start(self, host, command, variables, files):
        for name, text in files.items():
            path = Path(self.localize(host, name))
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(self.localize(host, text))
        self.processes[host] = self.run(host, command, variables)

    def run(self, host, command, variables):
        environment = {"PATH": f"{BIN}:{os.defpath}"} | {
            name: self.localize(host, text) for name, text in variables.items()
        }
        process = subprocess.Popen(
            [self.localize(host, word) for word in command], env=environment, stdin=subprocess.DEVNULL
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def wait_ready(self, port=7601, path="/readyz"):
        def is_ready(host):
            assert self.processes[host].poll() is None
            return fetch(self.address(host, port), path)[0] == 200

        wait_until(lambda: all(map(is_ready, HOSTS)))

    def stop(self, host):
        self.processes[host].terminate()
        assert self.processes[host].wait(30) == 0


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Hosts(tmp_path, stack)


@pytest.mark.extended
def test_systemd_accepts_the_unit(hosts, tmp_path):
    unit = tmp_path / "paxoskv.service"
    unit.write_text(hosts.localize(0, UNIT))
    command = [require_program("systemd-analyze", "systemd"), "verify", unit]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert unit.name not in done.stderr


@pytest.mark.extended
def test_the_units_command_forms_a_cluster_and_stops_cleanly(hosts):
    for host in HOSTS:
        variables = dict(re.findall(r"^Environment=(\w+)=(.*)", UNIT.replace("%H", f"paxoskv-{host}"), re.MULTILINE))
        files = {"/etc/paxoskv/cluster.toml": (DEPLOY / "cluster.toml").read_text()}
        hosts.start(host, shlex.split(re.search("ExecStart=(.*)", UNIT)[1]), variables, files)
    hosts.wait_ready()
    hosts.stop(0)


@pytest.mark.extended
def test_compose_services_pass_the_health_check_only_with_a_quorum(hosts):
    for host, service in enumerate(COMPOSE["services"].values()):
        [config] = service["configs"]
        files = {config["target"]: (DEPLOY / COMPOSE["configs"][config["source"]]["file"]).read_text()}
        hosts.start(
            host, image_command("ENTRYPOINT") + image_command("CMD"), IMAGE_VARIABLES | service["environment"], files
        )
    hosts.wait_ready()
    assert hosts.run(0, ["paxoskv", "put", "k", "v"], IMAGE_VARIABLES).wait(30) == 0
    assert hosts.run(0, image_command("HEALTHCHECK"), IMAGE_VARIABLES).wait(30) == 0
    hosts.stop(1)
    hosts.stop(2)
    assert hosts.run(0, image_command("HEALTHCHECK"), IMAGE_VARIABLES).wait(30) == 1


def test_the_kubernetes_objects_refer_to_each_other():
    spec, labels = STATEFUL_SET["spec"], POD["metadata"]["labels"]
    assert HEADLESS["spec"]["selector"] == SERVICE["spec"]["selector"] == labels
    assert BUDGET["spec"]["selector"] == spec["selector"] == {"matchLabels": labels}
    assert spec["serviceName"] == HEADLESS["metadata"]["name"]
    pods = [
        f"{STATEFUL_SET['metadata']['name']}-{ordinal}.{spec['serviceName']}" for ordinal in range(spec["replicas"])
    ]
    assert re.findall(r'peer = "(.*):', CONFIG_MAP["data"]["cluster.toml"]) == pods


def start_pods(hosts, *ordinals):
    for ordinal in ordinals:
        fields = {"metadata.name": f"paxoskv-{ordinal}"}
        variables = {
            each["name"]: each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
            for each in CONTAINER["env"]
        }
        files = {f"{MOUNTS['config']}/{name}": text for name, text in CONFIG_MAP["data"].items()}
        Path(hosts.localize(ordinal, MOUNTS["data"]), "lost+found").mkdir(parents=True, exist_ok=True)
        hosts.start(ordinal, image_command("ENTRYPOINT") + CONTAINER["args"], IMAGE_VARIABLES | variables, files)
    ports = {port["name"]: port["containerPort"] for port in CONTAINER["ports"]}
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        hosts.wait_ready(ports[CONTAINER[probe]["httpGet"]["port"]], CONTAINER[probe]["httpGet"]["path"])


@pytest.mark.slow
def test_data_survives_when_each_pod_in_turn_loses_its_volume(hosts):
    start_pods(hosts, *HOSTS)
    with paxoskv.sync.connect(hosts.endpoints) as kv:
        kv.put("k", "v")
    for ordinal in HOSTS:
        hosts.stop(ordinal)
        shutil.rmtree(hosts.localize(ordinal, MOUNTS["data"]))
        start_pods(hosts, ordinal)
    hosts.stop(0)
    start_pods(hosts, 0)
    with paxoskv.sync.connect(hosts.endpoints) as kv:
        assert kv.get("k").value == b"v"
        assert [node["node"] for node in kv.status()] == [4, 5, 6]
