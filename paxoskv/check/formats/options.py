"""The options that settle what a history leaves open."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

KEYS: Final = ("auto", "field", "pairs", "none")
ORDERS: Final = ("time", "file")
NIL_READS: Final = ("absent", "any")


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """Each field is a keyword argument of `read` and `read_for_model`, and a flag of `paxoskv check`."""

    keys: str = "auto"
    """Where keys come from: the key field, values of the form [key value], or nowhere."""
    order: str = "time"
    """Whether :time or the position in the file orders Jepsen entries."""
    nil_reads: str = "absent"
    """Whether a Jepsen read of nil found the key absent, or fits any state as in Knossos."""
    ignore_fields: Collection[str] = ()
    """Unknown fields that are not misspellings."""

    def __post_init__(self) -> None:
        check_choice("keys", self.keys, KEYS)
        check_choice("order", self.order, ORDERS)
        check_choice("nil_reads", self.nil_reads, NIL_READS)
        if isinstance(self.ignore_fields, str):
            raise TypeError(f"ignore_fields must be a collection of names, such as [{self.ignore_fields!r}]")


def check_choice(name: str, given: str, choices: tuple[str, ...]) -> None:
    """Raise ValueError unless the argument `name` is one of `choices`."""
    if given not in choices:
        raise ValueError(f"{name} is {given!r}; it must be one of {', '.join(choices)}")
