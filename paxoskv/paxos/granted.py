"""Reduces a batch to the steps that an acceptor has granted, which are all that its journal may have (D3).

Refused steps are named by their index in the batch. Each function builds a new message, which has no cached encoding.
"""

from collections.abc import Collection

from msgspec.structs import replace

from paxoskv.paxos.messages import Proposals, Shortened


def without_prepares(request: Proposals, refused: Collection[int]) -> Proposals:
    """Return the request without these Prepares."""
    return replace(
        request,
        prepare_keys=_others(request.prepare_keys, refused),
        prepare_ballots=_others(request.prepare_ballots, refused),
        prepare_known=_others(request.prepare_known, refused),
        encoded=b"",
    )


def without_accepts(request: Proposals, refused: Collection[int]) -> Proposals:
    """Return the request without these Accepts. A take-over becomes an ordinary request."""
    return Proposals(
        request.number,
        request.prepare_keys,
        request.prepare_ballots,
        request.prepare_known,
        _others(request.accept_keys, refused),
        _others(request.accept_versions, refused),
        _others(request.accept_registers, refused),
        request.begins,
        epoch=request.epoch,
    )


def without_short_accepts(entry: Shortened, refused: Collection[int]) -> Shortened:
    """Return the short form without these Accepts. `omitted_bytes` stays, as an upper bound."""
    request = without_accepts(entry.request, refused)
    bases, checksums = _others(entry.bases, refused), _others(entry.checksums, refused)
    return Shortened(request, bases, checksums, entry.omitted_bytes, entry.epoch)


def _others[Item](column: tuple[Item, ...], refused: Collection[int]) -> tuple[Item, ...]:
    return tuple([item for index, item in enumerate(column) if index not in refused]) if refused else column
