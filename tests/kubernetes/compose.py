"""A stand-in for the Docker engine behind `docker compose`. Compose's own program reads and merges the files."""

import json
import os
import shutil
import signal
import subprocess
from pathlib import Path

from harness.waiting import eventually
from kubernetes.containers import Container, publish_names

_UNDERSTOOD = {
    *["build", "cap_drop", "command", "configs", "entrypoint", "environment", "networks", "ports", "read_only"],
    *["restart", "stop_grace_period", "tmpfs", "volumes"],
}


class Compose:
    """Runs the services as containers, and forwards their ports from the loopback address of `docker_host`."""

    def __init__(self, program, network, docker_host, clone, directory):
        self.source_image = None
        """The image that a build of the clone gives."""
        self.containers = {}
        self.fewest_running = 0
        """The lowest number of running containers since the test last set this."""
        self._program, self._network, self._docker_host = program, network, docker_host
        self._clone, self._directory = clone, directory
        self._image, self._hosts, self._created_from, self._forwarders = None, {}, {}, {}

    def docker(self, arguments, variables):
        """Run a `docker` command, or return the command line that does."""
        if arguments[:2] == ["volume", "rm"]:
            return ["rm", "-r", self._directory / arguments[2]]
        project = json.loads(
            subprocess.check_output([self._program, "config", "--format=json"], cwd=self._clone, env=variables)
        )
        match arguments:
            case ["compose", "build"]:
                self._image = self.source_image
            case ["compose", "up", "--build", "--wait"]:
                self._image = self.source_image
                self._up(project, project["services"])
            case ["compose", "up", "--wait", *names]:
                self._up(project, names or project["services"])
            case ["compose", "rm", "--stop", "--force", name]:
                self._remove(project, [name])
            case ["compose", "down", "--volumes"]:
                self._remove(project, [*self.containers])
                for volume in project["volumes"].values():
                    shutil.rmtree(self._directory / volume["name"])
            case ["compose", "exec", *words]:
                passed = {}
                while words[0].startswith("-"):
                    if words.pop(0) == "-e":
                        name = words.pop(0)
                        passed[name] = variables[name]
                return self.containers[words[0]].command(words[1:], passed)
            case _:
                raise AssertionError(f"docker {arguments} has no stand-in")
        return None

    def is_healthy(self, name):
        container = self.containers[name]
        check = container.command(container.image.config["Healthcheck"]["Test"][1:])
        return subprocess.run(check, capture_output=True).returncode == 0

    def _up(self, project, names):
        """Create the services that are missing or have changed, all at once, as Compose does."""
        changed = [name for name in names if self._created_from.get(name) != (self._image, project["services"][name])]
        self._remove(project, [name for name in changed if name in self.containers])
        for name in changed:
            self._create(project, name, project["services"][name])
        for host in self._hosts.values():
            publish_names(host, [(name, each.address) for name, each in self._hosts.items()])
        eventually(lambda: all(map(self.is_healthy, names)), timeout_s=120, interval_s=1)

    def _create(self, project, name, service):
        assert service.keys() <= _UNDERSTOOD
        assert (service["read_only"], service["cap_drop"]) == (True, ["ALL"])
        host = self._hosts[name] = self._network.add_host(name)
        mounts = {
            each["target"]: (Path(project["configs"][each["source"]]["file"]), False) for each in service["configs"]
        }
        for target in service["tmpfs"]:
            mounts[target] = (host.directory / "tmp", True)
            mounts[target][0].mkdir()
            mounts[target][0].chmod(0o1777)
        for each in service["volumes"]:
            source = Path(each["source"])
            if each["type"] == "volume":
                source = self._directory / project["volumes"][each["source"]]["name"]
                if not source.exists():  # Docker fills a new volume from the image, with the owner.
                    subprocess.check_call(["cp", "--archive", f"{self._image.root}{each['target']}", source])
            mounts[each["target"]] = (source, not each.get("read_only"))
        self._created_from[name] = (self._image, service)
        self.containers[name] = Container(
            self._image,
            host,
            self._directory / f"{name}.log",
            name=os.urandom(6).hex(),
            arguments=service["command"],
            variables=service["environment"],
            mounts=mounts,
        )
        self._forwarders[name] = [
            self._docker_host.start(
                "socat",
                f"TCP-LISTEN:{port['published']},bind={port['host_ip']},reuseaddr,fork,nodelay",
                f"TCP:{host.address}:{port['target']},nodelay",
                stderr=subprocess.DEVNULL,
            )
            for port in service["ports"]
        ]

    def _remove(self, project, names):
        for name in names:
            self.containers[name].signal(signal.SIGTERM)
        for name in names:
            container, grace_s = self.containers.pop(name), project["services"][name]["stop_grace_period"]
            eventually(lambda: container.exit_code is not None, timeout_s=int(grace_s.removesuffix("s")))  # noqa: B023
            assert container.exit_code == 0
            for forwarder in self._forwarders.pop(name):
                forwarder.kill()
                forwarder.wait()
            self._network.remove_host(self._hosts.pop(name))
            del self._created_from[name]
        self.fewest_running = min(self.fewest_running, len(self.containers))
