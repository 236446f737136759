"""The make targets leave a user's environment intact, and always run the working tree."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGES = Path(f".venv/lib/python3.{sys.version_info.minor}/site-packages")
EDITABLE = PACKAGES / "__editable__.paxoskv-0.pth"
USERS_FILE = PACKAGES / "installed_by_the_user.py"
RUNTIME = ".venv/.runtime-installed"
# The real pip needs a package index.
PIP = f"""
import sys
if __name__ == "__main__":
    print("pip", *sys.argv[1:])
    if "--editable" in sys.argv:
        open("{EDITABLE}", "w").close()
"""


@pytest.fixture(autouse=True)
def _in_a_clone(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("Makefile", "pyproject.toml"):
        shutil.copy(ROOT / name, name)
    Path("paxoskv").mkdir()
    Path("pip.py").write_text(PIP)
    Path("python").write_text(f'#!/bin/sh\n[ "$2" = venv ] && set -- "$@" --without-pip\nexec {sys.executable} "$@"\n')
    Path("python").chmod(0o755)


def make(*arguments, code=0):
    command = ["make", "PYTHON=./python", *arguments]
    done = subprocess.run(command, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


def create_as_user():
    subprocess.run(["./python", "-m", "venv", ".venv"], check=True)
    USERS_FILE.touch()


@pytest.mark.parametrize("make_runs_first", [False, True])
def test_no_target_empties_the_users_environment(make_runs_first):
    if make_runs_first:
        make(RUNTIME)
    create_as_user()
    assert "--editable" in make("--always-make", RUNTIME)
    assert "keeping .venv" in make("clean")
    assert USERS_FILE.exists()


def test_a_broken_environment_is_replaced_only_if_make_created_it():
    make(RUNTIME)
    Path(".venv/bin/python").unlink()
    assert "replacing .venv" in make("--always-make", RUNTIME)
    make("clean")
    assert not Path(".venv").exists()
    create_as_user()
    Path(".venv/bin/python").unlink()
    assert "remove it" in make(RUNTIME, code=2)
    assert USERS_FILE.exists()


def test_a_directory_with_other_files_is_not_taken_over():
    USERS_FILE.mkdir(parents=True)
    assert "neither empty" in make(RUNTIME, code=2)
    make("clean")
    assert USERS_FILE.exists()


def test_the_editable_install_returns_after_pip_has_replaced_it():
    make(RUNTIME)
    assert "--editable" not in make(RUNTIME)
    EDITABLE.unlink()
    USERS_FILE.touch()
    assert "--editable" in make(RUNTIME)
    assert USERS_FILE.exists()


def test_the_manual_needs_only_sphinx():
    [install] = [line for line in make(".venv/.docs-installed").splitlines() if line.startswith("pip")]
    assert "sphinx" in install
    assert "--editable" not in install
