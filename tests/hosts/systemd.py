"""A stand-in for systemd on one host, which runs the units in deploy/."""

import re
import shutil

from harness.deployment import BIN, DEPLOY
from hosts.network import COMMAND_S_MAX

_TARGET = "paxoskv.target"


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
                case ["systemctl", "enable", "--now", *units]:
                    self._enabled.update(units)
                    self._start(units)
                case ["systemctl", "enable", *units]:
                    self._enabled.update(units)
                case ["systemctl", "start", *units]:
                    self._start(units)
                case ["systemctl", "disable", "--now", *units]:
                    self._enabled.difference_update(units)
                    self._stop(units)
                case ["systemctl", "disable", *units]:
                    self._enabled.difference_update(units)
                case ["systemctl", "stop", *units]:
                    self._stop(units)
                case words:
                    assert words[0] != "systemctl", f"{command} has no stand-in"
                    self.host.check(*words)

    def exit_codes(self):
        """Wait for all nodes to exit."""
        return [self.processes.pop(name).wait(COMMAND_S_MAX) for name in list(self.processes)]

    def _localize(self, text):
        return text.replace("/etc/", f"{self.host.directory}/etc/").replace("/opt/paxoskv/bin", str(BIN))

    def _read_unit(self, service):
        name, at, port = service.partition("@")
        text = (self.host.directory / f"etc/systemd/system/{name}{at}.service").read_text()
        return self._localize(text).replace("%H", self.host.name).replace("%i", port)

    def _services(self, units, relation):
        """Return the services among the units, and the enabled ones that have this relation to a target among them."""
        services = set(units) - {_TARGET}
        if _TARGET in units:
            services |= {
                each for each in self._enabled - {_TARGET} if f"\n{relation}={_TARGET}\n" in self._read_unit(each)
            }
        assert services
        return services

    def _stop(self, units):
        processes = [self.processes.pop(each) for each in self._services(units, "PartOf") & self.processes.keys()]
        for process in processes:
            process.terminate()
        assert {process.wait(COMMAND_S_MAX) for process in processes} <= {0}

    def _start(self, units):
        for service in sorted(self._services(units, "WantedBy") - self.processes.keys()):
            unit = self._read_unit(service)
            settings = re.findall(r"^Environment=(.*)", unit, re.MULTILINE)
            command = re.search("ExecStart=(.*)", unit)[1]
            for name, value in (setting.split("=") for setting in settings):
                command = command.replace(f"${{{name}}}", value)
            (self.host.directory / "var" / re.search("StateDirectory=(.*)", unit)[1]).mkdir(exist_ok=True)
            with (self.host.directory / f"{service}.log").open("a") as log:
                self.processes[service] = self.host.start("env", *settings, *command.split(), stdout=log, stderr=log)
