"""Warns about unknown fields that may stand for a known one.

Readers ignore unknown fields, and most known fields have a default. A misspelling would therefore change what an entry
means without any error. A field is suspect only in an entry that lacks the field that it resembles.
"""

import difflib
import functools
import operator
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from paxoskv.check.sentences import name as shorten

_SIMILARITY_MIN: Final = 0.7
"""Similarity from which an unknown field, such as "finish_time", counts as a misspelling."""
_UNRELATED: Final = ("timeout", "timeouts")
"""Words that start like a field, but mean something else."""
_NAME_CHARACTERS_MAX: Final = 40
_WARNINGS_MAX: Final = 20


class Spelling:
    """Checks the field names of one history. `synonyms` has each field that may be left out, and its other names."""

    def __init__(self, synonyms: Mapping[str, Collection[str]], accepted: Iterable[str], warnings: list[str]) -> None:
        self._synonyms = synonyms
        self._accepted = {*synonyms, *accepted}
        self._warnings = warnings
        self._reported: set[str] = set()
        self.resembled = functools.lru_cache(maxsize=4096)(self._find_resembled)
        """The known fields that a name may stand for, the most similar first."""

    def check_entry(self, names: Collection[object]) -> None:
        """Warn about each field of an entry that resembles one that the entry lacks."""
        for name in names:
            if name not in self._accepted and isinstance(name, str):
                for field in self.resembled(name):
                    if field not in names:
                        self.warn(name, field)

    def warn(self, name: str, field: str) -> None:
        """Report that `name` may stand for `field`, once per name."""
        if name not in self._reported and len(self._reported) < _WARNINGS_MAX:
            self._reported.add(name)
            self._warnings.append(f'ignored the unknown field "{shorten(name)}"; did you mean "{field}"?')

    def is_reported(self, name: str) -> bool:
        """Whether `name` has had its warning."""
        return name in self._reported

    def _find_resembled(self, name: str) -> tuple[str, ...]:
        if name in self._accepted or len(name) > _NAME_CHARACTERS_MAX:
            return ()
        name = name.lower().replace("-", "_")
        fields = [field for field, others in self._synonyms.items() if name in others or _is_typo(name, field)]
        if name not in _UNRELATED:
            similar = difflib.get_close_matches(name, self._synonyms, len(self._synonyms), _SIMILARITY_MIN)
            fields += [field for field in similar if not _only_rhymes(name, field)]
        return tuple(dict.fromkeys(fields))


def _only_rhymes(name: str, field: str) -> bool:
    """Whether a name is another word with a similar ending, as "session" is to "version" and "uptime" to "time"."""
    words = name.split("_")
    return name[0] != field[0] and name not in field and not (len(words) > 1 and field.split("_")[-1] in words)


def _is_typo(name: str, field: str) -> bool:
    """Whether one letter is wrong or letters are swapped. In a short name, that is below the minimum similarity."""
    return len(name) == len(field) > 2 and (
        sum(map(operator.ne, name, field, strict=False)) == 1 or sorted(name) == sorted(field)
    )
