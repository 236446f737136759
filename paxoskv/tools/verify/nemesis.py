"""Injects faults on a seeded random schedule."""

import asyncio
import contextlib
import itertools
import random
import signal
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

from paxoskv.client.nodes.dialing import open_connection
from paxoskv.core.errors import ConfigurationError, NotReached, PaxosKVError, ProtocolError
from paxoskv.tools.local.launcher import LocalCluster
from paxoskv.tools.local.proxy import Links
from paxoskv.tools.verify.fault_commands import FaultCommand, Shell
from paxoskv.tools.verify.membership import MembershipChanges

KILL: Final = "kill"
PAUSE: Final = "pause"
PARTITION: Final = "partition"
SLOW_LINK: Final = "slow-link"
DISK_STALL: Final = "disk-stall"
CLOCK: Final = "clock"
MEMBERSHIP: Final = "membership"
FAULTS: Final = (KILL, PAUSE, PARTITION, SLOW_LINK, DISK_STALL, CLOCK)
"""The default faults."""
# Faults that need only a client connection, and so work on an external cluster.
WITHOUT_PROCESSES: Final = (DISK_STALL, CLOCK)

_PAUSE_S: Final = (0.2, 1.2)
_DURATION_S: Final = (0.3, 2.5)
# Probability that the next fault begins before the previous one ends.
_OVERLAP: Final = 0.35
# Probabilities that a disk stall affects all nodes, and that it ends by killing the node.
_POWER_FAILS: Final = 0.3
_DIES_STALLED: Final = 0.4
_FAULT_REQUEST_S: Final = 2.0
_UNDO_ATTEMPTS: Final = 50


@dataclass(slots=True)
class Incident:
    """An injected fault. Times are from the monotonic clock."""

    kind: str
    text: str
    nodes: tuple[int, ...]
    """The affected nodes."""
    start: float
    finish: float | None = None
    started: bool = True
    """False if starting the fault failed, perhaps halfway."""
    healed: bool | None = None
    """None for a change that is meant to stay: a shifted clock or a new membership."""


Undo = Callable[[], Awaitable[None]]


def describe_unhealed(command: str) -> str:
    """Tell the user to heal a fault."""
    return f"A FAULT MAY STILL BE ACTIVE. To heal it, run: {command}"


def _warn_if_repeated(warn: Callable[[str], None]) -> None:
    """Answer a second signal during a fault command. The run itself answers the first."""
    task = asyncio.current_task()
    if task is not None and task.cancelling() > 1:
        warn("still waiting for the fault to be healed; another Ctrl-C quits at once and leaves the cleanup to you")


