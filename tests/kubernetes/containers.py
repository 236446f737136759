"""Runs an image as a container runtime would, with bubblewrap and without cgroups, on a network of its own.

A container has its own processes, host name, network and mounts. Its root is read-only, and it runs as the image's user
without capabilities. Nothing limits its memory or CPU.
"""

import contextlib
import errno
import os
import platform
import socket
import struct
import subprocess
import tempfile
from pathlib import Path

from hosts.network import Network

_SOCKET_CALLS = {"x86_64": 41, "aarch64": 198}
# bubblewrap gives up the right to kill the image's user. As the first process of an outer namespace, it needs none: the
# kernel ends the container with it.
_BWRAP = ("unshare", "--pid", "--kill-child", "--mount-proc", "bwrap")


class ContainerNetwork(Network):
    """Every container gets a new address. Nobody can resolve a name until it is published."""

    def __init__(self, directory, ipv6=False):
        super().__init__(directory)
        self.is_ipv6 = ipv6

    def assign_new_address(self, host):
        self._addresses_issued += 1
        number = self._addresses_issued
        host.address = f"fd00:200::{number}" if self.is_ipv6 else f"10.200.0.{number}"
        host.check("ip", "address", "add", f"{host.address}/{64 if self.is_ipv6 else 24}", "dev", "eth0", "nodad")
        publish_names(host, [])

    def remove_host(self, host):
        self.unplug(host)
        del self.hosts[host.name]


def publish_names(host, records):
    """Give a host these pairs of a name and an address. The file is mounted, so it must be changed in place."""
    text = "".join(f"{address} {name}\n" for name, address in [("localhost", "127.0.0.1"), *records])
    with (host.directory / "hosts").open("r+") as file:
        if (previous := file.read()).strip() != text.strip():
            file.seek(0)
            file.write(text.ljust(len(previous), "\n"))


class Container:
    """One process of an image. `mounts` maps a path in the container to a source and whether it is writable."""

    def __init__(
        self, image, host, log, *, name, arguments, variables, mounts, groups=(), is_process_1=True, **options
    ):
        self.image, self._is_process_1 = image, is_process_1
        self._variables = dict(each.split("=", 1) for each in image.config["Env"]) | {"HOSTNAME": name} | variables
        user, group = image.config["User"].split(":")
        self._become_user = [
            *["/usr/bin/setpriv", f"--reuid={user}", f"--regid={group}", f"--groups={','.join([group, *groups])}"],
            *["--no-new-privs", "--bounding-set=-all"],
        ]
        sandbox = ["--ro-bind", image.root, "/", "--dev", "/dev", "--proc", "/proc"]
        sandbox += ["--unshare-pid", "--unshare-ipc", "--unshare-uts", "--hostname", name]
        sandbox += ["--as-pid-1"] if is_process_1 else []
        resolver = {f"/etc/{file}": (host.directory / file, False) for file in ("hosts", "nsswitch.conf")}
        for target, (source, is_writable) in sorted((resolver | mounts).items()):
            _make_mount_point(image.root / target.replace("/var/run/", "/run/").lstrip("/"), source.is_dir())
            sandbox += ["--bind" if is_writable else "--ro-bind", source, target]
        with contextlib.ExitStack() as files:
            reader, writer = os.pipe()
            report, inherited = files.enter_context(open(reader)), [writer]
            sandbox += ["--info-fd", writer]
            if options.pop("without_ipv6", False):
                inherited.append(files.enter_context(_filter_without_ipv6()).fileno())
                sandbox += ["--seccomp", inherited[-1]]
            assert not options
            command = self._in_container([*image.config["Entrypoint"], *(arguments or image.config["Cmd"])])
            output = files.enter_context(log.open("a"))
            self._process = host.start(
                *_BWRAP, *sandbox, *command, pass_fds=inherited, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
            os.close(writer)
            # The report ends with a brace, once the container's first process exists.
            assert any(line.startswith("}") for line in report), f"bubblewrap has failed: {log.read_text()}"
            self._first_pid = _child_of(_child_of(self._process.pid))

    def _in_container(self, command, variables=None):
        settings = [f"{name}={text}" for name, text in (self._variables | (variables or {})).items()]
        directory = self.image.config["WorkingDir"] or "/"
        return [*self._become_user, "/usr/bin/env", "--ignore-environment", f"--chdir={directory}", *settings, *command]

    @property
    def exit_code(self):
        """None while it runs."""
        return self._process.poll()

    def signal(self, number):
        """Signal the image's process. Returns False if that does not exist yet, or no longer."""
        with contextlib.suppress(OSError, IndexError):
            if self.exit_code is None:
                os.kill(self._first_pid if self._is_process_1 else _child_of(self._first_pid), number)
                return True
        return False

    def kill(self):
        self._process.kill()
        self._process.wait()

    def command(self, words, variables=None):
        """Return the command line that runs a further program in the container."""
        assert self.exit_code is None, "the container is not running"
        namespaces = ["--mount", "--net", "--pid", "--ipc", "--uts", "--root", "--wd"]
        return ["nsenter", f"--target={self._first_pid}", *namespaces, *self._in_container(words, variables)]


def _child_of(pid):
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])


def _make_mount_point(path, is_directory):
    if is_directory:
        path.mkdir(parents=True, exist_ok=True)
    else:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()


def _filter_without_ipv6():
    """Return a seccomp program under which IPv6 sockets fail as they do on a kernel without IPv6."""
    load, jump_if_equal, finish = 0x20, 0x15, 0x06
    program = [
        (load, 0, 0, 0),  # The number of the system call.
        (jump_if_equal, 0, 3, _SOCKET_CALLS[platform.machine()]),
        (load, 0, 0, 16),  # Its first argument.
        (jump_if_equal, 0, 1, socket.AF_INET6),
        (finish, 0, 0, 0x50000 | errno.EAFNOSUPPORT),
        (finish, 0, 0, 0x7FFF0000),  # Allow.
    ]
    file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
    file.write(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    file.seek(0)
    return file
