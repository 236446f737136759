"""Converts a trace to animation data (a reel), filtering events and deriving state that spans several of them.

The conversion adds the following:
- Replies get the key and ballot of their request. In the trace they carry only a batch number.
- An `Accepted` reply names only the proposals that its frame does not refuse.
- A state change appears twice: in memory, and again when its journal row is durable. Memory may have moved on by then.
- A `chosen` event marks a value that a majority has durably accepted under one ballot.
- A crash rolls back state that was not durable.
"""

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from paxoskv.core.cluster.quorum import majority
from paxoskv.wire.trace.reading import Event

EVENTS_MAX: Final = 200_000
"""Default event limit per animation, low enough for smooth playback in a browser."""
_TEXT_MAX: Final = 400
_ACKNOWLEDGED_KEYS_MAX: Final = 6
"""Maximum keys listed for one acknowledgement."""
_MESSAGES_MAX: Final = 40
"""Maximum messages shown for one frame."""

# Where a node holds the state in a `state` or `node` event. reel.js has the same numbers.
IN_MEMORY: Final = 0
IN_BOTH: Final = 1
ON_DISK: Final = 2

Message = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Cut:
    """A filter on a trace's time range, in trace seconds, and on its keys."""

    start: float | None = None
    end: float | None = None
    keys: frozenset[str] | None = None


@dataclass(slots=True)
class Reel:
    """The animation data for one trace."""

    begin: Event
    times: list[float] = field(default_factory=list)
    """When each event happened, in seconds from the origin."""
    events: list[list[Any]] = field(default_factory=list)
    """[name, field, ...]; the fields are listed in reel.js, which reads them."""
    messages: list[Message] = field(default_factory=list)
    """The distinct messages, which frames refer to by index."""
    keys: dict[str, int] = field(default_factory=dict)
    """How many events concern each key."""
    origin: float = 0.0
    """The trace time at which the animation starts."""
    left_out: str = ""
    """A notice about omitted events, if the trace was truncated."""

    def to_json(self) -> dict[str, Any]:
        """Return the JSON object that reel.js reads."""
        begin = self.begin
        return {
            "title": begin.get("title", ""),
            "text": begin.get("text", ""),
            "mode": begin["mode"],
            "source": begin["source"],
            "seed": begin.get("seed"),
            "nodes": begin["nodes"],
            "keys": sorted(self.keys, key=lambda key: (-self.keys[key], key)),
            "origin": self.origin,
            "left_out": self.left_out,
            "times": self.times,
            "events": self.events,
            "messages": self.messages,
        }


def make_reel(events: Iterable[Event], cut: Cut | None = None, events_max: int = EVENTS_MAX) -> Reel:
    """Build a reel from a trace. Events beyond `events_max` are omitted and reported in `left_out`."""
    iterator = iter(events)
    begin = next(iterator)
    cut = cut or Cut()
    reel = Reel(begin, origin=cut.start or 0.0)
    packer = _Packer(reel, cut)
    total = left_out = 0
    last = end = begin["t"]
    for event in iterator:
        total += 1
        last = max(last, float(event["t"]))
        # Failures are always included.
        if len(reel.events) < events_max or event["e"] == "failure":
            packer.take(event)
            if event["e"] != "failure":
                end = event["t"]
        else:
            left_out += 1
    packer.finish()
    if left_out:
        reel.left_out = (
            f"The film shows {len(reel.events):,} events, up to {end:.6g} s of {last:.6g} s; {left_out:,} of the "
            f"trace's {total:,} are omitted. Filter with --from, --to or --key to see others."
        )
    return reel


