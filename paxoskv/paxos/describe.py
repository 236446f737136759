"""Human-readable descriptions of messages and records, used only for traces."""

from collections.abc import Iterator
from typing import Any

from paxoskv.core import describe
from paxoskv.core.text import text, words
from paxoskv.paxos import messages, register
from paxoskv.paxos.ballot import show_ballot, show_version
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import Message, Refusal
from paxoskv.paxos.records import Record

Description = dict[str, Any]


def message(sent: Message) -> list[Description]:
    """Describe a message, with one entry per key where possible. `batch` pairs replies with requests."""
    if isinstance(sent, messages.Shortened):
        entries = message(sent.request)
        for entry, base in zip(entries[len(entries) - len(sent.bases) :], sent.bases, strict=True):
            if base:
                entry["value"] = f"(as in {show_version(base)}){entry['value']}"
        return entries
    if isinstance(sent, messages.LacksBase):
        return [{"kind": "LacksBase", "batch": sent.number}]
    if isinstance(sent, messages.Proposals):
        prepares = (
            () if isinstance(sent, messages.TakeOver) else zip(sent.prepare_keys, sent.prepare_ballots, strict=True)
        )
        accepts = enumerate(zip(sent.accept_keys, sent.accept_versions, sent.accept_registers, strict=True))
        return [
            {"kind": "Prepare", "batch": sent.number, "key": text(key), "ballot": show_ballot(ballot)}
            for key, ballot in prepares
        ] + [
            {
                "kind": "Accept",
                "batch": sent.number,
                "key": text(key),
                "ballot": show_version(version),
                **({"base": show_version(sent.bases[index])} if isinstance(sent, messages.TakeOver) else {}),
                **_contents(encoded),
            }
            for index, (key, version, encoded) in accepts
        ]
    if isinstance(sent, messages.Promised):
        return [
            {
                "kind": "Promised",
                "batch": sent.number,
                "index": sent.start + index,
                "accepted": show_version(accepted),
                **({} if encoded is None else _contents(encoded)),
            }
            for index, (accepted, encoded) in enumerate(zip(sent.accepted, sent.registers, strict=True))
            if accepted or not sent.exceptions
        ] + [_refusal(sent.number, refusal) for refusal in sent.exceptions]
    if isinstance(sent, messages.Accepted):
        head: Description = {"kind": "Accepted", "batch": sent.number}
        return [head, *[_refusal(sent.number, refusal) for refusal in sent.exceptions]]
    if isinstance(sent, messages.Refused):
        return [_refusal(sent.number, refusal) for refusal in sent.exceptions]
    if isinstance(sent, messages.Reads):
        return [{"kind": "Read", "batch": sent.number, "key": text(key)} for key in sent.keys]
    if isinstance(sent, messages.Versions):
        return [
            {"kind": "Version", "batch": sent.number, "index": index, "accepted": show_version(version)}
            for index, version in enumerate(sent.versions)
        ]
    if isinstance(sent, messages.Fetches):
        return [{"kind": "Fetch", "batch": fetch.number, "key": text(fetch.key)} for fetch in sent.items]
    if isinstance(sent, messages.Registers):
        return [
            {
                "kind": "Register",
                "batch": fetched.number,
                "accepted": show_version(fetched.version),
                **_contents(fetched.register),
            }
            for fetched in sent.items
        ]
    if isinstance(sent, messages.Forwards):
        return [
            {
                "kind": "Relay",
                "batch": item.number,
                "key": text(item.key),
                "ballot": show_ballot(item.ballot),
                "operations": [words(*describe.operation(each.kind, each.argument)) for each in item.operations],
            }
            for item in sent.items
        ]
    if isinstance(sent, messages.Evaluations):
        return [
            {
                "kind": "Evaluated",
                "key": text(item.key),
                "ballot": show_ballot(item.ballot),
                "origin": item.origin,
                "results": [describe.result(result) for result in item.results],
            }
            for item in sent.items
        ]
    if isinstance(sent, messages.Pages):
        return [{"kind": "Pages", "batch": sent.number, "start": text(sent.start)}]
    if isinstance(sent, messages.Page):
        held = [f"{text(key)}@{show_version(version)}" for key, version in zip(sent.keys, sent.versions, strict=True)]
        return [{"kind": "Page", "batch": sent.number, "keys": held}]
    if isinstance(sent, messages.GcRequest):
        kind = "Forget" if sent.drop else "MayForget"
        return [
            {"kind": kind, "batch": sent.number, "key": text(key), "version": show_version(version)}
            for key, version in zip(sent.keys, sent.versions, strict=True)
        ]
    if isinstance(sent, messages.FindOwners):
        return [{"kind": "FindOwner", "batch": sent.number, "key": text(key)} for key in sent.keys]
    if isinstance(sent, messages.Owners):
        return [{"kind": "Owner", "batch": sent.number, "ballot": show_ballot(ballot)} for ballot in sent.ballots]
    if isinstance(sent, messages.MapStatus | messages.MapState | messages.Purged):
        return [{"kind": type(sent).__name__, "epoch": sent.epoch}]
    if isinstance(sent, messages.Reserved):
        return [{"kind": "Reserved", "ballot": show_ballot(sent.ballot)}]
    if isinstance(sent, messages.Subscribe | messages.Hints):
        return [{"kind": type(sent).__name__, "batch": sent.session, "index": sent.sequence}]
    if isinstance(sent, messages.KeepAlive):
        return [{"kind": "Listening"}]
    if isinstance(sent, messages.Missed):
        return [{"kind": "Missed", "key": text(key)} for key in sent.keys]
    if isinstance(sent, messages.SyncRequest):
        return [{"kind": "Copy", "batch": sent.number, "start": text(sent.start)}]
    if isinstance(sent, messages.SyncPage):
        held = [f"{text(key)}@{show_version(version)}" for key, version in zip(sent.keys, sent.versions, strict=True)]
        return [{"kind": "Copied", "batch": sent.number, "keys": held}]
    if isinstance(sent, messages.GcReply):
        return [{"kind": "Forgotten", "batch": sent.number, "except": list(sent.exceptions)}]
    return [
        {
            "kind": "NotHolder" if answer.promised else "RelayAnswer",
            "batch": answer.number,
            **({"promised": show_ballot(answer.promised)} if answer.promised else {}),
            "results": [describe.result(result) for result in answer.results],
        }
        for answer in sent.items
    ]


