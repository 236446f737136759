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
    """Why a `Lease` does not hold one of its keys. `str(loss)` is a sentence for a log.

    Attributes:
        key: The key that was lost.
        cause: `"outage"` if no renewal succeeded in time, and `"refused"` if the reason was a lasting error, such as a
            changed password. `"overwritten"` or `"deleted"` if another writer changed the key. `"stopped"` if the
            application cancelled the task that renews it.
        error: The failure behind `"outage"` or `"refused"`, if it is known. It says so if this process has stalled.
    """

    key: bytes
    cause: Cause
    error: PaxosKVError | None = None

    @property
    def is_final(self) -> bool:
        """Whether the lease has given the key up until the next `Lease.put()`.

        That is so after `"overwritten"`, `"deleted"` and `"stopped"`. Otherwise it keeps trying to write the key again.
        """
        return self.cause in ("overwritten", "deleted", "stopped")

    def __str__(self) -> str:
        detail = "" if self.error is None else f": {self.error}"
        return f"key {self.key.decode(errors='backslashreplace')!r} was lost: {_EXPLANATIONS[self.cause]}{detail}"
