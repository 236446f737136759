"""Calling the command line, and reading what it prints."""

import json
import subprocess
import sys
from collections.abc import Callable
from typing import Any, Protocol

from click.testing import Result

PROGRAM = [sys.executable, "-m", "paxoskv"]


class Call(Protocol):
    """Calls `paxoskv` with arguments, in this process."""

    def __call__(self, *arguments: str, stdin: bytes | None = None, **environment: str) -> Result: ...


def program(
    *arguments: str | bytes, env: dict[str, str] | None = None, stdin: bytes = b""
) -> subprocess.CompletedProcess[bytes]:
    """Run `paxoskv` in a subprocess and wait for it to exit."""
    return subprocess.run([*PROGRAM, *arguments], env=env, input=stdin, capture_output=True, timeout=60, check=False)


def rows(text: str) -> dict[str, list[str]]:
    """Return a table's cells by row label."""
    lines = [[cell.strip() for cell in line.strip("│┃").split("│")] for line in text.splitlines() if "│" in line]
    return {line[0]: line[1:] for line in lines}


def measure(
    paxoskv: Call, *arguments: str, enough: Callable[[dict[str, Any]], bool] = lambda found: found["operations"] > 0
) -> Result:
    """Run a benchmark for as long as its sample needs, since a stalled process can starve a short run.

    A run that reports a failed operation or a wrong result is returned at once.
    """
    for duration in ("0.2", "1", "5", "25"):
        result = paxoskv(*arguments, "--duration", duration)
        if "--json" in arguments:
            found = json.loads(result.stdout)
            is_wrong = any(not found[name]["correct"] for name in ("counter", "total") if name in found)
            if "error" in found or found["errors"] or is_wrong or enough(found):
                break
        elif "no operation succeeded" not in result.stderr or "WRONG" in result.stdout:
            break
    return result
