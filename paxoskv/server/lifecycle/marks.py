"""Removes the mark from a data directory whose files turn out to be intact (V5), or can be rebuilt (H11).

A node cannot tell a bad sector from read errors that last for a few seconds, so it marks its directory for both. Shared
storage could do that to all nodes at once. A start therefore checks a marked directory again, in full and from the
disk. The node sent nothing after it set the mark, so with intact files this start is an ordinary restart after a crash.

An older copy of the files is intact too, but lacks votes. The files must therefore reach the commit that the mark
records. If it records none, they must be the very files that were marked.
"""

from typing import Final

from paxoskv.core.errors import StorageError
from paxoskv.core.lost_votes import Damaged
from paxoskv.runtime.logs import Log
from paxoskv.server.lifecycle import node_files
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.storage.directory import lost_votes
from paxoskv.storage.errors import without_remedy
from paxoskv.wire.net.machine import current_machine

_UNVERIFIABLE: Final = "when it was marked, blanks were not allowed or its metadata or journal was unreadable"


async def clear_if_disproved(directory: DataDirectory, log: Log) -> StorageError | None:
    """Check a directory whose mark a full check can disprove. Return why the mark is kept, or else None.

    Raises StorageError.
    """
    if not lost_votes.can_be_disproved(directory.read_lost_votes()):
        return None
    with directory.locked():
        evidence = directory.read_lost_votes()  # Another process may have run until now.
        if evidence is None or not lost_votes.can_be_disproved(evidence):
            return None
        log.warning("checking a marked directory", reason=evidence, effect="this reads all its data from the disk")
        try:
            commits = await directory.check_from_disk()
        except StorageError as error:
            return _keep(log, error)
        # A disk that has lost all of its latest writes is consistent. The node saw a mixture with its cache as damage.
        marked_commits = lost_votes.commits_of(evidence)
        if marked_commits is not None and commits < marked_commits:
            return _keep(log, Damaged(f"the files end at commit {commits}"))
        if marked_commits is None and directory.has_changed_since_mark():
            return _keep(log, Damaged("the files have changed since they were marked, and may be an older copy"))
        # A rejoin may have begun. Beside a ticket, a database without a mark would be set aside as unused.
        directory.delete(node_files.TICKET)
        directory.delete(lost_votes.FILE)
        log.warning("mark removed", reason="the files are intact", effect="check the system log for read errors")
        return None


async def clear_by_rebuilding(directory: DataDirectory, log: Log) -> None:
    """Rebuild a damaged database if that is safe, and remove the mark. Raises StorageError."""
    if not lost_votes.can_be_rebuilt(evidence := directory.read_lost_votes()):
        if evidence is not None and lost_votes.is_database_damage(evidence):
            log.warning("database not rebuilt", reason=_UNVERIFIABLE)
        return
    with directory.locked():
        evidence = directory.read_lost_votes()  # Another process may have run until now.
        if evidence is None or not lost_votes.can_be_rebuilt(evidence):
            return
        now = current_machine().wall_ms() / 1000
        try:
            rebuilt = await directory.rebuild(evidence, now, lambda rows: log.info("rebuilding", copied_rows=rows))
        except StorageError as error:
            log.warning("database not rebuilt", reason=without_remedy(error))
            return
        directory.delete(node_files.TICKET)
        directory.delete(lost_votes.FILE)
        effect = "each blank key is repaired once a majority of its replicas is up and intact; check the disk"
        log.warning("database rebuilt", kept_rows=rebuilt.kept, blanks=rebuilt.blanks, reason=evidence, effect=effect)


def _keep(log: Log, reason: StorageError) -> StorageError:
    log.error("mark kept", reason=without_remedy(reason))
    return reason
