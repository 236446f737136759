"""How a lease reports a key that it does not hold."""

from typing import Final, Literal, NamedTuple

from paxoskv.core.errors import PaxosKVError

Cause = Literal["overwritten", "deleted", "stopped", "outage", "refused"]
_EXPLANATIONS: Final = {
    "overwritten": "another writer has changed it",
    "deleted": "another writer has deleted it",
    "stopped": "the task that renews it was cancelled",
    "outage": "it could not be renewed in time",
    "refused": "its renewal was refused",
}


class LeaseLoss(NamedTuple):
    """Why a lease does not hold one of its keys. `error` is the failure behind "outage" or "refused", if known."""

    key: bytes
    cause: Cause
    error: PaxosKVError | None = None

    @property
    def is_final(self) -> bool:
        """Whether the lease has given the key up until the next `put`. Otherwise it keeps trying to write it again."""
        return self.cause in ("overwritten", "deleted", "stopped")

    def __str__(self) -> str:
        detail = "" if self.error is None else f": {self.error}"
        return f"key {self.key.decode(errors='backslashreplace')!r} was lost: {_EXPLANATIONS[self.cause]}{detail}"
