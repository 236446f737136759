"""Ballots and versions, packed into integers that compare as the tuples do.

A ballot is (round, node) in 43 bits, a version is (round, node, step) in 63: 35 bits of round, 8 of node, 20 of
step. Packed, because they are compared and stored for every key of every message, and CPython compares two
integers several times faster than two tuples. 0 is "none" for both; step 0 is never proposed.
"""

from typing import Final

NODE_BITS: Final = 8
STEP_BITS: Final = 20
NODE_MAX: Final = 2**NODE_BITS - 1
STEP_MAX: Final = 2**STEP_BITS - 1
ROUND_MAX: Final = 2**35 - 1
"""The highest round. A key that changes owner 1,000 times per second reaches it in a year; then its writes fail."""
BALLOT_MAX: Final = 2**43 - 1
VERSION_MAX: Final = 2**63 - 1


def make_ballot(round_: int, node: int) -> int:
    """The ballot (round, node)."""
    assert 0 < round_ <= ROUND_MAX
    assert 0 < node <= NODE_MAX
    return round_ << NODE_BITS | node


def start_of_round(round_: int) -> int:
    """The ballot (round, 0). It belongs to no node, and is below exactly the ballots of this and later rounds."""
    return round_ << NODE_BITS


def round_of(ballot: int) -> int:
    """A ballot's round."""
    return ballot >> NODE_BITS


def node_of(ballot: int) -> int:
    """The node that a ballot belongs to, 0 for none."""
    return ballot & NODE_MAX


def ballot_of(version: int) -> int:
    """The ballot that a version belongs to."""
    return version >> STEP_BITS


def bound_above(ballot: int) -> int:
    """The bound of a blank that may have promised this ballot (H2). Raises ValueError if no round is left for one."""
    if round_of(ballot) >= ROUND_MAX:
        raise ValueError("a damaged record cannot be repaired, because some key has used the last ballot")
    return start_of_round(round_of(ballot) + 1)


def is_bound(version: int) -> bool:
    """Whether a replica has reported a blank's bound in place of a vote (H5)."""
    return version != 0 and not version & STEP_MAX


def show_ballot(ballot: int) -> str:
    """`3.1` for round 3 of node 1, `-` for none."""
    return f"{round_of(ballot)}.{node_of(ballot)}" if ballot else "-"


def show_version(version: int) -> str:
    """`3.1/2` for step 2 of that ballot, `-` for none."""
    return f"{show_ballot(ballot_of(version))}/{version & STEP_MAX}" if version else "-"
