"""Sets up certificates, an admin and client.env for `paxoskv cluster --secure`."""

import contextlib
import re
import secrets
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from paxoskv.client.client import connect
from paxoskv.client.requests.rpc import call
from paxoskv.core.errors import AuthenticationFailed, ConfigurationError
from paxoskv.server.config import ClusterConfig
from paxoskv.wire import users as wire
from paxoskv.wire.security import tls
from paxoskv.wire.security.certificates import CA_LIFETIME, Authority, write_file
from paxoskv.wire.security.users import Rights

_ADMIN: Final = "admin"
_TIMEOUT_S: Final = 30.0


class SecureSetup:
    """The steps keep existing certificates and users, so they can run at every start. They raise PaxosKVError."""

    def __init__(self, config: ClusterConfig, environment_path: Path) -> None:
        self._config = config
        self._environment_path = environment_path
        self._ca = config.path.parent.absolute() / "certs" / tls.CA_FILE
        self._endpoints = ",".join([str(node.client) for node in config.nodes.values()])

    def issue_certificates(self) -> None:
        """Create the missing certificates, before the nodes start."""
        if not self._environment_path.exists():
            self._write_environment({})  # Marks the cluster as secure, in case this start is interrupted.
        for node in self._config.nodes.values():
            if node.tls_dir is not None and not (node.tls_dir / tls.CERTIFICATE_FILE).exists():
                hosts = [node.client.host, "localhost"]
                authority = Authority(self._ca.parent)
                authority.issue(node.tls_dir, self._config.cluster, node.id, node.peer, hosts, CA_LIFETIME)

    async def add_admin(self) -> None:
        """Add an admin with a random password, unless the running cluster has users."""
        try:
            async with connect(self._endpoints, timeout=_TIMEOUT_S, tls=self._ca, user="") as kv:
                if await call(kv, wire.LIST, None, dict[str, Rights]):
                    return
                password = secrets.token_hex(16)
                # Saved first, so that a crash cannot leave an admin whose password is lost.
                self._write_environment({"PAXOSKV_USER": _ADMIN, "PAXOSKV_PASSWORD": password})
                await call(kv, wire.ADD, wire.UserChange(_ADMIN, password, Rights(admin=True)), type(None))
        except AuthenticationFailed:
            return

    def read_environment(self) -> dict[str, str]:
        """Return the variables in client.env, or none if it is unreadable."""
        try:
            words = shlex.split(self._environment_path.read_text(errors="surrogateescape"), comments=True)
        except OSError, ValueError:
            return {}
        return dict(word.split("=", 1) for word in words if "=" in word)

    def update_endpoints(self, endpoints: Sequence[str]) -> None:
        """Put the current nodes into client.env, and keep its other lines."""
        self._endpoints = ",".join(endpoints)
        with contextlib.suppress(OSError, ConfigurationError):  # A full disk must not stop the cluster from serving.
            old = self._environment_path.read_bytes()
            new = re.sub(rb"(?m)(?<=^export PAXOSKV_ENDPOINTS=).*", shlex.quote(self._endpoints).encode(), old)
            if new != old:
                write_file(self._environment_path, new, 0o600)

    def _write_environment(self, credentials: Mapping[str, str]) -> None:
        variables = {"PAXOSKV_ENDPOINTS": self._endpoints, "PAXOSKV_TLS_CA": str(self._ca), **credentials}
        text = "".join([f"export {name}={shlex.quote(value)}\n" for name, value in variables.items()])
        write_file(self._environment_path, text.encode(errors="surrogateescape"), 0o600)
