"""Runs the files in deploy/ as local processes, with stand-ins for systemd, Kubernetes and Compose.

Only what a container or machine would provide is substituted: each host gets a directory for its absolute paths, and
loopback ports for its addresses. Host N is `paxoskv-N` or 10.0.0.N+1. This is quick enough for CI;
tests/kubernetes runs the real image and the real controllers.
"""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from harness.manual import REPOSITORY
from harness.monitoring import fetch
from harness.waiting import eventually
from paxoskv.tools.local.launcher import free_base_port

DEPLOY = REPOSITORY / "deploy"
BIN = Path(sys.executable).parent
START_UNITS = """\
install -D -m 644 cluster.toml /etc/paxoskv/cluster.toml
install -m 644 deploy/paxoskv@.service deploy/paxoskv.target /etc/systemd/system/
systemctl enable --now paxoskv.target paxoskv@7401 paxoskv@7402 paxoskv@7403
"""
"""Starts a unit for each node, as the manual of 0.6.0 does."""
FOUNDERS = range(3)
UNIT = (DEPLOY / "paxoskv.service").read_text()
DOCKERFILE = (DEPLOY / "Dockerfile").read_text().replace("\\\n", "")
IMAGE_VARIABLES = dict(re.findall(r"^ENV (PAXOSKV_\w+)=(.*)", DOCKERFILE, re.MULTILINE))
COMPOSE = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
_OBJECTS = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
CONFIG_MAP, HEADLESS, SERVICE, BUDGET, STATEFUL_SET = _OBJECTS
POD = STATEFUL_SET["spec"]["template"]
[CONTAINER] = POD["spec"]["containers"]
MOUNTS = {mount["name"]: mount["mountPath"] for mount in CONTAINER["volumeMounts"]}
_TIMEOUT_S = 90
_ADDRESS = re.compile(
    r"(?:paxoskv-(?P<name>\d)[\w.-]*|10\.0\.0\.(?P<ip>\d)|(?P<service>paxoskv)|\[::\]|0\.0\.0\.0|127\.0\.0\.1)"
    r"(?P<separator>[:-])(?P<port>7[456]0\d)\b"
)


def image_command(instruction):
    return shlex.join(json.loads(re.search(rf"^{instruction} .*?(\[.*)", DOCKERFILE, re.MULTILINE)[1]))


