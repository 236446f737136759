"""If-Match and If-None-Match (RFC 9110, section 13), and how a write honours them.

An engine's condition is one version, or that the key exists, but the headers can allow any set of versions. A write
therefore makes attempts, each with a condition that implies the headers. A failed attempt changes nothing and returns
the key's version. If the headers allow that version, the next attempt requires it, and otherwise the answer is 412. The
last attempt alone decides the answer, so the write is linearizable.

An attempt's condition and id depend only on the request and on the results of earlier attempts, which are stored under
their ids. Every copy of a write with an id thus follows the same attempts to the same answer. A read would not do that.
"""

import hashlib
import re
from typing import Final, NamedTuple

from paxoskv.core.errors import BadRequest
from paxoskv.core.operations import CONDITION_MAX, EXISTS
from paxoskv.core.retry import ID_BYTES

_DIGITS: Final = re.compile(r"[0-9]{1,20}")
_TAG: Final = re.compile(r'(W/)?"([^\x00-\x20"\x7f]*)"|([0-9]{1,20})')
_TAGS: Final = re.compile(rf"[ \t,]*+(?:(?:{_TAG.pattern})[ \t]*+(?:,[ \t,]*+|\Z))++")
_UNREACHED_VERSION: Final = CONDITION_MAX
# The end of an id. `retry.next_id` changes the bytes before it.
_RANDOM_BYTES: Final = 8


class Preconditions(NamedTuple):
    """The versions that each header names, with `EXISTS` for a *. `match` is None without If-Match."""

    match: frozenset[int] | None
    none_match: frozenset[int]

    @classmethod
    def parse(cls, match: str | None, none_match: str | None) -> Preconditions:
        """Read the headers' values. Raises BadRequest."""
        return cls(
            None if match is None else _parse_tags("If-Match", match, weak_counts=False),
            frozenset() if none_match is None else _parse_tags("If-None-Match", none_match, weak_counts=True),
        )

    def matches(self, version: int) -> bool:
        """Whether If-Match holds."""
        return self.match is None or _includes(self.match, version)

    def allows(self, version: int) -> bool:
        """Whether both headers hold."""
        return self.matches(version) and not _includes(self.none_match, version)

    def first_condition(self) -> int | None:
        """Return the condition of a write's first attempt. It is the only attempt for one If-Match tag or a *."""
        if not self.none_match and self.match in (None, {EXISTS}):
            return None if self.match is None else EXISTS
        allowed = [each for each in self.match or [0] if each != EXISTS and self.allows(each)]
        return max(allowed, default=_UNREACHED_VERSION)

    def condition_after(self, version: int) -> int | None:
        """Return the condition of the next attempt, after one has failed on a version that is allowed."""
        if self.match in (None, {EXISTS}) and version > max(self.none_match | {0}):
            # Versions only rise, so the excluded ones cannot return, and the write need not race with others.
            return None if self.allows(0) else EXISTS
        return version


def next_attempt_id(retry: bytes) -> bytes:
    """Return `Operation.retry` for the attempt after this one, or nothing without an id."""
    ending = hashlib.sha256(retry[:ID_BYTES]).digest()[:_RANDOM_BYTES]
    return retry and retry[: ID_BYTES - _RANDOM_BYTES] + ending + retry[ID_BYTES:]


def parse_version(text: str) -> int | None:
    """Return the version in one entity tag or in plain digits, if there is one."""
    digits = (tag[2] or tag[3] or "") if (tag := _TAG.fullmatch(text)) else ""
    return int(digits) if _DIGITS.fullmatch(digits) and int(digits) <= CONDITION_MAX else None


def _parse_tags(name: str, text: str, weak_counts: bool) -> frozenset[int]:
    """Leave out the tags that can match no version. A lone empty one is refused, as it is likely an unset variable."""
    if text.strip() == "*":
        return frozenset([EXISTS])
    if text.strip() == '""' or not _TAGS.fullmatch(text):
        raise BadRequest(f'{name} must be *, one version such as "42", or a list of entity tags')
    versions = [parse_version(tag[0]) for tag in _TAG.finditer(text) if weak_counts or not tag[1]]
    return frozenset([each for each in versions if each is not None])


def _includes(versions: frozenset[int], version: int) -> bool:
    return version in versions or (version != 0 and EXISTS in versions)
