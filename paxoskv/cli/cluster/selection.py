"""Turns what an operator types into the nodes that it means."""

import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

import click
from click.core import ParameterSource

from paxoskv.cli.streams import warn
from paxoskv.core.cluster.map import Member
from paxoskv.core.cluster.membership import named

if TYPE_CHECKING:
    from paxoskv.server.config import ClusterConfig

_ZONE_PREFIX: Final = "zone="


def endpoints_or_listed(endpoints: str, file: ClusterConfig) -> str:
    """Return the endpoints if the user gave any, or else the client addresses in the file."""
    if click.get_current_context().get_parameter_source("endpoints") is not ParameterSource.DEFAULT:
        return endpoints
    return ",".join([str(node.client) for node in file.nodes.values()])


def is_number(text: str) -> bool:
    """Whether the text is meant as a node id, even an invalid one."""
    return re.fullmatch(r"\s*[+-]?\d+\s*", text) is not None


def select_members(members: Sequence[Member], names: Iterable[str], parameter: str) -> set[int]:
    """Return the members that have these ids, client addresses, hosts or zones. Raises click.BadParameter.

    A replacement keeps its predecessor's host and zone but not its id, so scripts need the names.
    """
    try:
        return {node for name in names for node in _select(members, name)}
    except ValueError as error:
        known = ", ".join([f"{each.id} ({each.client})" if each.client else str(each.id) for each in members])
        zones = ", ".join(sorted({each.zone for each in members} - {""}))
        listing = f"the members are {known}" + (f"; the zones are {zones}" if zones else "")
        raise click.BadParameter(f"{error}; {listing}", param_hint=parameter) from None


def _select(members: Sequence[Member], name: str) -> list[int]:
    zone = name.removeprefix(_ZONE_PREFIX).lower()
    in_zone = [each.id for each in members if zone and each.zone.lower() == zone]
    matches = [each for each in members if name and name.lower() in _names_of(each)]
    ids = [each.id for each in matches]
    if len({_host_of(each) for each in matches}) > 1:
        raise ValueError(f"{name!r} matches nodes {named(ids)}, which are on different hosts")
    if not ids and not in_zone:
        raise ValueError(f"{name!r} is not a member")
    if ids and in_zone and ids != in_zone:
        warn(f"{name!r} selects only {named(ids)}; for the zone of that name, give {_ZONE_PREFIX}{name}")
    return ids or in_zone


def _host_of(member: Member) -> str:
    return member.client.lower().rpartition(":")[0].strip("[]")


def _names_of(member: Member) -> tuple[str, ...]:
    host = _host_of(member)
    first_label = () if host.replace(".", "").isdigit() else (host.partition(".")[0],)
    return str(member.id), member.client.lower(), host, *first_label