class Hosts(contextlib.ExitStack):
    """Machines that share a working directory, and the node process of each."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.base = free_base_port(7)
        self.processes = {}
        self.endpoints = [self.address(host, 7401) for host in FOUNDERS]
        self.shell = {"PAXOSKV_ENDPOINTS": ",".join(self.endpoints), "PAXOSKV_TIMEOUT": "30"}
        """The variables of the operator's shell."""

    def address(self, host, port):
        return f"127.0.0.1:{self.base + port - 7400 + host}"

    def localize(self, host, text):
        def address(found):
            owner = int(found["ip"]) - 1 if found["ip"] else 0 if found["service"] else int(found["name"] or host)
            return self.address(owner, int(found["port"])).replace(":", found["separator"])

        text = re.sub(r"(?<=-p )7401\b", str(self.base + 1), _ADDRESS.sub(address, text))
        for name, port in re.findall(r"([\w.-]+):(\d{4,5})\b", text):
            assert name == "127.0.0.1", f"{name}:{port} has no stand-in"
            assert 0 < int(port) - self.base < 300, f"{name}:{port} has no stand-in"
        text = re.sub(r"(?<![\w./])/(?=etc/|var/|usr/local/)", f"{self.folder}/{host}/", text)
        return text.replace("/opt/paxoskv/bin", str(BIN))

    def path(self, host, name):
        return Path(self.localize(host, name))

    def write(self, host, name, text):
        self.path(host, name).parent.mkdir(parents=True, exist_ok=True)
        self.path(host, name).write_text(self.localize(host, text))

    def spawn(self, host, line, variables=None, **options):
        """Start a shell command, with the operator's variables unless others are given."""
        environment = self.shell
        if variables is not None:
            environment = {name: self.localize(host, text) for name, text in variables.items()}
        process = subprocess.Popen(
            ["bash", "-o", "pipefail", "-ec", self.localize(host, line)],
            env={"PATH": f"{BIN}:{os.environ['PATH']}", "PYTHONPATH": str(REPOSITORY)} | environment,
            cwd=self.folder,
            text=True,
            **{"stdin": subprocess.DEVNULL} | options,
        )
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def run(self, line, host=0, variables=None, stdin="", code=0):
        """Run a shell command to its end, and return its output."""
        process = self.spawn(host, line, variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        output = process.communicate(stdin, _TIMEOUT_S)[0]
        assert process.returncode == code, f"{line}\n{output}"
        return output

    def export(self, line):
        """Run a command that sets variables in the operator's shell."""
        exported = [each.split("=", 1) for each in self.run(f"{line}; env -0").split("\0")]
        self.shell = dict([each for each in exported if each[0].startswith("PAXOSKV_")])

    def start(self, host, line, variables=None, **options):
        assert host not in self.processes
        self.processes[host] = self.spawn(host, f"exec {line}", variables, **options)
        return self.processes[host]

    def stop(self, *hosts):
        for host in hosts:
            self.processes[host].terminate()
        assert [self.processes.pop(host).wait(_TIMEOUT_S) for host in hosts] == [0] * len(hosts)

    def exit_code(self, host):
        return self.processes.pop(host).wait(_TIMEOUT_S)

    def wait_ready(self, *hosts, port=7601, path="/readyz"):
        def is_ready(host):
            if self.processes[host].poll() is not None:
                pytest.fail(f"the node on host {host} exited")
            return fetch(self.address(host, port), path)[0] == 200

        eventually(lambda: all(map(is_ready, hosts or self.processes)))


class Systemd:
    """Runs `systemctl` commands with the unit that was installed on a host. It does not restart a failed service."""

    def __init__(self, hosts):
        self._hosts = hosts

    def run(self, line, host):
        match line.split():
            case ["systemctl", "stop", "paxoskv"]:
                self._hosts.stop(host)
            case ["systemctl", "kill", "--kill-whom=main", "--signal=SIGINT", "paxoskv"]:
                self._hosts.processes[host].send_signal(signal.SIGINT)
            case ["systemctl", "restart", "paxoskv"] | ["systemctl", "enable", "--now", "paxoskv"]:
                self._hosts.stop(*{host} & self._hosts.processes.keys())
                self._start(host)
            case words:
                assert words[0] != "systemctl", f"{line} has no stand-in"
                self._hosts.run(line, host)

    def _start(self, host):
        unit = self._hosts.path(host, "/etc/systemd/system/paxoskv.service").read_text()
        variables = dict(re.findall(r"^Environment=(\w+)=(.*)", unit.replace("%H", f"paxoskv-{host}"), re.MULTILINE))
        overrides = self._hosts.path(host, re.search("EnvironmentFile=-(.*)", unit)[1])
        if overrides.exists():
            variables |= dict(line.split("=", 1) for line in overrides.read_text().splitlines())
        state = self._hosts.path(host, "/var/lib/" + re.search("StateDirectory=(.*)", unit)[1])
        state.mkdir(parents=True, exist_ok=True)
        self._hosts.start(host, re.search("ExecStart=(.*)", unit)[1], variables)


class Kubernetes:
    """Runs `kubectl` commands on the manifest's StatefulSet."""

    def __init__(self, hosts):
        self._hosts = hosts
        self._added = {}
        self._claims_to_delete = set()

    def run(self, line):
        hosts, name = self._hosts, f"statefulset/{STATEFUL_SET['metadata']['name']}"
        match shlex.split(line)[1:]:
            case ["apply", "-f", "deploy/kubernetes.yaml"]:
                self._scale(STATEFUL_SET["spec"]["replicas"])
            case ["create", "configmap", "paxoskv-security", literal]:
                self._added.update([literal.removeprefix("--from-literal=").split("=", 1)])
            case ["rollout", "status", target] if target == name:
                self._wait_until_ready()
            case ["exec", pod, "--", *command]:
                hosts.run(shlex.join(command), self._ordinal(pod), self._variables(self._ordinal(pod)))
            case ["scale", target, replicas] if target == name:
                self._scale(int(replicas.removeprefix("--replicas=")))
            case ["set", "env", target, *assignments] if target == name:
                self._added |= dict(each.split("=", 1) for each in assignments)
                for ordinal in sorted(hosts.processes, reverse=True):
                    self._recreate(ordinal)
                    self._wait_until_ready()
            case ["delete", "pvc", claim, *options]:
                ordinal = self._ordinal(claim.removeprefix("data-"))
                assert ordinal not in hosts.processes or options == ["--wait=false"], "a pod holds the claim"
                self._claims_to_delete.add(ordinal)
            case ["delete", "pod", pod]:
                self._recreate(self._ordinal(pod))
            case _:
                raise AssertionError(f"{line} has no stand-in")

    def _ordinal(self, pod):
        return int(pod.removeprefix(f"{STATEFUL_SET['metadata']['name']}-"))

    def _variables(self, ordinal):
        fields = {"metadata.name": f"paxoskv-{ordinal}"}
        variables = {
            each["name"]: each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
            for each in CONTAINER["env"]
        }
        for name, text in self._added.items():
            variables[name] = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)
        return IMAGE_VARIABLES | variables

    def _scale(self, replicas):
        self._hosts.stop(*[ordinal for ordinal in self._hosts.processes if ordinal >= replicas])
        for ordinal in range(len(self._hosts.processes), replicas):
            self._create(ordinal)

    def _recreate(self, ordinal):
        self._hosts.stop(ordinal)
        self._create(ordinal)

    def _create(self, ordinal):
        volume = self._hosts.path(ordinal, MOUNTS["data"])
        if ordinal in self._claims_to_delete:
            self._claims_to_delete.remove(ordinal)
            shutil.rmtree(volume)
        (volume / "lost+found").mkdir(parents=True, exist_ok=True)
        for name, text in CONFIG_MAP["data"].items():
            self._hosts.write(ordinal, f"{MOUNTS['config']}/{name}", text)
        command = f"{image_command('ENTRYPOINT')} {shlex.join(CONTAINER['args'])}"
        self._hosts.start(ordinal, command, self._variables(ordinal))

    def _wait_until_ready(self):
        ports = {port["name"]: port["containerPort"] for port in CONTAINER["ports"]}
        request = CONTAINER["readinessProbe"]["httpGet"]
        self._hosts.wait_ready(port=ports[request["port"]], path=request["path"])


