"""Runs the shell examples of the manual, and compares their output with what a page shows."""

import os
import re
import shlex
import subprocess
import sys
from glob import glob
from pathlib import Path

from click.testing import CliRunner

from paxoskv.cli import main

VARIABLES = {"COLUMNS": "80", "TTY_COMPATIBLE": "0", "PAXOSKV_TIMEOUT": "30"}
"""These make a command's output independent of the terminal and of the machine's speed."""


def with_long_timeouts(program):
    """Raise the timeouts of an example's clients and its TTLs, so that a stalled machine cannot exceed them."""
    program = re.sub(r"""\bconnect\((os\.environ\[.*?\]|"[^"]*")\)""", r"connect(\1, timeout=60)", program)
    return re.sub(r"\b(lock|lease)\((.*?)ttl=\d+", r"\1(\2ttl=60", program)


def with_patient_calls(program):
    """Let the HTTP guide's `call` functions outlast a stalled machine. They leave a node as early as on the page."""
    return program.replace("{1..10}", "{1..300}").replace("seconds = 5)", "seconds = 100)")


def split_console(block):
    """Return a console block's script, and the lines of output that it shows. An indented line continues a command."""
    lines = block.splitlines()
    script = "".join([line.removeprefix("$ ") + "\n" for line in lines if line[0] in "$ "])
    return script, [line for line in lines if line[0] not in "$ "]


def without_disk_warnings(output):
    """Remove what `paxoskv health` adds on a machine with little free space."""
    output, count = re.subn(r"^warning: the disk of node \d+ has .* free .*\n(?:  .*\n)*", "", output, flags=re.M)
    return re.sub(rf"; {count} (warning|more finding)s?$", "", output, flags=re.M)


def transcript(block):
    """Return each command of a block with `$` prompts, and the output that is shown for it."""
    return re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", _join_continued_lines(block), re.M)


def commands(block):
    """Return the commands of a block, without comments. If it has `$` prompts, the other lines are output."""
    lines = [command for command, _ in transcript(block)] or _join_continued_lines(block).splitlines()
    return [text for line in lines if (text := re.sub(r"(^| +)#.*", "", line))]


def _join_continued_lines(block):
    return re.sub(r" *\\\n *", " ", block)


def invoke(command, *more_arguments, codes=(0,), cluster=None):
    """Run a paxoskv command in this process and return all its output. A later option overrides an earlier one."""
    program, *words = shlex.split(command)
    assert program == "paxoskv"
    arguments = [each for word in words for each in (sorted(glob(word)) if "*" in word else [word])]
    environment = VARIABLES | ({"PAXOSKV_ENDPOINTS": ",".join(cluster.endpoints)} if cluster else {})
    result = CliRunner().invoke(main, [*arguments, *map(str, more_arguments)], env=environment, catch_exceptions=False)
    assert result.exit_code in codes, result.output
    return result.output


def is_shown(shown, printed):
    """Compare all but the white space. On the page, a line with only `...` stands for any lines."""
    parts = [re.escape(" ".join(part.split())) for part in re.split(r"^\.\.\.$", shown, flags=re.M)]
    return re.fullmatch(".*".join(parts), " ".join(printed.split())) is not None


def assert_shown(shown, printed):
    assert is_shown(shown, printed), f"the page shows:\n{shown}\nbut the output is:\n{printed}"


def run_pytest(folder: Path, source: str) -> subprocess.CompletedProcess[str]:
    """Run `source` as a test file."""
    (folder / "test_example.py").write_text(source)
    (folder / "pytest.ini").write_text("[pytest]\n")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--basetemp={folder / 'tmp'}"]
    # On CI, pytest repeats the whole failure message in its summary.
    environment = {name: value for name, value in os.environ.items() if name not in ("CI", "BUILD_NUMBER")}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
