"""What `sim/system/test_resumed.py` cannot show: a real signal, the kernel's queues, and TLS."""

import contextlib
import signal
import socket
import ssl
import sys
import time
from pathlib import Path

import pytest
from harness.waiting import TIMEOUT_S, eventually

from paxoskv.tools.local.launcher import LocalCluster, api_address, free_base_port, prepare
from paxoskv.tools.local.secure import SecureSetup
from paxoskv.wire.security.tls import client_context

PUT = b"PUT /v1/kv/old?timeout=1 HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n1"
LARGE = b"*3\r\n$3\r\nSET\r\n$3\r\nold\r\n$1000\r\n%b\r\n" % bytes(1000)


def ask(line, request):
    line.sendall(request)
    return line.recv(4096)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows a close behind unread input")
@pytest.mark.parametrize("secure", [False, True], ids=["plain", "tls"])
def test_a_continued_node_starts_no_abandoned_write(tmp_path, secure):
    cluster = LocalCluster(prepare(tmp_path, 1, free_base_port(1), "paxos", secure=secure), api=True)
    node = cluster.config.node(1)
    if secure:
        SecureSetup(cluster.config, tmp_path / "client.env").issue_certificates()

    def connect(address=node.client):
        line = socket.create_connection(address, TIMEOUT_S)
        if secure:
            line = client_context(node.tls_dir / "ca.crt").wrap_socket(line, server_hostname=address.host)
        return stack.enter_context(line)

    @contextlib.contextmanager
    def stopped(seconds):
        cluster.signal(1, signal.SIGSTOP)
        try:
            stat = Path(f"/proc/{cluster.nodes[1].process.pid}/stat")
            eventually(lambda: ") T " in stat.read_text())
            yield
            time.sleep(seconds)
        finally:
            cluster.signal(1, signal.SIGCONT)

    with contextlib.ExitStack() as stack:
        cluster.start_all()
        stack.callback(cluster.stop_all)
        idle, gone, waiting, full = lines = [connect() for _ in range(4)]
        eventually(lambda: all(ask(line, b"SET k 1\r\n") == b"+OK\r\n" for line in lines))
        http = connect(api_address(node))
        with stopped(1.2):
            http.sendall(PUT)
            gone.sendall(b"INCR old\r\n")
            if secure:  # A close_notify, without a FIN.
                gone.setblocking(False)
                with contextlib.suppress(ssl.SSLWantReadError):
                    gone.unwrap()
            else:
                gone.close()
                for _ in range(100):  # More than one burst of accepts.
                    with connect() as unaccepted:
                        unaccepted.sendall(b"INCR old\r\n")
        assert http.recv(4096).startswith(b"HTTP/1.1 503")
        assert ask(idle, b"INCR fresh\r\n") == b":1\r\n"
        with stopped(3.1):
            waiting.sendall(b"INCR old\r\n")
            full.setblocking(False)
            with contextlib.suppress(BlockingIOError, ssl.SSLWantWriteError):
                full.sendall(LARGE * 1000)
            full.close()
        assert ask(idle, b"INCR fresh\r\n") == b":2\r\n"
        assert waiting.recv(4096).startswith(b"-UNAVAILABLE")
        eventually(lambda: ask(idle, b"CLIENT LIST\r\n").count(b" addr=") == 2)
        assert ask(idle, b"INCR old\r\n") == b":1\r\n"
