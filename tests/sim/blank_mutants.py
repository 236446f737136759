"""The mutants of the rules for blanks that random runs catch. `tests/paxos/test_blanks.py` has the rarer ones."""

from dataclasses import replace

from harness.mutants import Mutant

from paxoskv.sim.engine.configuration import Configuration, add_take_overs, draw
from paxoskv.sim.engine.faults import MOVE, Fault

ACCEPTOR = "paxoskv.paxos.acceptor:Acceptor."
REPAIR = "paxoskv.paxos.maintain.blank_repair:BlankRepair."
READ = "paxoskv.paxos.read."

MUTANTS = (
    Mutant(
        "bound ignores the ceiling",
        "H2",
        "paxoskv.paxos.records:with_bound",
        "blanks.promise_of(blank)",
        "0",
        ("paxoskv.paxos.engine",),
    ),
    Mutant("blank promises", "H3", ACCEPTOR + "prepare", " or record.is_blank", ""),
    Mutant(
        "any vote replaces a blank",
        "H4",
        ACCEPTOR + "accept",
        "= version >> ballots.STEP_BITS",
        "= version >> ballots.STEP_BITS\n        if record.is_blank: record.promised = record.accepted = 0",
    ),
    Mutant("equal bounds agree", "H5", READ + "reader:Reader._answer_agreed", "if self.expects_blanks", "if False"),
    Mutant(
        "scan omits a blank", "H5", READ + "scanner:Scanner._proceed", "if register and", "if register is not None and"
    ),
    Mutant(
        "blank confirms a tombstone",
        "H6",
        ACCEPTOR + "lacking",
        "if self._is_collectable(record, version):",
        "if record.is_blank:\n            continue\n        if self._is_collectable(record, version):",
    ),
    Mutant(
        "sync does not dispute a blank",
        "H7",
        "paxoskv.paxos.move.merge:merge_pages",
        "if key in blanks or (",
        "if key not in blanks and (",
        ("paxoskv.paxos.move.sync",),
    ),
    Mutant(
        "replay applies entries to a blank",
        "H8",
        "paxoskv.paxos.recovery:Recovery._raise_bounds_above",
        "record.raise_bound(ballot)",
        "pass",
    ),
    Mutant("new blank is not stored", "H8", REPAIR + "rewrite", "self._records.mark_dirty(record)", "pass"),
    Mutant("blank is not repaired", "H9", REPAIR + "_advance", "self._propose_identity(key)", "self._retry(key)"),
)


def configure(mutant: Mutant, seed: int) -> Configuration:
    """Return a short run with many blanks, and with what the mutant's rule is about."""
    drawn = replace(draw(seed, nodes=3, operations=60), keys=3, think_s=0.01)
    if mutant.rule == "H6":
        drawn = replace(add_take_overs(replace(drawn, operations=160)), keys=4)  # These runs collect tombstones.
    elif mutant.rule == "H7":
        move = Fault(MOVE, 50, 0.0, 0.0, 1, 1, 0.0)
        drawn = replace(drawn, moves=True, faults=(move,), keys=8, sweep_pace=1.0, parked_messages=8)
    # Only a majority of blanks can agree on a bound.
    return replace(drawn, blanks=0.3, excess_blanks=mutant.rule == "H5", cache_bytes=1, scanners=1)
