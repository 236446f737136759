"""An x86-64 machine under qemu's software emulation, with a root shell on its serial console.

The guest is paxoskv-0, at 10.0.2.100. qemu's restricted network gives it no route, only forwarded ports. On the host,
paxoskv-N has an address of its own in 127.0.0.0/8, so that both sides can use the guide's ports and one cluster.toml.
"""

import contextlib
import random
import re
import shlex
import socket
import subprocess

from harness.waiting import eventually

# Emulation is over ten times slower than the host. Only a failing test waits this long.
WAIT_S_MAX = 600
NAMES = ("paxoskv-0", "paxoskv-1", "paxoskv-2")
_SUBNET = f"127.{random.randrange(1, 255)}.{random.randrange(256)}"
ADDRESSES = {name: f"{_SUBNET}.{100 + number}" for number, name in enumerate(NAMES)}
"""Where the host reaches each machine."""
GUEST = ADDRESSES[NAMES[0]]
_PORTS = (7401, 7402, 7403, 7501, 7502, 7503)
_KERNEL_OPTIONS = (
    "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet loglevel=2 mitigations=off cryptomgr.notests nowatchdog "
    f"systemd.show_status=0 systemd.default_timeout_start_sec={WAIT_S_MAX} "
    f"systemd.default_device_timeout_sec={WAIT_S_MAX}"
)


def wait_for(check):
    __tracebackhide__ = True
    return eventually(check, timeout_s=WAIT_S_MAX, interval_s=1)


@contextlib.contextmanager
def running(*command, **options):
    """Run a process, and kill it at the end. It also dies with the test process."""
    with subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *command], stdin=subprocess.DEVNULL, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def _network():
    options = ["user,id=network,restrict=on,ipv6=off"]
    for port in _PORTS:
        options.append(f"hostfwd=tcp:{GUEST}:{port}-10.0.2.100:{port}")
        for number, name in enumerate(NAMES[1:], 1):
            relay = f"socat -lf/dev/null - TCP:{ADDRESSES[name]}:{port},,nodelay"
            options.append(f"guestfwd=tcp:10.0.2.{100 + number}:{port}-cmd:{relay}")
    return ",".join(options)


class Machine:
    """`directory` gets the console's log. The machine writes to the image's disk unless `is_disposable`."""

    def __init__(self, image, directory, *, is_disposable=False):
        self._image, self._directory, self._is_disposable = image, directory, is_disposable
        self._power = contextlib.ExitStack()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.cut_power()

    def boot(self, *, init="/sbin/init", drive=None):
        """`drive` is the Unix socket of an NBD server, which becomes /dev/vda."""
        snapshot = "on" if self._is_disposable else "off"
        self._console, guest_end = socket.socketpair()
        self._power.enter_context(self._console).settimeout(WAIT_S_MAX)
        self._log = self._power.enter_context((self._directory / "console.log").open("ab", buffering=0))
        command = [
            *("qemu-system-x86_64", "-machine", "q35", "-cpu", "Westmere", "-accel", "tcg", "-m", "1024"),
            *("-nodefaults", "-display", "none", "-no-reboot"),
            *("-kernel", self._image.kernel, "-append", f"{_KERNEL_OPTIONS} init={init}"),
            # Debian's cloud kernel has the NVMe driver built in, so it needs no initial RAM disk.
            *("-drive", f"file={self._image.disk},if=none,id=root,format=raw,snapshot={snapshot}"),
            *("-device", "nvme,drive=root,serial=root", "-device", "virtio-rng-pci"),
            *("-netdev", _network(), "-device", "virtio-net-pci,netdev=network,romfile="),
            *("-chardev", f"socket,id=console,fd={guest_end.fileno()}", "-serial", "chardev:console"),
        ]
        if drive:
            command += ["-drive", f"file=nbd:unix:{drive},if=none,id=data,format=raw"]
            command += ["-device", "virtio-blk-pci,drive=data"]
        with guest_end:
            self._qemu = self._power.enter_context(running(*command, pass_fds=[guest_end.fileno()]))
        self._read_until(rb"shell is ready\n")

    def cut_power(self):
        self._power.close()

    def reboot(self):
        self._console.sendall(b"systemctl reboot\n")
        while output := self._console.recv(65536):
            self._log.write(output)
        assert self._qemu.wait(WAIT_S_MAX) == 0
        self.cut_power()
        self.boot()

    def run(self, command):
        """Run a shell command as root, and return its output. It must succeed."""
        self._log.write(f"$ {command}\n".encode())
        self._console.sendall(
            f'( {command}\n) </dev/null >/run/output 2>&1; s=$?; cat /run/output; echo "[exit $s]"\n'.encode()
        )
        output, code = self._read_until(rb"(?s)\A(.*)\[exit (\d+)\]\n").groups()
        output = output.decode(errors="replace").strip()
        assert code == b"0", f"`{command}` exited with {int(code)}:\n{output}"
        return output

    def write(self, path, text):
        self.run(f"printf %s {shlex.quote(text)} >{path}")

    def _read_until(self, pattern):
        text = b""
        while not (found := re.search(pattern, text)):
            output = self._console.recv(65536)
            if not output:
                raise ConnectionError(f"qemu has exited; the console ended with {text[-2000:]!r}")
            self._log.write(output)
            text += output.replace(b"\r", b"")
        return found
