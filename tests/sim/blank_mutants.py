"""The mutants of the rules for blanks that random runs catch. `tests/paxos/test_blanks.py` has a schedule for each."""

from harness.mutants import Mutant

from paxoskv.sim.engine.configuration import Configuration
from paxoskv.sim.engine.run import Simulations

ACCEPTOR = "paxoskv.paxos.acceptor:Acceptor."
RECOVERY = "paxoskv.paxos.recovery:Recovery."

SYNC_COPIES_BOUND = Mutant(
    "sync does not dispute a blank", "H7", "paxoskv.paxos.move.merge:_blank_keys", "is_bound(version)", "False"
)
MUTANTS = (
    Mutant(
        "bound ignores the ceiling",
        "H2",
        "paxoskv.paxos.records:with_bound",
        "blanks.promise_of(blank)",
        "0",
        ("paxoskv.paxos.engine",),
    ),
    Mutant("bound ignores the floor", "H2", ACCEPTOR + "shared_ballot", "ballots.ballot_of(self.floor)", "0"),
    Mutant("bound ignores the reservation", "H2", ACCEPTOR + "shared_ballot", "self.reserved", "0"),
    Mutant("blank promises", "H3", ACCEPTOR + "prepare", " or record.is_blank", ""),
    Mutant("blank grants a take-over", "H3", ACCEPTOR + "_refuse_take_overs", "elif record.is_blank:", "elif False:"),
    Mutant(
        "node builds on its blank", "H3", "paxoskv.paxos.propose.fast_path:FastPath._acquire", " and not record.is_blank", ""
    ),
    Mutant(
        "any vote replaces a blank",
        "H4",
        ACCEPTOR + "accept",
        "= version >> ballots.STEP_BITS",
        "= version >> ballots.STEP_BITS\n        if record.is_blank: sequence = store.vote(record, ballot, version, register)",
    ),
    Mutant(
        "read fetches from a blank",
        "H5",
        "paxoskv.paxos.read.repair:ReadRepair.begin",
        "any(map(ballots.is_bound, column))",
        "False",
    ),
    Mutant("equal bounds agree", "H5", "paxoskv.paxos.read.reader:Reader._answer_agreed", "if self.expects_blanks", "if False"),
    Mutant(
        "scan omits a blank",
        "H5",
        "paxoskv.paxos.read.scanner:Scanner._proceed",
        "if register and",
        "if register is not None and",
    ),
    Mutant("blank is dropped", "H6", ACCEPTOR + "_has_lost_tombstone", "if record.is_blank:", "if False:"),
    SYNC_COPIES_BOUND,
    Mutant("replay applies entries to a blank", "H8", RECOVERY + "_raise_bounds_above", "record.raise_bound(ballot)", "pass"),
    Mutant("new blank is not stored", "H8", "paxoskv.paxos.maintain.blank_repair:BlankRepair.add", "self._records.mark_dirty(blank)", "pass"),
    Mutant("blank is not repaired", "H9", "paxoskv.paxos.maintain.blank_repair:BlankRepair._advance", "self._propose_identity(key)", "self._retry(key)"),
)
CHANGES = ("blanks=0.3", "cache_bytes=1", "keys=3", "think_s=0.01")


def configure(mutant: Mutant, seed: int) -> Configuration:
    """Return a short run with many blanks. Only a majority of blanks can report equal bounds."""
    changes = (*CHANGES, f"excess_blanks={mutant.rule in ('H5', 'H7')}")
    moves = mutant is SYNC_COPIES_BOUND
    return Simulations("paxos", 3, 60, changes, moves=moves, transactions=False).configuration(seed)
