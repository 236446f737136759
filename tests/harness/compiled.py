"""Runs code on the compiled build, whose Python is in PAXOSKV_COMPILED."""

import os
import subprocess
from pathlib import Path
from subprocess import PIPE

TESTS = Path(__file__).parents[1]
COMMAND_LINE = "from paxoskv.cli import main; main()"


def start_compiled(code: str, *arguments: str) -> subprocess.Popen[str]:
    """Start the code on the compiled build, with the source tree as working directory."""
    command = [os.environ["PAXOSKV_COMPILED"], "-P", "-c", code, *arguments]
    return subprocess.Popen(command, stdout=PIPE, text=True, cwd=TESTS.parent)


def output_words(process: subprocess.Popen[str]) -> list[str]:
    """Wait for the process to succeed, and return its output split into words."""
    printed, _ = process.communicate()
    assert process.returncode == 0, printed
    return printed.split()
