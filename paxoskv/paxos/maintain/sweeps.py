"""The background work that needs no request to start it: expiry, garbage collection, anti-entropy and catching up."""

from paxoskv.core.operations import Operation
from paxoskv.core.scan import LocalPages
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.admission.intake import Intake
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.durability import Durability
from paxoskv.paxos.maintain.anti_entropy import AntiEntropy
from paxoskv.paxos.maintain.catch_up import CatchUp
from paxoskv.paxos.maintain.gc_scheduler import GcScheduler
from paxoskv.paxos.maintain.orphan_promises import OrphanPromises
from paxoskv.paxos.maintain.table_trimmer import TableTrimmer
from paxoskv.paxos.maintain.tombstone_gc import TombstoneCollector
from paxoskv.paxos.propose.proposer import Proposer
from paxoskv.paxos.storage_reads import StorageReads


class Sweeps:
    """Holds the sweeps, and turns what they find into operations. An engine has either all of them or none."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        durability: Durability,
        pages: LocalPages,
        storage: StorageReads,
        intake: Intake,
        proposer: Proposer,
        tombstone_gc: TombstoneCollector,
        anti_entropy: AntiEntropy,
        catch_up: CatchUp,
        pace: float,
    ) -> None:
        """`pace` scales all intervals."""
        self._context = context
        self._records = records = acceptor.records
        self._durability = durability
        self._intake = intake
        self._proposer = proposer
        self.orphan_promises = promises = OrphanPromises(
            context, records=records, storage=storage, take=self._take_promised, pace=pace
        )
        self.gc_scheduler = GcScheduler(
            context,
            acceptor=acceptor,
            pages=pages,
            tombstone_gc=tombstone_gc,
            promises=promises,
            get=self._expire,
            pace=pace,
        )
        self.anti_entropy = anti_entropy
        self.catch_up = catch_up
        trimmer = TableTrimmer(context, records=records, proposer=proposer)
        self.components: list[Component] = [self.gc_scheduler, trimmer, catch_up]
        if context.capacity.anti_entropy:
            self.components.append(anti_entropy)

    def _expire(self, operation: Operation) -> None:
        """Start an internal get of an expired key. The key's owner skips the quorum read."""
        record = self._records.resident.get(operation.key)
        if record is not None and record.owned and self._context.is_local(operation.key):
            self._context.begin_internal_read()
            self._proposer.submit(operation, record)
        else:
            self._intake.read_internal(operation)

    def _take_promised(self, key: bytes) -> None:
        # Without the local vote the promise would remain, and every sweep would find it again.
        if not self._durability.is_stalled:
            self._proposer.renew(key, 0)
