"""Decides whether a disk has lost votes (protocol.md section 7, rules V1 to V4).

A disk that returns from an image looks intact to its node. Only a comparison of two records can expose it:

    Starts     Each disk lists its latest processes: the incarnation, a random nonce, and the commits at startup.
    Sighting   Each node stores, for each peer, the last process that it accepted and the commits that it reported.

A handshake carries the sender's starts and its sighting of the recipient. Both nodes apply `find_loss` to the same two
records. The witness refuses the node, and keeps its sighting. The node marks its own directory and exits. Because the
starts keep what the disk held at each of them, later writes and restarts cannot make up for a loss.

A false mark would destroy a good replica. It cannot come from any of these:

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
  a process that still runs, or that has displaced a running one, is evidence only if it started with more commits. So
  is one that ran beside its copy and committed nothing.
"""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from paxoskv.wire.peer import STARTS_MAX, Sighting, Start

# Names in the storage metadata.
_STARTS: Final = "starts"
_SIGHTINGS: Final = "peer_sightings"
_COMMITS: Final = "peer_commits"
"""What releases up to 0.3.0 store instead of sightings. It is emptied, because it would override later sightings."""


def find_loss(starts: Sequence[Start], commits: int, seen: Sighting) -> str:
    """Return the proof that a disk lacks votes which it had at a sighting, or "" (V1).

    `starts` ends with the disk's current process, and `commits` is what the disk holds now.
    """
    if rival := find_rival(starts, seen):
        return _find_loss_to_rival(rival, commits if rival.incarnation < seen.incarnation else rival.commits, seen)
    current = starts[-1]
    if current.nonce == seen.nonce:
        # A virtual machine that resumes from a snapshot keeps its process.
        return f"its disk had {seen.commits} commits and has {commits} now" if commits < seen.commits else ""
    later = [start for start in starts if start.incarnation > seen.incarnation] if seen.incarnation else [current]
    for start in later:
        if start.commits < seen.commits:
            return f"its disk had {seen.commits} commits and was started with {start.commits}"
    return ""


def find_rival(starts: Sequence[Start], seen: Sighting) -> Start | None:
    """Return the start which proves that the sighted process ran on another copy of the disk, if there is one."""
    if starts[-1].incarnation < seen.incarnation:
        return starts[-1]
    return next((each for each in starts if each.incarnation == seen.incarnation and each.nonce != seen.nonce), None)


def _find_loss_to_rival(own: Start, commits: int, seen: Sighting) -> str:
    """Judge one of two copies of a disk. It had `commits` when the other was seen, or fewer."""
    if commits < seen.start_commits:
        return f"its disk had {seen.commits} commits and was started with {own.commits}"
    if seen.is_running or seen.has_displaced:
        return ""
    if seen.commits > seen.start_commits:
        return f"incarnation {seen.incarnation} made commits on another copy of its disk"
    # If this copy began with more than the other ever had, the other was the outdated one.
    if seen.is_doubled or own.commits > seen.commits:
        return ""
    return f"incarnation {seen.incarnation} has already run on another copy of its disk"


def find_loss_after_displacement(current: Start, commits: int, seen: Sighting) -> str:
    """Judge a process that the witness accepted before the sighted one, which ran on another copy of the disk.

    It is either the original, or has resumed from a memory snapshot. The other's commits do not tell which.
    """
    # The list may begin after this process: release 0.4.0 keeps none, and a full one drops its oldest. The other's
    # start must then serve, since a snapshot that keeps running can lose writes. A list that reaches back to this
    # incarnation and lacks this process is a copied witness's.
    is_complete = any([0 < each.incarnation <= current.incarnation for each in seen.predecessors])
    unlisted = 0 if is_complete or seen.incarnation <= current.incarnation else seen.start_commits
    reported = {each.nonce: each.commits for each in seen.predecessors}.get(current.nonce, unlisted)
    return f"its disk had {reported} commits and has {commits} now" if commits < reported else ""


def find_loss_offline(metadata: Mapping[str, str], incarnation: int, commits: int, seen: Sighting) -> str:
    """Return what `find_loss` would if a stopped node were started as this incarnation."""
    return find_loss(load_starts(metadata, Start(incarnation, nonce=-1, commits=commits)), commits, seen)


def has_voted_after_loss(metadata: Mapping[str, str], commits: int, met: Sighting, seen: Sighting) -> bool:
    """Whether one peer has `met` a stopped node after it lost what another has `seen`, and it has committed since."""
    # An earlier incarnation is only the past of the sighted one.
    if not met.incarnation >= seen.incarnation > 0 or met.nonce == seen.nonce:
        return False
    *stored, current = load_starts(metadata, Start(met.incarnation, met.nonce, met.start_commits))
    starts = [*[each for each in stored if each.incarnation < met.incarnation], current]
    first = next(each for each in starts if each.incarnation >= seen.incarnation and each.nonce != seen.nonce)
    return bool(find_loss(starts, met.commits, seen)) and max(met.commits, commits) > first.commits


def find_loss_in_log(term: int, last_index: int, seen: Sighting) -> str:
    """Return the proof that a Raft log lacks entries which it has acknowledged, or "".

    Only the leader of a later term can remove such entries. This covers the commits since the last heartbeat.
    """
    if term <= seen.term and last_index < seen.match:
        return f"it acknowledged entry {seen.match} in term {seen.term}, and its log ends at {last_index}"
    return ""


def load_starts(metadata: Mapping[str, str], current: Start) -> tuple[Start, ...]:
    """Return the latest starts of a disk, ending with `current`."""
    stored = msgspec.json.decode(metadata.get(_STARTS, "[]"), type=list[Start])
    return (*stored[1 - STARTS_MAX :], current)


def load_sightings(metadata: Mapping[str, str], disks: Mapping[int, str]) -> dict[int, Sighting]:
    """Return the stored sightings by node. `disks` has the peers' UUIDs."""
    sightings = msgspec.json.decode(metadata.get(_SIGHTINGS, "{}"), type=dict[int, Sighting])
    for node, nonce, commits in msgspec.json.decode(metadata.get(_COMMITS, "[]"), type=list[tuple[int, int, int]]):
        seen = sightings.get(node)
        if seen is None or seen.nonce != nonce:
            sightings[node] = Sighting(disks.get(node, ""), 0, nonce, commits, commits)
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