class _Packer:
    """Builds a reel from events in trace order."""

    def __init__(self, reel: Reel, cut: Cut) -> None:
        self._reel = reel
        self._cut = cut
        self._quorum = majority(reel.begin["nodes"])
        self._now = 0.0
        self._silent = False
        """True before the selected time range, where state is tracked but no events are emitted."""
        self._known: dict[str, int] = {}
        self._requests: dict[tuple[int, str, int], list[Message]] = {}
        """Requests by (sender, message family, batch number)."""
        self._frames: dict[int | str, int] = {}
        self._calls: set[int] = set()
        self._journaled: dict[int, int] = {}
        self._committed: dict[int, int] = {}
        self._states: dict[tuple[int, str | None], list[Any]] = {}
        self._durable: dict[tuple[int, str | None], list[Any]] = {}
        self._waiting: dict[int, dict[str | None, dict[int, list[Any]]]] = {}
        """For each node and key, the states that are not yet durable, by journal sequence number."""
        self._values: dict[tuple[str, str], Any] = {}
        self._chosen: dict[str, tuple[int, int, int]] = {}
        self._handlers: dict[str, Callable[[Event], None]] = {
            "start": self._start,
            "crash": self._crash,
            "send": self._send,
            "receive": self._receive,
            "drop": self._drop,
            "journal": self._journal,
            "commit": self._commit,
            "state": self._state,
            "call": self._call,
            "return": self._return,
        }

    def take(self, event: Event) -> None:
        """Process the next event."""
        cut = self._cut
        # Keep time monotonic even if the trace's timestamps are not.
        self._now = max(self._now, float(event["t"]))
        if cut.end is not None and self._now > cut.end and event["e"] != "failure":
            return
        was_silent = self._silent
        self._silent = cut.start is not None and self._now < cut.start
        if was_silent and not self._silent:
            self._catch_up()
        handler = self._handlers.get(event["e"])
        if handler is not None:
            handler(event)
        elif event["e"] in ("fault", "heal"):
            self._emit(event["e"], event["kind"], event.get("node"), event.get("peer"), event.get("text"))
        elif event["e"] == "failure":
            proof = event.get("calls")
            numbers = [each for each in proof if isinstance(each, int)] if isinstance(proof, list) else []
            self._emit("failure", event["kind"], _cut(event["message"], 2000), numbers)
        elif event["e"] in ("pause", "resume"):
            self._emit("fault" if event["e"] == "pause" else "heal", "pause", event["node"], None, None)

    def finish(self) -> None:
        """Stop emitting events."""
        self._silent = True

    def _catch_up(self) -> None:
        """Emit the state at the start of the selected time range."""
        for (node, key), state in self._states.items():
            pending = key in self._waiting.get(node, {})
            if pending and (node, key) in self._durable:
                self._show_state(node, key, self._durable[node, key], ON_DISK)
            self._show_state(node, key, state, IN_MEMORY if pending else IN_BOTH)

    def _emit(self, name: str, *fields: Any) -> None:
        if self._silent:
            return
        reel = self._reel
        reel.times.append(round(max(0.0, self._now - reel.origin), 9))
        reel.events.append([name, *fields])

    def _wanted(self, key: str | None) -> bool:
        keys = self._cut.keys
        return keys is None or key is None or key in keys

    def _count(self, key: str) -> None:
        if not self._silent:
            self._reel.keys[key] = self._reel.keys.get(key, 0) + 1

    # Nodes.

    def _start(self, event: Event) -> None:
        node = event["node"]
        self._journaled[node] = self._committed[node] = 0
        # The new process numbers its rows and batches from the beginning.
        self._waiting.pop(node, None)
        self._requests = {batch: asked for batch, asked in self._requests.items() if batch[0] != node}
        self._emit("start", node, event["incarnation"])

    def _crash(self, event: Event) -> None:
        node = event["node"]
        self._emit("crash", node)
        self._journaled[node] = self._committed[node] = 0
        for key in self._waiting.pop(node, {}):
            state = self._states[node, key] = self._durable.get((node, key), [None] * len(self._states[node, key]))
            self._show_state(node, key, state, IN_BOTH)

    def _journal(self, event: Event) -> None:
        self._journaled[event["node"]] = event["sequence"]
        self._emit("journal", event["node"], event["sequence"], event["bytes"])

    def _commit(self, event: Event) -> None:
        node, sequence = event["node"], event["sequence"]
        self._committed[node] = sequence
        self._emit("commit", node, sequence)
        waiting = self._waiting.get(node, {})
        written = {}
        for key, rows in list(waiting.items()):
            for row in [row for row in rows if row <= sequence]:
                written[key] = rows.pop(row)
            if not rows:
                del waiting[key]
        self._store(node, written)

    def _state(self, event: Event) -> None:
        node, key = event["node"], event.get("key")
        if not self._wanted(key):
            return
        if key is not None:
            self._count(key)
            if "promised" in event:
                value = _cut(event.get("value"))
                state = [event["promised"], event.get("accepted", "-"), value, _cut(event.get("guard"))]
                self._values[key, state[1]] = value
            else:
                # Raft key state comes from committed entries, which are already durable.
                state = ["-", str(event.get("version", "-")), _cut(event.get("value")), _cut(event.get("guard"))]
                self._states[node, key] = state
                self._store(node, {key: state})
                return
        else:
            names = ("role", "term", "leader", "last", "last_term", "committed", "applied")
            state = [event.get(name) for name in names]
        self._states[node, key] = state
        row = self._journaled.get(node, 0)
        if row > self._committed.get(node, 0):
            self._waiting.setdefault(node, {}).setdefault(key, {})[row] = state
            self._show_state(node, key, state, IN_MEMORY)
        else:
            self._store(node, {key: state})

    def _store(self, node: int, states: dict[str | None, list[Any]]) -> None:
        """Record that these states have reached the node's disk together."""
        for key, state in states.items():
            self._durable[node, key] = state
            self._show_state(node, key, state, ON_DISK if key in self._waiting.get(node, {}) else IN_BOTH)
        # A `chosen` event begins a new step of the film, so it must not come between the states.
        for key, state in states.items():
            if key is not None and state[0] != "-":
                self._choose(key, str(state[1]))

    def _show_state(self, node: int, key: str | None, state: Sequence[Any], place: int) -> None:
        if key is None:
            self._emit("node", node, *state, place)
        else:
            *fields, guard = state
            self._emit("state", node, key, *fields, place, *([guard] if isinstance(guard, str) else []))

    def _choose(self, key: str, accepted: str) -> None:
        """Emit `chosen` for the highest sequence number that a majority has durably reached under this ballot."""
        version = _version(accepted)
        if version is None:
            return
        steps = []
        for node in self._reel.begin["nodes"]:
            held = _version(str(self._durable.get((node, key), ("", "-"))[1]))
            if held is not None and held[:2] == version[:2]:
                steps.append((held[2], node))
        if len(steps) < self._quorum:
            return
        steps.sort(reverse=True)
        step = steps[self._quorum - 1][0]
        chosen = (version[0], version[1], step)
        if chosen > self._chosen.get(key, (0, 0, 0)):
            self._chosen[key] = chosen
            name = f"{version[0]}.{version[1]}/{step}"
            holders = sorted(node for held_step, node in steps if held_step >= step)
            self._emit("chosen", key, name, self._values.get((key, name)), holders)

    # Frames.

    def _send(self, event: Event) -> None:
        source, target = event["source"], event["target"]
        said: list[int] = []
        concerns = self._cut.keys is None
        parts = event["messages"]
        refusals = [part for part in parts if isinstance(part, dict) and part.get("kind") == "Refused"]
        for part in parts[:_MESSAGES_MAX]:
            if not isinstance(part, dict) or not isinstance(part.get("kind"), str):
                continue
            message = self._resolved(part, source, target, refusals)
            if message is None:
                continue
            keys = _keys_of(message)
            if self._cut.keys is not None:
                if not (self._cut.keys & keys) and keys:
                    continue
                concerns = concerns or bool(keys)
            for key in keys:
                self._count(key)
            said.append(self._intern(message))
        # A frame is labelled by its first message, so put proposals before the notices that accompany them.
        said.sort(key=lambda index: self._reel.messages[index]["kind"] in ("Evaluated", "Reserved"))
        if len(parts) > _MESSAGES_MAX:
            said.append(self._intern({"kind": "more", "count": len(parts) - _MESSAGES_MAX}))
        if not self._silent and (concerns or (said and self._reel.begin["mode"] != "paxos")):
            number = self._frames[event["frame"]] = len(self._frames)
            self._emit("send", number, source, target, event.get("bytes", 0), said)

    def _receive(self, event: Event) -> None:
        number = self._frames.get(event["frame"])
        if number is not None:
            self._emit("receive", number)

    def _drop(self, event: Event) -> None:
        number = self._frames.get(event["frame"])
        if number is not None:
            self._emit("drop", number, event["reason"])

    def _resolved(self, part: Message, source: int, target: int, refusals: list[Message]) -> Message | None:
        """Return the message with long values truncated and, for a reply, its request's key and ballot added.

        Returns None for an `Accepted` that accepts nothing, because `refusals` cover its whole batch.
        """
        message = {name: _cut(value) for name, value in part.items()}
        kind, batch = message["kind"], message.get("batch")
        if batch is None:
            return message
        family = _REPLY_FAMILY.get(kind)
        if kind in _REQUEST_FAMILY:
            self._requests.setdefault((source, _REQUEST_FAMILY[kind], batch), [])
            asked = self._requests[source, _REQUEST_FAMILY[kind], batch]
            # The same request goes to several peers.
            if not any(each is not message and each == message for each in asked):
                asked.append(message)
        elif family is not None:
            requests = self._requests.get((target, family, batch), [])
            index = message.get("index")
            wanted = _REQUEST_KIND.get(kind)
            about = [each for each in requests if wanted is None or each["kind"] == wanted]
            if kind == "Refused":
                about = [each for each in requests if each.get("key") == message.get("key")]
            elif kind == "Accepted" and about:
                refused = [_cut(each.get("key")) for each in refusals if each.get("batch") == batch]
                about = [each for each in about if each.get("key") not in refused]
                if not about:
                    return None
            elif index is not None:
                about = about[index : index + 1]
            if len(about) == 1:
                for name in ("key", "ballot"):
                    if name in about[0]:
                        message.setdefault(name, about[0][name])
            elif about:
                message["of"] = [
                    {name: each[name] for name in ("key", "ballot") if name in each}
                    for each in about[:_ACKNOWLEDGED_KEYS_MAX]
                ]
                message["count"] = len(about)
        return message

    def _intern(self, message: Message) -> int:
        text = json.dumps(message, sort_keys=True)
        number = self._known.get(text)
        if number is None:
            number = self._known[text] = len(self._reel.messages)
            self._reel.messages.append(message)
        return number

    # Clients.

    def _call(self, event: Event) -> None:
        key = event["key"]
        if self._silent or not any(map(self._wanted, _keys_of({"key": key, "keys": event.get("keys")}))):
            return
        self._count(key)
        self._calls.add(event["call"])
        argument, condition = _cut(event.get("argument")), _cut(event.get("condition"))
        client = None if event.get("internal") else event["client"]
        self._emit("call", event["call"], client, event["node"], event["kind"], key, argument, condition)

    def _return(self, event: Event) -> None:
        if event["call"] in self._calls:
            fields = (event["outcome"], event.get("status"), _cut(event.get("value")), event.get("version"))
            self._emit("return", event["call"], *fields)