def run_compose(hosts, line):
    """Run a `docker compose` command."""
    services = COMPOSE["services"]
    match shlex.split(line.removeprefix("docker compose ")):
        case ["export", "COMPOSE_FILE=deploy/compose.yaml"]:
            pass
        case ["up", "--build", "--wait"] | ["up", "--wait"]:
            for host, service in enumerate(services.values()):
                if host in hosts.processes:
                    continue
                [config] = service["configs"]
                source = DEPLOY / COMPOSE["configs"][config["source"]]["file"]
                hosts.write(host, config["target"], source.read_text())
                command = f"{image_command('ENTRYPOINT')} {shlex.join(service['command'])}"
                hosts.start(host, command, IMAGE_VARIABLES | service["environment"])
            hosts.wait_ready()
        case ["rm", "--stop", "--force", name]:
            hosts.stop(list(services).index(name))
        case ["docker", "volume", "rm", name]:
            mounts = [f"{COMPOSE['name']}_{service['volumes'][0]}".split(":") for service in services.values()]
            host = [volume for volume, _ in mounts].index(name)
            shutil.rmtree(hosts.path(host, mounts[host][1]))
        case ["exec", name, *command]:
            hosts.run(shlex.join(command), list(services).index(name), IMAGE_VARIABLES | services[name]["environment"])
        case _:
            raise AssertionError(f"{line} has no stand-in")
