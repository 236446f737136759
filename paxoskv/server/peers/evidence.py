"""Decides whether a disk has lost votes (protocol.md section 7, rules V1 to V4).

A disk that returns from an image looks intact to its node, but it has forgotten promises and accepted values. If the
node voted again, it could undo acknowledged writes. Only a peer that remembers the disk's past, a *witness*, can expose
it. Each node therefore stores two records:

    Starts     Its own latest processes: each one's incarnation, a random nonce, and the disk's commits at startup.
    Sighting   For each peer, the last process that it accepted, and the most commits which that process reported.

The incarnation counts a disk's starts, so two copies of a disk use the same numbers. The nonce tells their processes
apart. A handshake carries the sender's starts and its sighting of the recipient, and both nodes apply `find_loss` to
the same two records. The witness refuses the node, and keeps its sighting. The node marks its own directory and exits.

**The comparison.** `find_loss` first places the sighted process in the disk's history, and then compares commits.
Suppose that a witness has seen incarnation 5, with nonce A, report 90 commits:

    The sighted process is   Example of the disk's starts            The disk has lost votes if
    on another copy          end at 4, or have 5 with nonce B        that copy was ahead (`_find_loss_to_rival`)
    the current one          end at 5 with nonce A                   it has fewer than 90 commits now
    an earlier one           5 with nonce A, and then 6 and 7        6 or 7 started with fewer than 90 commits

The starts keep what the disk held at each of them, so later writes and restarts cannot make up for a loss.
Each `find_loss` function returns its proof as a clause for an error message, or "" if it has none.

**No false marks.** A false mark would destroy a good replica. It cannot come from any of these:

- **An honest restart.** A node reports only durable commits, and their number never falls. It makes an incarnation
  durable before it uses it. So a disk's own past has one nonce per incarnation, and every later start has all reported
  commits. A crash can drop an entry from the starts, and a witness can fall back to an older sighting. Both only remove
  evidence, since `find_loss` needs an entry that contradicts the sighting, and never relies on a missing one.
- **A delayed or replayed message.** Only a running node marks its directory, and it compares the sighting with its own
  disk instead of believing a verdict. A sighting describes the past, so it stays true however late it arrives. An old
  handshake makes the witness refuse that connection, whose process is gone.
- **Another cluster.** A sighting names the disk by its random UUID. One of a different disk counts only between nodes
  that have the same random cluster id. An empty directory has no id, and cannot be told from a founder of a new cluster
  at the same address. It has no votes to lose, so it is only refused.
- **A successor at the same address**, which gets the handshakes that were meant for its predecessor. A sighting of a
  different disk must therefore name the recipient's id, and does not count against a disk that the cluster map lists.
- **A restored witness.** Its sightings are old but true. It may also have met other restored disks, so a node ignores
  a witness that it refuses itself.
- **A node that is started twice**, on a copy of its directory. The witness accepts no successor while its predecessor
  sends heartbeats. It may still accept the copy and refuse the original, if that was paused or cut off. A process that
  the witness had accepted is therefore judged only by its own reports (`find_loss_after_displacement`). For any other,
  `_find_loss_to_rival` gives the benefit of the doubt whenever the two copies may have run at the same time.
"""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from paxoskv.wire.peer import STARTS_MAX, Sighting, Start

_UNKNOWN_NONCE: Final = -1
"""The nonce of a start that is only imagined. It differs from that of every real process."""

# Names in the storage metadata.
_STARTS: Final = "starts"
_SIGHTINGS: Final = "peer_sightings"
_COMMITS: Final = "peer_commits"
"""What releases up to 0.3.0 store instead of sightings. It is emptied, because it would override later sightings."""


# Judging a running node.


