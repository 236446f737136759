"""A cluster with one node on each host, and the host of its clients."""

import json
import subprocess
import sys
from pathlib import Path

from harness.waiting import eventually
from hosts.network import COMMAND_S_MAX

PAXOSKV = (sys.executable, "-m", "paxoskv")
_CLIENTS = Path(__file__).with_name("clients.py")


class Cluster:
    """Node N runs on `hosts[N]`. Commands and client programs run on `app`."""

    def __init__(self, network, mode="paxos", nodes=3, replicas=None, tls=False, options=(), insecure=True):
        self.hosts = {number: network.add_host(f"node{number}") for number in range(1, nodes + 1)}
        self.app = network.add_host("app")
        self.app.environment["PAXOSKV_ENDPOINTS"] = ",".join(map(self.endpoint, self.hosts))
        config = self.app.directory / "cluster.toml"
        lines = ['cluster = "test"', f'mode = "{mode}"', "epoch = 1", f"replicas = {replicas}" if replicas else ""]
        lines += ["insecure = true"] if insecure else []
        for number, host in self.hosts.items():
            lines += [
                "[[nodes]]",
                f"id = {number}",
                f'client = "{self.endpoint(number)}"',
                f'peer = "{host.name}:7501"',
            ]
        config.write_text("\n".join(lines))
        certificates = self.app.directory / "certs"
        if tls:
            self.check("certs", "--config", config)
            self.app.environment["PAXOSKV_TLS_CA"] = str(certificates / "ca.crt")
        self.processes = {}
        for number, host in self.hosts.items():
            flags = ["--config", config, "--node", number, "--data", host.directory / "data"]
            flags += ["--tls-dir", certificates / f"node-{number}"] if tls else []
            with (host.directory / "node.log").open("w") as log:
                self.processes[number] = host.start(*PAXOSKV, "serve", *flags, *options, stdout=log, stderr=log)
        eventually(lambda: all("event=ready" in self.log(number) for number in self.hosts))
        eventually(lambda: not insecure or self.run("health").returncode == 0)

    def endpoint(self, number):
        return f"{self.hosts[number].name}:7401"

    def log(self, number):
        return (self.hosts[number].directory / "node.log").read_text()

    def run(self, *arguments):
        """Run a paxoskv command."""
        return self.app.run(*PAXOSKV, *arguments)

    def check(self, *arguments):
        """Run a paxoskv command that must succeed, and return its output."""
        return self.app.check(*PAXOSKV, *arguments)

    def status(self):
        return json.loads(self.check("status", "--json"))

    def run_client(self, program, *arguments, fault=None):
        """Run a function of `hosts.clients`, which must succeed, and return its output.

        `fault` is called when the program asks for it.
        """
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = self.app.start(sys.executable, "-P", _CLIENTS, program.__name__, *arguments, **pipes)
        output = ""
        if fault is not None:
            for line in process.stdout:
                if line == "ready\n":
                    fault()
                    break
                output += line
        output += process.communicate("\n", COMMAND_S_MAX)[0]
        assert process.returncode == 0, output
        return output