# Message families. Each has its own batch numbers, which match replies to requests.
_REQUEST_FAMILY: Final = {
    "Prepare": "proposals",
    "Accept": "proposals",
    "Read": "reads",
    "Fetch": "fetches",
    "Relay": "relays",
    "Pages": "pages",
    "MayForget": "tombstones",
    "Forget": "tombstones",
    "Copy": "copies",
}
_REPLY_FAMILY: Final = {
    "Promised": "proposals",
    "Accepted": "proposals",
    "Refused": "proposals",
    "Version": "reads",
    "Register": "fetches",
    "RelayAnswer": "relays",
    "NotHolder": "relays",
    "Page": "pages",
    "Forgotten": "tombstones",
    "Copied": "copies",
}
_REQUEST_KIND: Final = {"Promised": "Prepare", "Accepted": "Accept"}


def _keys_of(message: Message) -> set[str]:
    keys = {message["key"]} if isinstance(message.get("key"), str) else set()
    for part in message.get("of", ()):
        keys.add(part.get("key", ""))
    for entry in message.get("entries", ()):
        keys.update(entry.get("keys", ()))
    if isinstance(message.get("keys"), list):
        keys.update(key for key in message["keys"] if isinstance(key, str))
    return keys


def _version(text: str) -> tuple[int, int, int] | None:
    """Parse `3.1/2` as (3, 1, 2). Returns None for any other format."""
    ballot, _, step = text.partition("/")
    round_, _, node = ballot.partition(".")
    try:
        return int(round_), int(node), int(step)
    except ValueError:
        return None


def _cut(value: Any, length: int = _TEXT_MAX) -> Any:
    """Truncate a long string for display. Other values are returned unchanged."""
    if isinstance(value, str) and len(value) > length:
        return f"{value[:length]}... ({len(value):,} characters)"
    return value