def find_loss(starts: Sequence[Start], commits: int, seen: Sighting) -> str:
    """Return the proof that a disk lacks votes which it had at a sighting, or "" (V1).

    `starts` ends with the disk's current process, and `commits` is what the disk holds now.
    """
    if rival := find_rival(starts, seen):
        # Once the disk has reached the sighted incarnation, its further commits belong to a history of its own.
        has_reached_incarnation = rival.incarnation >= seen.incarnation
        return _find_loss_to_rival(rival, rival.commits if has_reached_incarnation else commits, seen)
    if starts[-1].nonce == seen.nonce:
        return _find_loss_within_process(commits, seen.commits)
    return _find_loss_at_restart(starts, seen)


def find_rival(starts: Sequence[Start], seen: Sighting) -> Start | None:
    """Return the start which proves that the sighted process ran on another copy of the disk, if there is one.

    Either this disk has not reached the sighted incarnation yet, or it has given that number to another process.
    """
    if starts[-1].incarnation < seen.incarnation:
        return starts[-1]
    return next((each for each in starts if each.incarnation == seen.incarnation and each.nonce != seen.nonce), None)


def _find_loss_to_rival(own: Start, commits: int, seen: Sighting) -> str:
    """Decide whether this is the outdated one of two copies of a disk. The sighted process ran on the other.

    `own` is the result of `find_rival`. `commits` is what this copy held before it reached the sighted incarnation.
    """
    # A copy cannot start with more than its original holds, so this disk is not the original.
    if commits < seen.start_commits:
        return f"its disk had {seen.commits} commits and was started with {own.commits}"

    # The other process still runs, or has taken the place of one that ran. It may be a stray copy of this disk, and
    # then its commits are no reason to give up the original.
    if seen.is_running or seen.has_displaced:
        return ""

    # The other process was the node, as far as the witness knows, and this disk lacks the commits that it made.
    if seen.commits > seen.start_commits:
        return f"incarnation {seen.incarnation} made commits on another copy of its disk"

    # It has reported no commit of its own. It may be the stray one if it ran beside another copy, and it was the
    # outdated one if this copy began with more than it ever had.
    if seen.is_doubled or own.commits > seen.commits:
        return ""

    # Otherwise this disk was put back to a time before that process, which may have voted after its last heartbeat.
    return f"incarnation {seen.incarnation} has already run on another copy of its disk"


def _find_loss_within_process(commits: int, reported: int) -> str:
    """Detect a virtual machine that has resumed from a memory snapshot: it keeps its process, but not its commits."""
    return f"its disk had {reported} commits and has {commits} now" if commits < reported else ""


def _find_loss_at_restart(starts: Sequence[Start], seen: Sighting) -> str:
    """Detect a process that started after the sighted one, but without all the commits which that one reported."""
    # A sighting that an early release has stored lacks the incarnation. Only the current start is certainly later.
    later = [start for start in starts if start.incarnation > seen.incarnation] if seen.incarnation else starts[-1:]
    for start in later:
        if start.commits < seen.commits:
            return f"its disk had {seen.commits} commits and was started with {start.commits}"
    return ""


def find_loss_after_displacement(current: Start, commits: int, seen: Sighting) -> str:
    """Judge a running process that the witness had accepted, and has since replaced by one on another copy of the disk.

    The process is either the original, which a stray copy has displaced, or has resumed from a memory snapshot. The
    other's commits do not tell which, so only the commits that it has reported itself count against it.
    """
    return _find_loss_within_process(commits, _commits_reported_by(current, seen))


def _commits_reported_by(process: Start, seen: Sighting) -> int:
    """Return the commits that a witness holds a displaced process to, or 0 if it knows nothing about that process."""
    listed = {each.nonce: each.commits for each in seen.predecessors}
    if process.nonce in listed:
        return listed[process.nonce]

    # A list that reaches back to this incarnation, and yet lacks this process, comes from a copy of the witness. And a
    # sighted process without a higher incarnation is not a restart of this one.
    reaches_back = any([0 < each.incarnation <= process.incarnation for each in seen.predecessors])
    if reaches_back or seen.incarnation <= process.incarnation:
        return 0

    # The list begins after this process: release 0.4.0 stored none, and a full one drops its oldest entry. The sighted
    # process's start must then serve, since a snapshot that keeps running can lose writes.
    return seen.start_commits


