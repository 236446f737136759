"""Writing and checking small histories in Jepsen's format."""

import io

from paxoskv.check import History, check, read


def call(function: str, argument: object = "nil", result: object = None, process: object = 0, extra: str = "") -> str:
    """An invocation and its successful completion, which repeats the argument unless `result` is given."""
    values = {"invoke": argument, "ok": argument if result is None else result}
    return "".join(
        f"{{:process {process}, :type :{kind}, :f :{function}, :value {value}{extra}}}\n"
        for kind, value in values.items()
    )


def load(text: str) -> History:
    return read(io.BytesIO(text.encode(errors="surrogateescape")))


def verdict(text: str) -> str:
    return check(load(text)).verdict.value


def crashed(function, argument="nil", process=9):
    return call(function, argument, process=process).replace(":ok", ":info")
