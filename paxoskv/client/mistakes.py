"""Tells an application about mistakes that would otherwise be silent or obscure."""

import logging
from typing import Final, NoReturn, Self

_log: Final = logging.getLogger("paxoskv")


def log_mistake(message: str, error: BaseException | None = None) -> None:
    """Log a warning. Unlike the client's other messages, it goes to standard error if logging is not configured."""
    _log.warning("%s", message, exc_info=error)
    handlers = [*_log.handlers, *logging.getLogger().handlers]
    is_unheard = _log.propagate and all([isinstance(handler, logging.NullHandler) for handler in handlers])
    if is_unheard and _log.isEnabledFor(logging.WARNING) and logging.lastResort is not None:
        info = None if error is None else (type(error), error, error.__traceback__)
        logging.lastResort.handle(_log.makeRecord(_log.name, logging.WARNING, "", 0, "paxoskv: %s", (message,), info))


class Unpicklable:
    """Owns connections. Views, locks, leases and watches refer to such an object, so they raise its error too."""

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a paxoskv client, or a view, lock, lease or watch of one, cannot be pickled or deep-copied, because it "
            "owns connections; share the object, or pass the endpoints and connect again in the other process"
        )

    def __copy__(self) -> Self:
        copied = object.__new__(type(self))
        copied.__dict__.update(self.__dict__)
        return copied