def find_loss_in_log(term: int, last_index: int, seen: Sighting) -> str:
    """Return the proof that a Raft log lacks entries which it has acknowledged, or "".

    Only the leader of a later term can remove such entries. This covers the commits since the last heartbeat.
    """
    if term <= seen.term and last_index < seen.match:
        return f"it acknowledged entry {seen.match} in term {seen.term}, and its log ends at {last_index}"
    return ""


# Judging the directory of a stopped node, for `paxoskv salvage`.


def find_loss_offline(metadata: Mapping[str, str], incarnation: int, commits: int, seen: Sighting) -> str:
    """Return what `find_loss` would if a stopped node were started as this incarnation."""
    return find_loss(load_starts(metadata, Start(incarnation, _UNKNOWN_NONCE, commits)), commits, seen)


def has_voted_after_loss(metadata: Mapping[str, str], commits: int, met: Sighting, seen: Sighting) -> bool:
    """Whether a stopped node may have voted with a peer after it had lost votes, and so have passed on wrong data.

    `metadata` and `commits` are the stopped node's. `met` is that peer's sighting of it, and `seen` is a witness's.
    """
    # The peer must have met a successor or a rival of the witness's process. An earlier incarnation is only its past.
    if not met.incarnation >= seen.incarnation > 0 or met.nonce == seen.nonce:
        return False

    # Repeat the handshake that the peer has accepted, but with the witness's sighting.
    starts = _starts_until(metadata, met)
    if not find_loss(starts, met.commits, seen):
        return False

    # Every vote is a commit, so a disk that has made none since the witness's process has not voted.
    first = next(each for each in starts if each.incarnation >= seen.incarnation and each.nonce != seen.nonce)
    return max(met.commits, commits) > first.commits


def _starts_until(metadata: Mapping[str, str], met: Sighting) -> list[Start]:
    """Return the starts that a disk listed while the sighted process ran on it."""
    *stored, current = load_starts(metadata, Start(met.incarnation, met.nonce, met.start_commits))
    return [*[each for each in stored if each.incarnation < met.incarnation], current]


# Storing the two records.


def load_starts(metadata: Mapping[str, str], current: Start) -> tuple[Start, ...]:
    """Return the latest starts of a disk, ending with `current`."""
    stored = msgspec.json.decode(metadata.get(_STARTS, "[]"), type=list[Start])
    return (*stored[1 - STARTS_MAX :], current)


def load_sightings(metadata: Mapping[str, str], disks: Mapping[int, str]) -> dict[int, Sighting]:
    """Return the stored sightings by node. `disks` has the peers' UUIDs."""
    sightings = msgspec.json.decode(metadata.get(_SIGHTINGS, "{}"), type=dict[int, Sighting])
    # `to_metadata` empties the older form, so any entry in it was written after the sightings, and overrides them.
    for node, nonce, commits in msgspec.json.decode(metadata.get(_COMMITS, "[]"), type=list[tuple[int, int, int]]):
        seen = sightings.get(node)
        if seen is None or seen.nonce != nonce:
            sightings[node] = Sighting(
                disks.get(node, ""), incarnation=0, nonce=nonce, start_commits=commits, commits=commits
            )
        elif commits > seen.commits:
            sightings[node] = msgspec.structs.replace(seen, commits=commits)
    return sightings


def to_metadata(starts: Sequence[Start], sightings: Mapping[int, Sighting]) -> dict[str, str]:
    """Return what `load_starts` and `load_sightings` read."""
    values = {_STARTS: starts, _SIGHTINGS: sightings, _COMMITS: ()}
    return {name: msgspec.json.encode(value).decode() for name, value in values.items()}


def without_sightings() -> dict[str, str]:
    """Return the metadata with which `load_sightings` finds none."""
    return {_SIGHTINGS: "{}", _COMMITS: "[]"}
