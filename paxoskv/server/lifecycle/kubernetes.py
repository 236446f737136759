"""Asks Kubernetes whether this pod's StatefulSet is being shut down.

The stop gate needs this in one situation: all running nodes have been told to stop. That usually means that the
StatefulSet has been deleted or scaled to zero. But it also happens when one pod is down, a rollout waits at a second
one, and another change of the pod template deletes the third. The nodes cannot tell these cases apart.
"""

import os
import socket
import ssl
import time
from http import HTTPStatus
from pathlib import Path
from typing import Final

import aiohttp

from paxoskv.core.address import Address
from paxoskv.server.monitoring.logs import Log

ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_TIMEOUT_S: Final = 3.0
_ASK_INTERVAL_S: Final = 1.0
FIRST_ANSWER_S_MAX: Final = 60.0
"""How long to wait for an API server that has never answered. A network policy may block it for good."""
# Deleting the manifest or the namespace also deletes the service account and its role.
_GONE: Final = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)


class StatefulSet:
    """The StatefulSet that this process's host name, such as paxoskv-2, belongs to."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._name = socket.gethostname().partition(".")[0].rpartition("-")[0]
        self._is_wanted: bool | None = None
        """The last answer. It still counts while the API server is down."""
        self._first_asked_at: float | None = None
        self._next_ask_at = 0.0
        self._logged = ""

    async def is_wanted(self) -> bool:
        """Whether Kubernetes means to keep running pods of this set. False outside Kubernetes."""
        if "KUBERNETES_SERVICE_HOST" not in os.environ:
            return False
        now = time.monotonic()
        self._first_asked_at = self._first_asked_at or now
        if now >= self._next_ask_at:
            try:
                self._is_wanted, answer = await self._ask()
            except (OSError, aiohttp.ClientError, ValueError, LookupError, TypeError) as error:
                answer = f"no answer: {error or type(error).__name__}"
            self._next_ask_at = time.monotonic() + _ASK_INTERVAL_S
            if answer != self._logged:
                self._logged = answer
                self._log.info("asked kubernetes", statefulset=self._name, answer=answer)
        return now < self._first_asked_at + FIRST_ANSWER_S_MAX if self._is_wanted is None else self._is_wanted

    async def _ask(self) -> tuple[bool, str]:
        """Return the answer, and its text for the log."""
        server = Address(os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"]))
        namespace, token = [(ACCOUNT / name).read_text().strip() for name in ("namespace", "token")]
        # Python 3.13's default context is stricter than Kubernetes, and refuses the CAs of some older clusters.
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(ACCOUNT / "ca.crt")
        url = f"https://{server}/apis/apps/v1/namespaces/{namespace}/statefulsets/{self._name}"
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(_TIMEOUT_S)) as session,
            session.get(url, headers={"Authorization": f"Bearer {token}"}, ssl=tls) as response,
        ):
            if response.status in _GONE:
                return False, HTTPStatus(response.status).phrase
            response.raise_for_status()
            found = await response.json()
        if "deletionTimestamp" in found["metadata"]:
            return False, "it is being deleted"
        return found["spec"]["replicas"] > 0, f"it has {found['spec']['replicas']} replicas"
