"""A stand-in for systemd on one host, which runs the instances of deploy/paxoskv@.service."""

import re
import shutil

from harness.deployment import BIN, DEPLOY
from hosts.network import COMMAND_S_MAX


class Systemd:
    """The host gets its own /var/lib, and a directory in place of /etc. A failed service is not restarted."""

    def __init__(self, host):
        self.host = host
        self.processes = {}
        self._enabled = set()
        for name in ("etc/systemd/system", "var"):
            (host.directory / name).mkdir(parents=True)
        host.check("mount", "--bind", host.directory / "var", "/var/lib")
        shutil.copytree(DEPLOY, host.directory / "deploy")

    def run(self, line):
        """Run a line of the guide."""
        for command in self._localize(line).split(" && "):
            match command.split():
                case ["systemctl", "enable", "--now", "paxoskv.target", *instances]:
                    self._enabled |= {name.removeprefix("paxoskv@") for name in instances}
                    self._start_target()
                case ["systemctl", "start", "paxoskv.target"]:
                    self._start_target()
                case ["systemctl", "stop", "paxoskv.target"]:
                    assert "\nPartOf=paxoskv.target\n" in self._template()
                    for process in self.processes.values():
                        process.terminate()
                    assert set(self.exit_codes()) <= {0}
                case words:
                    assert words[0] != "systemctl", f"{command} has no stand-in"
                    self.host.check(*words)

    def exit_codes(self):
        """Wait for all nodes to exit."""
        return [self.processes.pop(port).wait(COMMAND_S_MAX) for port in list(self.processes)]

    def _localize(self, text):
        return text.replace("/etc/", f"{self.host.directory}/etc/").replace("/opt/paxoskv/bin", str(BIN))

    def _template(self):
        return self._localize((self.host.directory / "etc/systemd/system/paxoskv@.service").read_text())

    def _start_target(self):
        assert "\nWantedBy=paxoskv.target\n" in self._template()
        for port in sorted(self._enabled - self.processes.keys()):
            unit = self._template().replace("%H", self.host.name).replace("%i", port)
            settings = re.findall(r"^Environment=(.*)", unit, re.MULTILINE)
            command = re.search("ExecStart=(.*)", unit)[1]
            for name, value in (setting.split("=") for setting in settings):
                command = command.replace(f"${{{name}}}", value)
            (self.host.directory / "var" / re.search("StateDirectory=(.*)", unit)[1]).mkdir(exist_ok=True)
            with (self.host.directory / f"{port}.log").open("a") as log:
                self.processes[port] = self.host.start("env", *settings, *command.split(), stdout=log, stderr=log)
