"""Operations that other nodes relay here, where their key is held; protocol.md section 3, "Relays, instead of duels".

`sender` is the other end. What is taken goes with the next step of its key; of all else its origin
hears at once, so that it need not wait for a time-out.
"""

from collections.abc import Iterable, Mapping
from typing import Protocol

from paxoskv.core.operations import Operation
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.forward.outbox import ForwardOutbox
from paxoskv.paxos.messages import RelayItem
from paxoskv.paxos.propose.key_state import HOLDING, PREPARING, KeyState, RelayJob
from paxoskv.paxos.records import Record, Records


class Chains(Protocol):
    """The keys that are coordinated here; the proposer."""

    counters: dict[str, int]

    @property
    def chains(self) -> Mapping[bytes, KeyState]:
        """By key."""

    def open(self, key: bytes, record: Record | None) -> KeyState:
        """Begin a chain, which goes on from the record if that is held."""

    def touch(self, chain: KeyState) -> None:
        """Look at it at the end of the turn."""


class ForwardReceiver:
    """Of one node."""

    def __init__(self, records: Records, mail: ForwardOutbox, chains: Chains) -> None:
        self._records = records
        self._mail = mail
        self._chains = chains

    def on_relays(self, sender: int, items: Iterable[RelayItem]) -> None:
        """Take those for keys that are held, or being prepared, at exactly their ballot."""
        chains, resident = self._chains.chains, self._records.resident
        for item in items:
            chain = chains.get(item.key)
            if chain is None and (record := resident.get(item.key)) is not None:
                is_held = record.held and ballots.ballot_of(record.accepted) == record.promised == item.ballot
                if is_held or record.solo is not None:
                    chain = self._chains.open(item.key, record)
            if chain is None:
                self._refuse(sender, item.number, item.key, item.ballot)
            else:
                self.take(chain, item.ballot, RelayJob(sender, item.number, _operations_of(item)))

    def take(self, chain: KeyState, ballot: int, job: RelayJob) -> None:
        """Have the chain see to what was relayed to that ballot, if it is the chain's."""
        if chain.ballot != ballot or chain.phase not in (PREPARING, HOLDING):
            self._refuse(job.origin, job.number, chain.key, max(ballot, chain.ballot))
        elif not chain.has_relay(job.origin, job.number):
            self._chains.counters["relays_taken"] += 1
            chain.relayed.append(job)
            if not chain.touched:
                self._chains.touch(chain)

    def _refuse(self, origin: int, number: int, key: bytes, ballot: int) -> None:
        """NotHolder; with at least the relay's own ballot, so never 0, which would say that the list was taken. The own
        record can be that empty, when the promise of that ballot was lost in a crash."""
        self._chains.counters["relays_refused"] += 1
        record = self._records.resident.get(key)
        self._mail.answer(origin, number, max(ballot, record.promised if record else 0), ())

    def give_back(self, chain: KeyState, promised: int) -> None:
        """The chain's ballot is held no more: drop what was relayed to it, and tell its origins what came of it."""
        jobs = chain.relayed
        chain.relayed = []
        for flight in chain.flights:
            jobs = jobs + flight.jobs
            flight.jobs = []
        for job in jobs:
            self._mail.answer(job.origin, job.number, promised, job.results)

    def peer_restarted(self, peer: int) -> None:
        """Its former incarnation's relays are nobody's any more."""
        for chain in self._chains.chains.values():
            chain.relayed = [job for job in chain.relayed if job.origin != peer]
            for flight in chain.flights:
                flight.jobs = [job for job in flight.jobs if job.origin != peer]


def _operations_of(item: RelayItem) -> list[Operation]:
    operations = []
    for entry in item.operations:
        operation = Operation(entry.kind, item.key, entry.argument, entry.condition, expiry=entry.expiry)
        operation.number = entry.number
        operation.exposed = entry.exposed
        operations.append(operation)
    return operations