def record(of: Record) -> Description:
    """Describe a record's promise and accepted value."""
    return {
        "promised": show_ballot(of.promised),
        "accepted": show_version(of.accepted),
        **_contents(of.register),
    }


def held(engine: PaxosEngine, key: bytes) -> Description:
    """Describe a node's record for a key, if it is in memory."""
    found = engine.records.resident.get(key)
    return {} if found is None else record(found)


def keys(sent: Message) -> Iterator[bytes]:
    """The keys that a message names."""
    if isinstance(sent, messages.Shortened):
        sent = sent.request
    if isinstance(sent, messages.Proposals):
        yield from sent.prepare_keys
        yield from sent.accept_keys
    elif isinstance(sent, messages.Reads | messages.GcRequest):
        yield from sent.keys
    elif isinstance(sent, messages.Fetches | messages.Forwards | messages.Evaluations):
        for item in sent.items:
            yield item.key


def _refusal(number: int, refusal: Refusal) -> Description:
    return {
        "kind": "Refused",
        "batch": number,
        "key": text(refusal.key),
        "promised": show_ballot(refusal.promised),
    }


def _contents(encoded: bytes) -> Description:
    value, _, _ = register.user_view(encoded)
    guard = register.decode(encoded).guard if register.has_guard(encoded) else b""
    return {"value": None if value is None else text(value), **describe.guard(guard)}
