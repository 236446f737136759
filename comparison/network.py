"""Hosts in network namespaces, connected by a switch that can drop packets and limit bandwidth.

The switch has a namespace of its own, so nothing touches this machine's network. The namespaces have no names: each
exists only while a process runs in it, and the kernel kills those processes when this process ends. Nothing is left
behind, however that happens.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

_PACKAGES: Final = {"ip": "iproute2", "tc": "iproute2", "ss": "iproute2", "nft": "nftables"} | dict.fromkeys(
    ("unshare", "nsenter", "setpriv"), "util-linux"
)
_DIES_WITH_PARENT: Final = ("setpriv", "--pdeathsig", "KILL")
_SUBNET: Final = "10.200.0"
_RESOLVER_FILES: Final = ("hosts", "nsswitch.conf", "resolv.conf")
COMMAND_S_MAX: Final = 120


def find_missing_requirement() -> str | None:
    """Return why this machine cannot make hosts, or None."""
    if sys.platform != "linux":
        return "network namespaces exist only on Linux"
    if os.geteuid() != 0:
        return "network namespaces need root; use sudo"
    if packages := sorted({package for program, package in _PACKAGES.items() if not shutil.which(program)}):
        return f"programs are missing; on Debian: apt-get install {' '.join(packages)}"
    trial = subprocess.run(["unshare", "--net", "--mount", "true"], capture_output=True, text=True)
    return (
        f"namespaces cannot be created; a container needs --privileged ({trial.stderr.strip()})"
        if trial.returncode
        else None
    )


class Host:
    """A network namespace, a mount namespace for the resolver's files, and a working directory."""

    def __init__(
        self, name: str, directory: Path, environment: Mapping[str, str], cleanup: contextlib.ExitStack
    ) -> None:
        self.name, self.directory, self.address = name, directory, ""
        self.environment = dict(environment)
        self._cleanup = cleanup
        directory.mkdir()
        holder = self._start(
            ["unshare", "--net", "--mount", "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE
        )
        # Entering it any earlier would lead into this machine's own namespaces.
        if holder.stdout is None or not holder.stdout.readline():
            raise OSError("unshare could not create the namespaces of a host")
        self.pid = holder.pid
        self.check("ip", "link", "set", "lo", "up")

    def _start(self, command: Sequence[object], **options: Any) -> subprocess.Popen[str]:
        process = subprocess.Popen([*_DIES_WITH_PARENT, *map(str, command)], env=self.environment, text=True, **options)
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        return process

    def start(self, *command: object, **options: Any) -> subprocess.Popen[str]:
        """Start a process, which is killed when the network is closed. `options` are those of `Popen`."""
        enter = ["nsenter", f"--target={self.pid}", "--net", "--mount", f"--wd={self.directory}"]
        return self._start([*enter, *command], **options)

    def run(self, *command: object) -> subprocess.CompletedProcess[str]:
        """Run a command to its end. Standard error is part of `stdout`."""
        process = self.start(*command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output, _ = process.communicate(timeout=COMMAND_S_MAX)
        return subprocess.CompletedProcess(list(map(str, command)), process.returncode, output)

    def check(self, *command: object) -> str:
        """Run a command that must succeed, and return its output. Raises OSError."""
        result = self.run(*command)
        if result.returncode:
            raise OSError(f"{command} on {self.name}: {result.stdout}")
        return result.stdout

    @property
    def wrapper(self) -> list[str]:
        """A command prefix that gives a process this host's network, and leaves its files as they are."""
        return ["nsenter", f"--target={self.pid}", "--net"]

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Move the calling thread into this host's network, along with the processes that it starts meanwhile."""
        with open("/proc/thread-self/ns/net") as own, open(f"/proc/{self.pid}/ns/net") as other:
            os.setns(other, os.CLONE_NEWNET)
            try:
                yield
            finally:
                os.setns(own, os.CLONE_NEWNET)

    def count_bytes(self) -> tuple[int, int]:
        """Return the bytes sent and received so far, including headers and retransmissions."""
        [link] = json.loads(self.check("ip", "-json", "-stats", "link", "show", "eth0"))
        return link["stats64"]["tx"]["bytes"], link["stats64"]["rx"]["bytes"]


class Network(contextlib.ExitStack):
    """Faults happen in the switch, so a sender's own kernel reports no error. They last until the network is closed."""

    def __init__(self, directory: Path, environment: Mapping[str, str]) -> None:
        """`environment` is that of the processes that the hosts start."""
        super().__init__()
        self.hosts: dict[str, Host] = {}
        self._environment = environment
        self._directory = directory
        self._addresses_issued = 0

    def start_switch(self) -> None:
        """Call this first."""
        self._switch = Host("switch", self._directory / "switch", self._environment, self)
        self._switch.check("ip", "link", "add", "switch", "up", "type", "bridge")
        self._switch.check(
            "nft", "add table bridge faults; add chain bridge faults forward { type filter hook forward priority 0; }"
        )

    def add_host(self, name: str) -> Host:
        """Connect a new host, which the others can reach by name."""
        host = self.hosts[name] = Host(
            name, self._directory / f"{name}-{self._addresses_issued}", self._environment, self
        )
        self._switch.check("ip", "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", host.pid)
        self._switch.check("ip", "link", "set", name, "master", "switch", "up")
        # Without segmentation offload, the switch sees packets of the size that a wire would carry.
        host.check("ip", "link", "set", "eth0", "gso_max_segs", 1, "up")
        for file in _RESOLVER_FILES:
            (host.directory / file).write_text("hosts: files\n" if file == "nsswitch.conf" else "")
            host.check("mount", "--bind", host.directory / file, f"/etc/{file}")
        self.assign_new_address(host)
        return host

    def unplug(self, host: Host) -> None:
        """Disconnect a host for good, so that not even a reset leaves it. A new host may take its name."""
        self._switch.check("ip", "link", "delete", host.name)

    def assign_new_address(self, host: Host) -> None:
        """Replace the host's address, and point its name at the new one."""
        self._addresses_issued += 1
        host.address = f"{_SUBNET}.{self._addresses_issued}"
        host.check("ip", "-4", "address", "flush", "dev", "eth0")
        host.check("ip", "address", "add", f"{host.address}/24", "dev", "eth0")
        # Byte counts must not depend on this machine's default congestion control.
        host.check("ip", "route", "replace", f"{_SUBNET}.0/24", "dev", "eth0", "congctl", "cubic")
        names = "".join(f"{each.address} {each.name}\n" for each in self.hosts.values())
        for each in self.hosts.values():
            (each.directory / "hosts").write_text(f"127.0.0.1 localhost\n{names}")

    def _drop(self, match: str) -> None:
        self._switch.check("nft", f"add rule bridge faults forward {match} drop")

    def cut(self, host: Host, *others: Host, larger_than: int = 0) -> None:
        """Drop the TCP packets between a host and the others, or only those above a size."""
        for other in others:
            self.block(host, other, larger_than)
            self.block(other, host, larger_than)

    def block(self, source: Host, target: Host, larger_than: int = 0) -> None:
        """Like `cut`, but in one direction."""
        self._drop(f"iifname {source.name} oifname {target.name} meta l4proto tcp meta length > {larger_than}")

    def lose_packets(self, host: Host, sent: int = 100, received: int = 100) -> None:
        """Drop a percentage of the TCP packets that a host sends, and of those that are sent to it."""
        for side, percent in (("iifname", sent), ("oifname", received)):
            if percent:
                self._drop(f"{side} {host.name} meta l4proto tcp numgen random mod 100 <= {percent - 1}")

    def heal(self) -> None:
        """Stop dropping packets."""
        self._switch.check("nft", "flush chain bridge faults forward")

    def forget_connections(self, *hosts: Host) -> None:
        """Act as a firewall that has lost its state: silently drop the hosts' open connections, but allow new ones."""
        flows: set[str] = set()
        for host in hosts:
            for line in host.check("ss", "--tcp", "--numeric", "--no-header", "state", "established").splitlines():
                near, far = (end.replace(":", " . ") for end in line.split()[2:4])
                flows |= {f"{near} . {far}", f"{far} . {near}"}
        assert flows, "there is no connection to forget"
        self._drop(f"ip saddr . tcp sport . ip daddr . tcp dport {{ {', '.join(flows)} }}")

    def limit_bandwidth(self, host: Host, rate: str) -> None:
        """Limit the host's link in each direction to a rate such as "2mbit"."""
        bucket = ("root", "tbf", "rate", rate, "burst", "16kb", "latency", "100ms")
        host.check("tc", "qdisc", "add", "dev", "eth0", *bucket)
        self._switch.check("tc", "qdisc", "add", "dev", host.name, *bucket)

    def delay_lookups(self, host: Host, seconds: int) -> None:
        """Make the host wait this long for a dead name server before each lookup succeeds."""
        self._drop("udp dport 53")
        server = next(each for each in self.hosts.values() if each is not host)
        (host.directory / "resolv.conf").write_text(
            f"nameserver {server.address}\nsearch .\noptions timeout:{seconds} attempts:1\n"
        )
        (host.directory / "nsswitch.conf").write_text("hosts: dns files\n")
