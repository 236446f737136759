"""`paxoskv serve` listens for an existing cluster by default. tests/sim/system/test_founders.py has the rules."""

import contextlib
import os
import socket
import subprocess
import sys

from harness.waiting import eventually

from paxoskv.storage.directory import datafile
from paxoskv.tools.local.launcher import free_base_port, prepare
from paxoskv.wire import peer


def test_a_lone_founder_that_a_member_dials_exits_without_a_database(tmp_path):
    file = prepare(tmp_path, 1, free_base_port(1), "paxos")
    hello = peer.PeerHello("paxos", file.cluster, 1, 2, 1, 7, "disk", 0, False, (1,), 1, 1, client_address="member:1")
    command = [sys.executable, "-m", "paxoskv", "serve", "--config", file.path, "--node", "1", "--stop-with-stdin"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PAXOSKV_")}

    def dial_until_it_exits():
        with contextlib.suppress(OSError), socket.create_connection(file.node(1).peer) as connection:
            connection.sendall(peer.pack_hello(hello))
        return node.poll() is not None

    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as node:
        eventually(dial_until_it_exits)
        error = " ".join(node.stderr.read().split())
    assert (node.returncode, "--join member:1" in error) == (3, True), error
    assert not (file.node(1).data / datafile.FILE).exists()
