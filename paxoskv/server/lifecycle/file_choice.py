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

from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError, StorageError
from paxoskv.server import config
from paxoskv.server.config import ClusterConfig, Options
from paxoskv.server.context import NodeContext
from paxoskv.server.lifecycle import file_entry, node_files
from paxoskv.server.lifecycle.exits import Edited, Exit, Withdrawn
from paxoskv.server.lifecycle.node_files import SavedSettings
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.storage.contract import Storage
from paxoskv.wire.security.node_certificate import CertificateFiles, NodeCertificate

_CHECK_S: Final = 1.0
_RECHECK_COUNT: Final = 10
"""A file that was of no use is tried again after this many checks, because its certificates may have arrived."""
_PROBLEM_CHARACTERS_MAX: Final = 400
"""The reason is part of every heartbeat."""


class _Member(NamedTuple):
    """A node that can start with its saved copy."""

    saved: SavedSettings
    startup: Startup
    tls_dir: Path | None


class _NoPlace(ConfigurationError):
    """The file is valid, but has no place for the directory's node."""


def choose_file(startup: Startup, options: Options, loads_certificates: bool = True) -> Startup:
    """Return the arguments with the file `startup.host_file`, or else with the saved copy and the reason for that.

    Raises ConfigurationError if the file is invalid, and the directory holds no member that can start without it.
    """
    assert startup.host_file is not None
    given = _as_given(startup)
    member = _find_member(given, options)
    try:
        return _start_with(config.load(startup.host_file), given, member, options, loads_certificates)
    except (ConfigurationError, StorageError) as error:
        if member is None:
            raise
        return replace(member.startup, file_problem=str(error))


def _as_given(startup: Startup) -> Startup:
    """Undo an earlier choice. With the copy, the node is selected by its id, which a file may give to another host."""
    given = startup.given or startup
    return replace(
        startup, file=None, file_problem="", node=given.node, host=given.host, overrides=given.overrides, given=given
    )


def _find_member(given: Startup, options: Options) -> _Member | None:
    with contextlib.suppress(ConfigurationError, StorageError):  # The node's start reports this.
        if (saved := given.directory.read(node_files.SETTINGS, SavedSettings)) is not None:
            # A node that has joined keeps its addresses from one start to the next.
            kept = {name: value for name, value in saved.overrides.items() if saved.has_joined and name != "tls_dir"}
            startup = replace(
                given, file=saved.parse_copy(), node=saved.node, host="", overrides=kept | given.overrides
            )
            cluster, _ = startup.resolve()
            options.check_against(cluster)
            return _Member(saved, startup, cluster.node(saved.node).tls_dir)
    return None


def _start_with(
    file: ClusterConfig, given: Startup, member: _Member | None, options: Options, loads_certificates: bool
) -> Startup:
    """Return the arguments with a valid file. Raises the error that would keep the member from starting with them."""
    proposed = replace(given, file=file)
    if member is None or (member.startup.damaged_node() is None and proposed.must_join()):
        return proposed
    saved = member.saved
    if objection := saved.find_objection(file):
        raise _NoPlace(objection)
    entry = file.nodes.get(saved.file_id)
    if proposed.entry is None and entry and entry.peer.host.lower() in file_entry.find_hosts(file, _host_of(given)):
        # An edit has given the host more nodes, or the node another port, since the supervisor chose its name.
        proposed = replace(proposed, host=str(Address(entry.peer.host, entry.client.port)))
    if proposed.entry is None and not saved.has_joined:
        raise _NoPlace(f"{file.path} does not list node {saved.node} on its host")
    cluster, settings = proposed.resolve()
    if settings.node != saved.node:
        raise _NoPlace(f"{file.path} lists node {settings.node} in place of node {saved.node}")
    options.check_against(cluster)
    # A file that turns TLS on is used even without its certificates, so that the node does not serve in plain text.
    tls_dir = cluster.node(saved.node).tls_dir
    if loads_certificates and member.tls_dir and tls_dir and tls_dir != member.tls_dir:
        NodeCertificate(CertificateFiles.read(tls_dir))
    return proposed


def _host_of(given: Startup) -> str:
    try:
        return Address.parse(given.host).host
    except ValueError:
        return given.name


class _Verdict(NamedTuple):
    """What a running node makes of the present file."""

    problem: str
    """Why the node could not start with it, or ""."""
    exit: Exit | None = None
    """What an applicant must do about it."""
    file: ClusterConfig | None = None
    """The file, if there is no problem."""


async def follow_file(context: NodeContext, storage: Storage, startup: Startup) -> None:
    """Keep the node's report on cluster.toml current, and let an applicant follow an edit. Runs until cancelled."""
    assert startup.host_file is not None
    verdict = _Verdict(startup.file_problem)
    checked: bytes | None = None
    _report(context, verdict)
    for count in itertools.count():
        text = await asyncio.to_thread(_read, startup.host_file)
        # A file that is written in place may be incomplete, so an applicant acts only once it has stayed the same.
        if text == checked and verdict.exit and storage.membership.is_applicant:
            context.request_exit(verdict.exit)
        # Parsing holds the interpreter, and would delay requests if it were repeated for an unchanged file.
        elif text != checked or (verdict.problem and count % _RECHECK_COUNT == 0):
            checked, verdict = text, await asyncio.to_thread(_judge, startup, context.options)
        _report(context, verdict)
        await asyncio.sleep(_CHECK_S)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""


def _judge(startup: Startup, options: Options) -> _Verdict:
    assert startup.host_file is not None
    assert startup.file is not None
    try:
        file, given = config.load(startup.host_file), replace(_as_given(startup), join=())
        _start_with(file, given, _find_member(given, options), options, loads_certificates=True)
    except _NoPlace as error:
        return _Verdict(str(error), Withdrawn(str(error)))
    except Exception as error:  # All nodes read the same file, so nothing in it may end them.
        return _Verdict(str(error) or repr(error))
    return _Verdict("", Edited() if startup.file_problem or file.document != startup.file.document else None, file)


def _report(context: NodeContext, verdict: _Verdict) -> None:
    problem, file, current = verdict.problem[:_PROBLEM_CHARACTERS_MAX], verdict.file, context.cluster_map
    if problem and problem != context.vitals.file_problem:
        effect = "this node keeps the settings that it last ran with"
        context.log.warning("cluster.toml not used", reason=problem, effect=effect)
    # The node can start with such a file, but its host would not start the nodes of the later edits.
    # An edit that was cancelled has raised the cluster's epoch too, but has left the members as they were.
    peers = {member.peer for member in current.members}
    if file and file.epoch < current.config_epoch and {str(each.peer) for each in file.nodes.values()} != peers:
        problem = f"{file.path} has epoch {file.epoch}, but the cluster has applied epoch {current.config_epoch}"
    context.vitals.file_problem = problem
    context.vitals.needs_file = context.options.needs_file and bool(verdict.problem)
