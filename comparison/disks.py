"""Disks that hang or are slow, for any system.

To hang, each node gets a file system on a loop device, which `fsfreeze` blocks. That needs root. To be slow, a node
runs under `strace`, which delays each sync; its seccomp filter leaves other system calls alone.
"""

import contextlib
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

from paxoskv.tools.compare.processes import Missing
from paxoskv.tools.compare.scenario import Trial

_BYTES: Final = 3 << 30


class Disks:
    """One file system for each node. `stop` unmounts them."""

    def __init__(self, folder: Path, count: int) -> None:
        """Raises Missing if loop devices are unavailable or cannot be mounted."""
        self.folders: list[Path] = []
        self._frozen: set[int] = set()
        if os.geteuid() or not shutil.which("fsfreeze"):
            raise Missing("a disk that hangs needs root, fsfreeze and loop devices")
        try:
            for number in range(1, count + 1):
                image, place = folder / f"disk-{number}.img", folder / f"disk-{number}"
                with image.open("wb") as file:
                    file.truncate(_BYTES)
                place.mkdir()
                _run("mkfs.ext4", "-q", "-F", str(image))
                _run("mount", "-o", "loop", str(image), str(place))
                self.folders.append(place)
                # A node could mistake this directory for existing data.
                (place / "lost+found").rmdir()
        except BaseException:
            self.stop()
            raise

    def freeze(self, number: int) -> None:
        """Block all writes to a node's file system."""
        _run("fsfreeze", "--freeze", str(self.folders[number - 1]))
        self._frozen.add(number)

    def thaw(self, number: int) -> None:
        """Undo `freeze`."""
        self._frozen.discard(number)
        _run("fsfreeze", "--unfreeze", str(self.folders[number - 1]))

    def thaw_all(self) -> None:
        """Call this before stopping the nodes: a process that is blocked on a frozen disk cannot be killed."""
        for number in list(self._frozen):
            self.thaw(number)

    def stop(self) -> None:
        """Unmount all file systems. Call this after the nodes have stopped."""
        self.thaw_all()
        for place in self.folders:
            with contextlib.suppress(Missing):
                # Unmount lazily, because the io_uring of a killed node outlives it and keeps a file open.
                _run("umount", "-l", str(place))
        self.folders = []


def mount_for(trial: Trial) -> Disks:
    """Mount three file systems until the trial ends, and stop its nodes before they are unmounted. Raises Missing."""
    mounted = Disks(trial.folders(1)[0], 3)
    # In reverse order: a process that waits for a frozen disk cannot be killed.
    for step in (mounted.stop, trial.system.stop, mounted.thaw_all):
        trial.stack.callback(step)
    return mounted


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Missing(f"{' '.join(command)} failed: {done.stderr.strip()[-300:]}")


def slowed(milliseconds: float) -> list[str]:
    """Return a command prefix that delays each of a node's syncs by `milliseconds`. Raises Missing."""
    if not shutil.which("strace"):
        raise Missing("a slow disk needs strace; on Debian: apt-get install strace")
    rules = (
        "trace=fsync,fdatasync,io_uring_setup",
        f"inject=fsync,fdatasync:delay_enter={int(milliseconds * 1000)}",
        # strace cannot delay io_uring operations. Without io_uring, paxoskv calls fdatasync like the other systems.
        "inject=io_uring_setup:error=ENOSYS",
    )
    # -D makes the node a child of this process instead of strace.
    return ["strace", "-D", "-f", "-q", "--seccomp-bpf", "-o", "/dev/null", *[f"--{rule}" for rule in rules]]
