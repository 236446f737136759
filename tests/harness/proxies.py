"""What stands between a client and real nodes: nginx, HAProxy, and relays that lose replies."""

import contextlib
import http.client
import http.server
import re
import select
import socket
import socketserver
import threading

from harness.monitoring import require_program
from harness.processes import started
from harness.waiting import eventually
from paxoskv.tools.local.launcher import free_ports


def with_ports(text, ports):
    """Replace the client or API ports of the manual's three nodes."""
    return re.sub(r"\b7[47]0([123])\b", lambda found: str(ports[int(found[1]) - 1]), text)


@contextlib.contextmanager
def running_proxy(settings, upstreams, folder):
    """Run HAProxy or nginx, whichever the settings are for, and yield its port."""

    def is_listening():
        assert process.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    program, [port] = "nginx" if "proxy_pass" in settings else "haproxy", free_ports(1)
    text, path = with_ports(re.sub(r":(7700|6379)\b", f":{port}", settings), upstreams), folder / f"{program}.conf"
    options = ["-db", "-n", "100", "-f", path]
    if program == "nginx":
        files = "".join(f"{each}_temp_path {each};" for each in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        text = f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {files} {text} }}"
        options = ["-e", "stderr", "-p", folder, "-c", path]
    path.write_text(text)
    with started([require_program(program, program), *options]) as process:
        eventually(is_listening)
        yield port
        process.kill()


@contextlib.contextmanager
def _relaying(handler, upstreams):
    """Yield a port for each upstream port, which the handler finds in `self.server.upstream`."""

    def accept(server):
        with contextlib.suppress(OSError):
            while True:
                server.process_request(*server.get_request())

    with contextlib.ExitStack() as stack:
        ports = []
        for upstream in upstreams:
            server = stack.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), handler))
            server.upstream, server.daemon_threads = upstream, True
            threading.Thread(target=accept, args=[server], daemon=True).start()
            stack.callback(server.socket.shutdown, socket.SHUT_RDWR)  # Closing alone would not wake the thread.
            ports.append(server.server_address[1])
        yield ports


@contextlib.contextmanager
def losing_replies(upstreams, *markers, reply=b""):
    """Relay any protocol. For each marker, close one connection in place of the reply to a request that contains it.

    Only bytes that contain `reply` count as the reply. Yields the ports, and the markers whose reply has been lost.
    """

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            client, asked = self.request, set()
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.server.upstream)) as node:
                while data := (source := select.select([client, node], [], [])[0][0]).recv(65536):
                    if source is client:
                        asked.update(marker for marker in markers if marker in data)
                    elif reply in data and asked - lost:
                        lost.update(asked)
                        return
                    (node if source is client else client).sendall(data)

    lost = set()
    with _relaying(Relay, upstreams) as ports:
        yield ports, lost


@contextlib.contextmanager
def losing_http_replies(upstreams, silences=0, dropped_headers=()):
    """Relay HTTP, and lose the first answer to every write and watch, whichever node gives it.

    The first `silences` losses leave the connection open, and the others close it. Yields the ports, and the requests
    whose answer has been lost.
    """

    class Relay(http.server.BaseHTTPRequestHandler):
        def handle(self):
            with contextlib.suppress(OSError):  # The client may have given up.
                super().handle()

        def forward(self):
            if self.headers["Expect"]:
                self.wfile.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.server.upstream)) as node:
                node.request(self.command, self.path, body or None, dict(self.headers))
                reply = node.getresponse()
                content = reply.read()
            request = (self.command, self.path, self.headers["Idempotency-Key"])
            with guard:
                is_silent = len(lost) < silences
                if is_lost := request not in lost and (self.command != "GET" or "changed_from" in self.path):
                    lost.append(request)
            if is_lost:
                if is_silent:
                    self.rfile.read()
                return
            self.send_response_only(reply.status)
            for name, value in reply.headers.items():
                if name.lower() not in dropped_headers:
                    self.send_header(name, value)
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_PUT = do_POST = do_DELETE = forward

    lost, guard = [], threading.Lock()
    with _relaying(Relay, upstreams) as ports:
        yield ports, lost
