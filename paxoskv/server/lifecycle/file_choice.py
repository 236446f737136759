"""Under `paxoskv host`: decides whether a node runs with cluster.toml, or with the copy in its data directory.

All hosts get the same file. If a mistake in it kept members from starting, the next rolling restart or power cut would
become an outage. So a member that cannot use the file starts with the copy that it last ran with, and `health` says so.

An *applicant* is a node that an edit of the file has added, and that no move has admitted yet. It owns nothing, so it
always follows the latest valid file. It restarts if that file still has a place for it, and otherwise *withdraws*: it
exits, and the supervisor sets its directory aside. If a move admits it in that very moment, the move waits for a node
that has never voted, and `paxoskv member abort` ends it.
"""

import asyncio
import contextlib
import itertools
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from paxoskv.core.errors import ConfigurationError, StorageError
from paxoskv.server import config
from paxoskv.server.config import ClusterConfig, Options
from paxoskv.server.context import NodeContext
from paxoskv.server.lifecycle import node_files
from paxoskv.server.lifecycle.exits import Edited, Withdrawn
from paxoskv.server.lifecycle.node_files import SavedSettings
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.storage.contract import Storage
from paxoskv.wire.security.node_certificate import CertificateFiles, NodeCertificate

_CHECK_S: Final = 1.0
_RECHECK_COUNT: Final = 10
"""A file that was of no use is tried again after this many checks, because its certificates may have arrived."""
_PROBLEM_CHARACTERS_MAX: Final = 400
"""The reason is part of every heartbeat."""


def choose_file(startup: Startup, options: Options, loads_certificates: bool = True) -> Startup:
    """Return the arguments with the file `startup.host_file`, or else with the saved copy and the reason for that.

    Raises ConfigurationError if the file is invalid, and the directory holds no member that can start without it.
    """
    assert startup.host_file is not None
    path, startup, member = startup.host_file, replace(startup, file=None, file_problem=""), None
    with contextlib.suppress(ConfigurationError, StorageError):  # The node's start reports this.
        member = _find_member(startup, options)
    try:
        proposed = replace(startup, file=config.load(path))
        if member is not None and not proposed.must_join():
            _check_file(proposed, member, options, loads_certificates)
    except (ConfigurationError, StorageError) as error:
        if member is None:
            raise
        return replace(member.startup, file_problem=str(error))
    return proposed


class _Member(NamedTuple):
    """A node that can start with its saved copy."""

    saved: SavedSettings
    startup: Startup
    tls_dir: Path | None


def _find_member(startup: Startup, options: Options) -> _Member | None:
    if (saved := startup.directory.read(node_files.SETTINGS, SavedSettings)) is None:
        return None
    startup = replace(startup, file=saved.parse_copy(), node=saved.node, host="")
    cluster, _ = startup.resolve()
    options.check_against(cluster)
    return _Member(saved, startup, cluster.node(saved.node).tls_dir)


def _check_file(proposed: Startup, member: _Member, options: Options, loads_certificates: bool) -> None:
    """Raise the error that would keep the member from starting with the proposed file."""
    assert proposed.file is not None
    path, own = proposed.file.path, member.saved.node
    if objection := member.saved.find_objection(proposed.file):
        raise ConfigurationError(objection)
    if proposed.entry is None and not member.saved.has_joined:
        raise ConfigurationError(f"{path} does not list node {own} on its host")
    cluster, settings = proposed.resolve()
    if settings.node != own:
        raise ConfigurationError(f"{path} lists node {settings.node} in place of node {own}, which is still a member")
    options.check_against(cluster)
    if loads_certificates and (tls_dir := cluster.node(own).tls_dir) and tls_dir != member.tls_dir:
        NodeCertificate(CertificateFiles.read(tls_dir))


async def follow_file(context: NodeContext, storage: Storage, startup: Startup) -> None:
    """Keep the node's report on cluster.toml current, and let an applicant follow an edit. Runs until cancelled."""
    assert startup.host_file is not None
    assert startup.file is not None
    _report(context, startup.file_problem)
    checked: bytes | None = None
    for count in itertools.count():
        # Parsing holds the interpreter, and would delay requests if it were repeated for an unchanged file.
        text = await asyncio.to_thread(_read, startup.host_file)
        if text != checked or (context.vitals.file_problem and count % _RECHECK_COUNT == 0):
            checked = text
            file, problem = await asyncio.to_thread(_judge, startup, context.options)
            _report(context, problem)
            if file is not None and storage.membership.is_applicant:
                if problem:
                    context.request_exit(Withdrawn(problem))
                elif startup.file_problem or file.document != startup.file.document:
                    context.request_exit(Edited())
        await asyncio.sleep(_CHECK_S)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""


def _judge(startup: Startup, options: Options) -> tuple[ClusterConfig | None, str]:
    """Return the file if it is valid, and the reason if the running node could not start with it."""
    assert startup.host_file is not None
    try:
        return config.load(startup.host_file), choose_file(replace(startup, join=()), options).file_problem
    except (ConfigurationError, StorageError) as error:
        return None, str(error)


def _report(context: NodeContext, problem: str) -> None:
    if problem and problem[:_PROBLEM_CHARACTERS_MAX] != context.vitals.file_problem:
        effect = "this node keeps the settings that it last ran with"
        context.log.warning("cluster.toml not used", reason=problem, effect=effect)
    context.vitals.file_problem = problem[:_PROBLEM_CHARACTERS_MAX]
    context.vitals.needs_file = context.options.needs_file