class Nemesis:
    """Injects faults into a cluster and heals them."""

    def __init__(
        self,
        kinds: Sequence[str],
        seed: int,
        endpoints: dict[int, str],
        cluster: LocalCluster | None,
        links: Links | None,
        say: Callable[[str], None],
    ) -> None:
        self.incidents: list[Incident] = []
        self.unmended: list[str] = []
        """Descriptions of faults that could not be healed, such as a node that did not restart."""
        self.unstarted: list[str] = []
        """Descriptions of the user's faults whose start command failed."""
        self.heal_commands: list[str] = []
        """The commands that the user must run, because they have not succeeded here."""
        self._kinds = [kind for kind in kinds if kind != MEMBERSHIP]
        self._rng = random.Random(f"{seed} nemesis")
        self._endpoints = endpoints
        self._cluster = cluster
        self._links = links or {}
        self._say = say
        self._active: dict[asyncio.Task[None], None] = {}
        self._down: set[int] = set()
        self._stalled: list[int] = []
        self._changes = (
            MembershipChanges(cluster, seed, self._down, self._stalled) if cluster and MEMBERSHIP in kinds else None
        )
        self._begin: dict[str, Callable[[Incident], Awaitable[Undo]]] = {
            KILL: self._kill,
            PAUSE: self._pause,
            PARTITION: self._partition,
            SLOW_LINK: self._slow_link,
            DISK_STALL: self._disk_stall,
            CLOCK: self._clock,
        }

    async def check_fault_injection(self) -> None:
        """Raise ConfigurationError if a node refuses fault injection. The run would otherwise pass without faults."""
        if not self._kinds:
            return
        for number in self._endpoints:
            try:
                await self._inject(number, "disk-stall", False)  # A no-op on a healthy node.
            except ProtocolError as error:
                raise ConfigurationError(f"{error}; start all nodes with it, or give --faults none") from None
            except NotReached, TimeoutError:
                continue  # The node is down and may restart later.

    async def run(self, until: float) -> None:
        """Inject faults until the given monotonic time, then wait for all to heal."""
        async with asyncio.TaskGroup() as group:
            if self._changes is not None:
                group.create_task(self._change_members(self._changes, until))
            await self._inject_faults(until)

    async def run_commands(
        self,
        faults: Sequence[FaultCommand],
        shell_of: Callable[[str], Shell],
        duration_s: float,
        until: float,
        warn: Callable[[str], None],
    ) -> None:
        """Apply the user's faults in turn, one at a time, until the given monotonic time or the first failure."""
        task, pause_s = asyncio.current_task(), min(_PAUSE_S[1], duration_s)
        assert task is not None
        for fault in itertools.cycle(faults):
            if time.monotonic() + pause_s >= until or self.unstarted or self.unmended or task.cancelling():
                return
            await asyncio.sleep(pause_s)
            number = self._node()
            shell = shell_of(self._endpoints[number])
            incident = Incident(fault.name, f"{fault.name} {shell.endpoint}", (number,), time.monotonic(), None, False)
            self.incidents.append(incident)
            self.heal_commands.append(shell.describe(fault.heal))
            # The log is all that remains if this process is killed.
            shell.log(f"to heal {incident.text}: {self.heal_commands[-1]}")
            try:
                self._say(incident.text)
                if problem := await shell.run(fault.start, lambda: _warn_if_repeated(warn)):
                    self.unstarted.append(f"the command that starts {incident.text} {problem}")
                    warn(f"{self.unstarted[-1]}; no further fault command will be started")
                incident.started = not problem
                if incident.started and not task.cancelling():
                    await asyncio.sleep(min(duration_s, until - time.monotonic()))
            finally:
                await self._heal_by_command(incident, shell, fault.heal, warn)
            pause_s = duration_s

    async def _heal_by_command(
        self, incident: Incident, shell: Shell, command: str, warn: Callable[[str], None]
    ) -> None:
        problem = "was interrupted"
        try:
            problem = await shell.run(command, lambda: _warn_if_repeated(warn))
        finally:
            incident.healed = not problem
            if problem:
                self.unmended.append(f"the command that heals {incident.text} {problem}")
                warn(f"{self.unmended[-1]}\n{describe_unhealed(self.heal_commands[-1])}")
            else:
                incident.finish = time.monotonic()
                self.heal_commands.pop()
                self._say(f"healed: {incident.text}")

    async def _change_members(self, changes: MembershipChanges, until: float) -> None:
        """Make one change after another, so that the other faults strike during moves."""
        made: list[Incident] = []

        def announce(text: str, position: int) -> None:
            made.append(Incident(MEMBERSHIP, text, (position,), time.monotonic()))
            self.incidents.append(made[-1])
            self._say(text)

        while time.monotonic() < until:
            try:
                await changes.change(announce)
            except PaxosKVError as error:
                self.unmended.append(f"after {made[-1].text}: {error}")
                self._say(self.unmended[-1])
                return
            if made:
                made.pop().finish = time.monotonic()
            await asyncio.sleep(_PAUSE_S[0])

    async def _inject_faults(self, until: float) -> None:
        rng = self._rng
        try:
            while self._kinds and time.monotonic() < until:
                await asyncio.sleep(min(rng.uniform(*_PAUSE_S), max(0.0, until - time.monotonic())))
                duration_s = min(rng.uniform(*_DURATION_S), until - time.monotonic())
                if duration_s <= 0:
                    break
                task = asyncio.create_task(self.run_fault(rng.choice(self._kinds), duration_s))
                self._active[task] = None
                task.add_done_callback(self._ended)
                if rng.random() >= _OVERLAP:
                    await asyncio.wait({task})
        finally:
            if self._active:
                await asyncio.wait(set(self._active))

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._active.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            # The run must not pass if injecting or healing a fault failed.
            self.unmended.append(f"the nemesis itself failed: {error!r}")

    async def run_fault(self, kind: str, duration_s: float) -> None:
        """Inject one fault, and heal it after `duration_s` or when cancelled."""
        incident = Incident(kind, "", (), time.monotonic())
        try:
            undo = await self._begin[kind](incident)
        except NotReached, ProtocolError, TimeoutError:
            return  # Another fault has made the node unreachable.
        self.incidents.append(incident)
        self._say(incident.text)
        try:
            await asyncio.sleep(duration_s)
        finally:
            incident.healed = False
            try:
                await undo()
                incident.healed = None if kind == CLOCK else True
            except ConfigurationError as error:
                self.unmended.append(f"after {incident.text}: {error}")
                self._say(self.unmended[-1])
            incident.finish = time.monotonic()

    def _node(self) -> int:
        return self._rng.choice(list(self._endpoints))

    async def _kill(self, incident: Incident) -> Undo:
        cluster = self._cluster
        assert cluster is not None
        number = self._node()
        if number in self._down:
            raise NotReached(f"node {number} is down already")
        self._down.add(number)
        incident.text, incident.nodes = f"kill node {number}", (number,)
        await asyncio.to_thread(cluster.kill, number)

        async def undo() -> None:
            cluster.start(number)
            await asyncio.to_thread(cluster.wait_ready, number)
            self._down.discard(number)

        return undo

    async def _pause(self, incident: Incident) -> Undo:
        cluster = self._cluster
        assert cluster is not None
        number = self._node()
        if number in self._down:
            raise NotReached(f"node {number} is down already")
        self._down.add(number)
        incident.text, incident.nodes = f"pause node {number}", (number,)
        cluster.signal(number, signal.SIGSTOP)

        async def undo() -> None:
            cluster.signal(number, signal.SIGCONT)
            self._down.discard(number)

        return undo

    async def _partition(self, incident: Incident) -> Undo:
        rng = self._rng
        number = self._node()
        others = [other for other in self._endpoints if other != number]
        if not others:
            raise NotReached("a cluster of one node has no links")
        way = rng.choice(("both", "both", "out", "in", "link"))
        links = {
            "both": [pair for other in others for pair in ((number, other), (other, number))],
            "out": [(number, other) for other in others],
            "in": [(other, number) for other in others],
            "link": [(number, rng.choice(others))],
        }[way]
        # A partition either resets connections or silently stalls them.
        silent = rng.random() < 0.5
        words = {
            "both": f"partition: node {number} alone",
            "out": f"partition: node {number} cannot send",
            "in": f"partition: node {number} cannot receive",
            "link": f"partition: node {links[0][1]} cannot receive from node {number}",
        }
        incident.text = words[way] + (", silently" if silent else "")
        incident.nodes = (number,)
        for pair in links:
            self._links[pair].stall() if silent else self._links[pair].cut()

        async def undo() -> None:
            for pair in links:
                self._links[pair].resume() if silent else self._links[pair].heal()

        return undo

    async def _slow_link(self, incident: Incident) -> Undo:
        rng = self._rng
        if not self._links:
            raise NotReached("a cluster of one node has no links")
        pair = rng.choice(list(self._links))
        lossy = rng.random() < 0.5
        share, seconds = rng.choice((0.02, 0.2)), rng.choice((0.005, 0.03, 0.2))
        what = f"breaks at {share:.0%} of the chunks" if lossy else f"{seconds * 1000:.0f} ms slower"
        incident.text = f"link from node {pair[0]} to node {pair[1]} {what}"
        incident.nodes = pair
        link = self._links[pair]
        link.lose(share) if lossy else link.delay(seconds)

        async def undo() -> None:
            link.lose(-share) if lossy else link.delay(-seconds)

        return undo

    async def _disk_stall(self, incident: Incident) -> Undo:
        rng = self._rng
        may_die = KILL in self._kinds and self._cluster is not None
        # Killing all nodes at once, as in a power failure, exposes writes acknowledged before they were durable.
        numbers = sorted(self._endpoints) if may_die and rng.random() < _POWER_FAILS else [self._node()]
        dies = len(numbers) > 1 or (may_die and rng.random() < _DIES_STALLED)
        if self._down.intersection(numbers):
            raise NotReached(f"one of the nodes {numbers} is already down")
        whose = "all disks stall" if len(numbers) > 1 else f"disk of node {numbers[0]} stalls"
        incident.text = whose + (", then power fails" if len(numbers) > 1 else ", then it is killed" if dies else "")
        incident.nodes = tuple(numbers)
        self._stalled += numbers
        for number in numbers:
            try:
                await self._inject(number, "disk-stall", True)
            except TimeoutError:
                incident.started = False  # The request was sent, so the stall must be ended anyway.
            except NotReached, ProtocolError:
                if len(numbers) == 1:
                    self._stalled.remove(number)
                    raise
                incident.started = False  # Other disks may have stalled already.

        async def undo() -> None:
            if dies:
                await self._restart([number for number in numbers if number not in self._down])
            for number in numbers:
                # Retry, because the node may be down or paused. A restarted node has no disk stall.
                for _ in range(_UNDO_ATTEMPTS):
                    with contextlib.suppress(NotReached, ProtocolError, TimeoutError):
                        await self._inject(number, "disk-stall", False)
                        self._stalled.remove(number)
                        break
                    await asyncio.sleep(_FAULT_REQUEST_S / 10)
                else:
                    raise ConfigurationError(f"the disk stall of node {number} could not be ended; see its log")

        return undo

    async def _restart(self, numbers: list[int]) -> None:
        """Kill nodes all at once, and start them again."""
        cluster = self._cluster
        assert cluster is not None
        self._down.update(numbers)
        for number in numbers:
            cluster.kill(number)
        for number in numbers:
            cluster.start(number)
        for number in numbers:
            await asyncio.to_thread(cluster.wait_ready, number)
        self._down.difference_update(numbers)

    async def _clock(self, incident: Incident) -> Undo:
        number = self._node()
        seconds = self._rng.choice((0.05, 1.0, 60.0, 3600.0))
        incident.text, incident.nodes = f"clock of node {number} jumps by {seconds:g} s", (number,)
        await self._inject(number, "clock-jump", seconds)

        async def undo() -> None:
            """The clock stays shifted: correctness must not depend on it."""

        return undo

    async def _inject(self, number: int, name: str, argument: bool | float) -> None:
        """Raises NotReached or ProtocolError if the request had no effect, and TimeoutError if it got no answer."""
        host, _, port = self._endpoints[number].rpartition(":")
        connection = await open_connection(
            host.removeprefix("[").removesuffix("]"), int(port), _FAULT_REQUEST_S, lambda *_: None
        )
        try:
            async with asyncio.timeout(_FAULT_REQUEST_S):
                await connection.inject_fault(name, argument)
        except NotReached as error:
            raise TimeoutError(str(error)) from None
        finally:
            connection.close()
