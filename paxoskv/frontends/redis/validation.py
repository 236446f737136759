"""Checks that a command must pass before its operations are submitted. Each check raises CommandError."""

from collections.abc import Sequence

from paxoskv.core.operations import SETRANGE, Operation
from paxoskv.frontends.backend import Host
from paxoskv.frontends.redis.commands.table import CommandError, too_large


class Validator:
    """Enforces a node's limits on keys, values and operations."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.key_bytes_max = self.value_bytes_max = 0
        self.read_limits()

    def read_limits(self) -> None:
        """Take the host's current limits. Those of a gateway change when it reaches its cluster."""
        self.key_bytes_max = self._host.key_bytes_max
        self.value_bytes_max = self._host.value_bytes_max

    def check_keys(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            if not 0 < len(key) <= self.key_bytes_max:
                raise CommandError(f"ERR a key has 1 to {self.key_bytes_max} bytes, this one {len(key)}")

    def check_values(self, values: Sequence[bytes]) -> None:
        self._check_value(max(values, key=len, default=b""))

    def check_operation(self, operation: Operation) -> None:
        if self._host.stopping:
            raise CommandError(f"UNAVAILABLE the {self._host.resources.name} is stopping; use another one")
        if operation.kind != SETRANGE:
            self._check_value(operation.argument)
        self._check_value(operation.condition)

    def _check_value(self, value: object) -> None:
        if type(value) is bytes and len(value) > self.value_bytes_max:
            raise CommandError(too_large(self.value_bytes_max, len(value)))
