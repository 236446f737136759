"""A fake node behind the TLS layer of a real one."""

import asyncio
from datetime import timedelta
from unittest.mock import Mock

from client.fake_node import FakeNode, _Session

from paxoskv.core.address import Address
from paxoskv.server.auth.tls import NodeTls
from paxoskv.wire.security.certificates import Authority


class TlsNode(FakeNode):
    def __init__(self, folder):
        super().__init__()
        self._folder = folder
        self.issue()

    def issue(self, ca="ca", lifetime=timedelta(days=1)):
        """Present a new certificate from the CA with this name on later connections."""
        Authority(self._folder / ca).issue(self._folder / "node", "c", 1, Address("127.0.0.1", 1), [], lifetime)
        self._tls = NodeTls(self._folder / "node", Mock())

    def ca_file(self, ca):
        Authority(self._folder / ca)
        return self._folder / ca / "ca.crt"

    async def start(self):
        self._server = await asyncio.get_running_loop().create_server(
            lambda: self._tls.accept_client(lambda: _Session(self), 9), "127.0.0.1", self.port
        )
        self.port = self._server.sockets[0].getsockname()[1]
        return self
