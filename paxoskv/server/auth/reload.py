"""Decides when a running node starts to use replaced certificate files.

Files that would cut the node off from its clients or peers are held back, and checked again later. The exception is a
swap: a new certificate together with a CA file that no longer trusts the old one. No peer can accept that before it has
swapped too, so the node goes first and reports the peers that have not followed.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError
from paxoskv.runtime.logs import Log
from paxoskv.wire.security import tls
from paxoskv.wire.security.node_certificate import CertificateFiles, NodeCertificate, Role

HandshakeCheck = Callable[[ssl.SSLContext], Awaitable[dict[Address, bool | None]]]
"""Returns for each peer whether a handshake succeeds on both sides, or None if the peer does not answer."""

_INVALID: Final = "running with a certificate that peers refuse"
_NOT_RELOADED: Final = "certificates not reloaded"
_SWAPPED: Final = "the CA was replaced in one step"
_RECHECK_POLLS_MAX: Final = 8


class Reloader:
    """Holds the certificate in use."""

    def __init__(self, directory: Path, log: Log, get_role: Callable[[], Role], probe: HandshakeCheck) -> None:
        """Raises ConfigurationError if the directory cannot be loaded.

        Other flaws are only reported, because the clock may be wrong at boot.
        """
        self._log = log
        self._get_role = get_role
        self._probe = probe
        self.current = self._candidate = NodeCertificate(CertificateFiles.read(directory))
        self._checked: tuple[CertificateFiles, Role] | None = (self.current.files, get_role())
        self._polls = 0
        """Since the files or the role last changed."""
        self._flaws = self.current.find_flaws(get_role())
        """The flaws with which the certificate in use was accepted."""
        self._is_swapping = False
        self.error = ""
        self._report(log.error, _INVALID, self._flaws)

    async def poll(self, back_off: bool) -> None:
        """Read the files. Unchanged ones with an error are checked again: the clock or a peer may have caught up."""
        previous, self._checked = self._checked, None
        try:
            files = await asyncio.to_thread(CertificateFiles.read, self.current.files.directory)
            self._checked = files, role = files, self._get_role()
            self._polls = self._polls + 1 if self._checked == previous else 0
            is_due = not back_off or self._polls in (1, 2, 4) or self._polls % _RECHECK_POLLS_MAX == 0
            if self._checked != previous or (self.error and is_due):
                await self._check(files, role)
        except ConfigurationError as error:
            self._report(self._log.warning, _NOT_RELOADED, [str(error)])
        except Exception as error:  # No file may stop a node that has a working certificate.
            self._report(self._log.warning, _NOT_RELOADED, [f"cannot check {self.current.files.directory}: {error!r}"])

    async def _check(self, files: CertificateFiles, role: Role) -> None:
        if files == self.current.files:
            self._candidate = self.current
        elif files != self._candidate.files:
            self._candidate = await asyncio.to_thread(NodeCertificate, files)
        candidate = self._candidate
        flaws = await asyncio.to_thread(candidate.find_flaws, role)
        if candidate is not self.current:
            # A flaw that the node already runs with must not prevent a renewal.
            reasons = [flaw for flaw in flaws if flaw not in self._flaws]
            reasons = reasons or await asyncio.to_thread(self._find_lost_host, candidate, role.client_host)
            is_swap = not reasons and await asyncio.to_thread(self._is_swap, candidate)
            if not reasons and not is_swap and (reasons := await self._find_lost_peers(candidate)):
                # Otherwise nodes that all get a new certificate along with its CA would wait for each other.
                await asyncio.to_thread(self.current.add_cas, files)
            if reasons:
                self._report(self._log.warning, _NOT_RELOADED, reasons)
                return
            self.current = candidate
            self._is_swapping |= is_swap
            self._log.info("certificates reloaded", path=files.directory)
        self._flaws = flaws
        if self._is_swapping and not flaws:
            reasons = await self._find_unswapped_peers()
            self._is_swapping = bool(reasons)
            self._report(self._log.warning, _SWAPPED, reasons)
        else:
            self._report(self._log.error, _INVALID, flaws)

    def _is_swap(self, candidate: NodeCertificate) -> bool:
        old, new = self.current.files, candidate.files
        return new.ca != old.ca and new.certificate != old.certificate and not candidate.trusts(self.current)

    def _find_lost_host(self, candidate: NodeCertificate, host: str) -> list[str]:
        if not host or candidate.covers(host) or not self.current.covers(host):
            return []
        return [
            f"{candidate.files.directory / tls.CERTIFICATE_FILE} is not valid for {host}, which clients use to reach "
            f"this node; issue one with `paxoskv certs --host {host}`"
        ]

    async def _find_lost_peers(self, candidate: NodeCertificate) -> list[str]:
        """This takes new handshakes, because a peer may have replaced its files since it was connected."""
        refusing = [address for address, answer in (await self._probe(candidate.dial)).items() if answer is False]
        before = await self._probe(self.current.dial) if refusing else {}
        if not (lost := [str(address) for address in refusing if before.get(address)]):
            return []
        return [
            f"the files in {candidate.files.directory} would cut off the peers at {', '.join(lost)}; list both the old "
            f"and the new CA in every node's {tls.CA_FILE} until all have a new certificate"
        ]

    async def _find_unswapped_peers(self) -> list[str]:
        answers = await self._probe(self.current.dial)
        if not (behind := [str(address) for address, answer in answers.items() if not answer]):
            return []
        return [
            f"the peers at {', '.join(behind)} cannot be reached with the files in {self.current.files.directory}; "
            "give them files from the same CA, or put the old files back, before you restart any node"
        ]

    def _report(self, log: Callable[..., None], event: str, reasons: Sequence[str]) -> None:
        previous, self.error = self.error, ". ".join(reasons)
        if reasons and self.error != previous:
            log(event, reason=self.error)
