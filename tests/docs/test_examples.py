"""The manual's examples run against real clusters."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

from harness.manual import code_blocks

import paxoskv.sync

DOCUMENTED_ENDPOINTS = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403"


def run_python(*arguments: str, cwd: Path | None = None) -> str:
    done = subprocess.run([sys.executable, *arguments], cwd=cwd, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def run_example(page: str, endpoints: str) -> str:
    [program] = code_blocks(page, "python")
    assert DOCUMENTED_ENDPOINTS in program
    return run_python("-c", program.replace(DOCUMENTED_ENDPOINTS, endpoints))


def test_the_readme_commands_print_what_is_shown(endpoints: str) -> None:
    [session] = code_blocks("README.md", "console")
    steps = re.findall(r"^\$ (.+)\n(.+)$", session, re.M)
    assert steps
    for command, output in steps:
        assert run_python("-m", *shlex.split(command), "--endpoints", endpoints).strip() == output


def test_the_readme_program_updates_the_greeting(endpoints: str) -> None:
    run_example("README.md", endpoints)
    with paxoskv.sync.connect(endpoints) as kv:
        assert kv.get("greeting").value == b"hello again"


def test_a_clone_named_paxoskv_does_not_shadow_the_package(tmp_path: Path) -> None:
    (tmp_path / "paxoskv").mkdir()
    (tmp_path / "app.py").write_text("import paxoskv; print(paxoskv.connect.__name__)")
    assert run_python("app.py", cwd=tmp_path) == "connect\n"
