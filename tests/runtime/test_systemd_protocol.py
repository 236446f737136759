"""Nodes and gateways notify systemd, and ask it for a restart after SIGHUP. tests/machine runs the real systemd."""

import os
import signal
import socket
import uuid

import pytest
from cli.calling import PROGRAM
from harness.processes import started

import paxoskv.sync
from paxoskv.runtime import systemd
from paxoskv.server import config
from paxoskv.tools.local.launcher import free_base_port

pytestmark = pytest.mark.real_start


@pytest.fixture
def manager(tmp_path, monkeypatch):
    """The socket on which systemd receives notifications. Its path is relative, because its length is limited."""
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("notify")
        manager.settimeout(60)
        yield manager


@pytest.mark.parametrize(("number", "code"), [(signal.SIGHUP, 129), (signal.SIGTERM, 0), (signal.SIGINT, 0)])
@pytest.mark.parametrize("role", ["node", "gateway"])
def test_a_service_reports_its_start_and_asks_for_a_restart_only_after_sighup(tmp_path, manager, role, number, code):
    base = free_base_port(2)
    client, peer = f"127.0.0.1:{base + 1}", f"127.0.0.1:{base + 101}"
    (tmp_path / "cluster.toml").write_text(config.render("c", "paxos", [(1, client, peer, "data")]))
    arguments = {
        "node": ["serve", "--config", "cluster.toml", "--node", "1"],
        "gateway": ["gateway", "--endpoints", client, "--listen-redis", f"127.0.0.1:{base + 2}"],
    }[role]
    with started([*PROGRAM, *arguments], env=os.environ | {"NOTIFY_SOCKET": "notify"}) as service:
        messages = [manager.recv(4096)]
        while not messages[-1].startswith(b"READY=1\nSTATUS=started"):
            messages.append(manager.recv(4096))
        if role == "node":
            assert messages[0].startswith(b"EXTEND_TIMEOUT_USEC=")
            with paxoskv.sync.connect(client) as kv:
                kv.put("key", "value")
        else:
            socket.create_connection(("127.0.0.1", base + 2)).close()
        service.send_signal(number)
        assert service.wait(60) == code


@pytest.mark.skipif(os.uname().sysname != "Linux", reason="needs abstract sockets")
def test_a_status_cannot_add_a_notification(monkeypatch):
    name = uuid.uuid4().hex
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
        systemd.report_ready("a peer's text\nMAINPID=1")
        assert manager.recv(4096) == b"READY=1\nSTATUS=a peer's text MAINPID=1"
