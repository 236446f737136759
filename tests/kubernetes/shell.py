"""The operator's shell, which runs the guides' code blocks as they are written.

`docker` and `kubectl exec` need a container runtime. In this shell they are a small program that sends its arguments to
the test, and then runs the command line that it gets back.
"""

import contextlib
import json
import os
import re
import shutil
import socket
import socketserver
import subprocess
import sys
import threading
import traceback

from harness.deployment import BIN, DEPLOY
from harness.manual import REPOSITORY

_BLOCK_S_MAX = 600
_RELAY = """
import json, os, socket, sys
with socket.socket(socket.AF_UNIX) as test:
    test.connect(sys.argv[1])
    test.sendall(json.dumps([sys.argv[2:], dict(os.environ)]).encode() + b"\\n")
    command = json.load(test.makefile())
os.execvp(command[0], command)
"""


class Shell(contextlib.ExitStack):
    """Its working directory stands for a clone. It keeps the variables that a block exports."""

    def __init__(self, directory):
        super().__init__()
        self.directory, self._bin = directory / "clone", directory / "bin"
        self._bin.mkdir()
        shutil.copytree(DEPLOY, self.directory / "deploy", ignore=shutil.ignore_patterns("certs"))
        self.variables = {"PATH": f"{self._bin}:{BIN}:{os.environ['PATH']}", "PYTHONPATH": str(REPOSITORY)}
        self.variables["HOME"] = str(directory)
        self.add_program("sudo", 'exec "$@"')

    def add_program(self, name, script):
        (self._bin / name).write_text(f"#!/bin/sh\n{script}\n")
        (self._bin / name).chmod(0o755)

    def serve(self, handle):
        """Return a shell command that passes its arguments and variables to `handle`, and runs what that returns."""

        class Handler(socketserver.StreamRequestHandler):
            def handle(self):
                try:
                    command = handle(*json.loads(self.rfile.readline())) or ["true"]
                except Exception:
                    command = ["sh", "-c", 'echo "$0" >&2; exit 1', traceback.format_exc()]
                self.wfile.write(json.dumps([*map(str, command)]).encode())

        # A path in pytest's directory can be too long for a socket, but not when it is given through /proc.
        folder = os.open(self._bin, os.O_RDONLY)
        self.callback(os.close, folder)
        path = f"/proc/{os.getpid()}/fd/{folder}/socket"
        server = self.enter_context(socketserver.UnixStreamServer(path, Handler))
        # A container is killed when the thread that started it ends, so one thread serves all calls.
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.callback(server.shutdown)
        (self._bin / "relay.py").write_text(_RELAY)
        return f'exec {sys.executable} {self._bin / "relay.py"} {path} "$@"'

    def start(self, block):
        """Start a block. Call `finish` for its output."""
        print(*[f"$ {line}" for line in block.strip().splitlines()], sep="\n", flush=True)
        self.variables |= dict(re.findall(r"^export (\w+)=(\S+)$", block, re.MULTILINE))
        process = subprocess.Popen(
            ["bash", "-o", "pipefail", "-ec", block],
            cwd=self.directory,
            env=self.variables,
            text=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            process_group=0,
        )
        self.enter_context(process)
        self.callback(lambda: process.poll() is None and os.killpg(process.pid, 9))
        return process

    def finish(self, process, code=0):
        output = process.communicate(timeout=_BLOCK_S_MAX)[0]
        print(output, end="", flush=True)
        assert code is None or process.returncode == code, output
        return output

    def run(self, block, code=0):
        """Run a block to its end, and return its output. With `code=None`, it may fail."""
        return self.finish(self.start(block), code)


def can_connect(address, port):
    with contextlib.suppress(OSError), socket.create_connection((address, port), 3):
        return True
    return False
