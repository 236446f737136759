"""Tells an application about mistakes that would otherwise be silent or obscure."""

import logging
import warnings
from typing import TYPE_CHECKING, Any, Final, NoReturn, Self

_VALUE_TYPES: Final = (str, bytes, int)
_log: Final = logging.getLogger("paxoskv")


def log_mistake(message: str, error: BaseException | None = None) -> None:
    """Log a warning. Unlike the client's other messages, it goes to standard error if logging is not configured."""
    _log.warning("%s", message, exc_info=error)
    handlers = [*_log.handlers, *logging.getLogger().handlers]
    is_unheard = _log.propagate and all([isinstance(handler, logging.NullHandler) for handler in handlers])
    if is_unheard and _log.isEnabledFor(logging.WARNING) and logging.lastResort is not None:
        info = None if error is None else (type(error), error, error.__traceback__)
        logging.lastResort.handle(_log.makeRecord(_log.name, logging.WARNING, "", 0, "paxoskv: %s", (message,), info))


def log_dropped(shown: str, ending: str) -> None:
    """Report a handle that was collected while its key is being renewed.

    The renewals go on. The application may mean to hold the key for as long as it runs, and a release by the garbage
    collector would then break the exclusion.
    """
    log_mistake(
        f"{shown} was dropped without being {ending}. It is renewed only for as long as its client is open. "
        "Keep a reference to the object for as long as you need it"
    )


def warns_if_compared_with_value[ResultT: type[tuple[Any, ...]]](result: ResultT) -> ResultT:
    """Make a named tuple warn if it is compared with a value, in place of its first field. The outcome is the same.

    This is a decorator because mypy reports such a comparison only if it sees no `__eq__` in the class.
    """
    name, field = result.__name__, vars(result)["_fields"][0]

    def add_warning(method: str) -> None:
        compare = getattr(tuple, method)

        def compare_and_warn(self: tuple[Any, ...], other: object) -> Any:
            if isinstance(other, _VALUE_TYPES):
                message = f"{name} is a tuple, and never equals {type(other).__name__}; compare its `.{field}` instead"
                warnings.warn(message, RuntimeWarning, stacklevel=2)
            return compare(self, other)

        setattr(result, method, compare_and_warn)

    add_warning("__eq__")
    add_warning("__ne__")
    return result


class _NeedsAsyncWith(TypeError, AttributeError):
    """A plain `with` raises a TypeError. As an AttributeError, this also tells `hasattr` that the method is absent."""


class _MissingMethod:
    """Explains its own absence when it is looked up on an instance, or called through the class.

    `dir` of a class lists it in any case, so reading it there must not raise.
    """

    def __get__(self, instance: object, owner: type) -> Self:
        return self if instance is None else self(instance)

    def __call__(self, instance: object) -> NoReturn:
        raise _NeedsAsyncWith(
            f"this {type(instance).__name__} is for asyncio: use `async with`, or get a blocking client from "
            "`paxoskv.sync.connect()`"
        )


class AsyncOnly:
    """An asynchronous context manager that explains why a plain `with` fails.

    It has only the method that Python looks up first. With both, it would count as an `AbstractContextManager`, and
    libraries that accept either kind of context manager would choose the plain `with`.
    """

    if not TYPE_CHECKING:  # Type checkers should still reject the `with`.
        __exit__ = _MissingMethod()

    def __dir__(self) -> list[str]:
        """List only attributes that can be read."""
        return [name for name in super().__dir__() if name not in ("__enter__", "__exit__")]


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
