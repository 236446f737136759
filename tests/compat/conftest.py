import functools
import os
import subprocess

import pytest

from compat.release import Release


@pytest.fixture(scope="session")
def export_release(tmp_path_factory):
    @functools.cache
    def export(commit: str) -> Release:
        try:
            return Release.export(commit, tmp_path_factory.mktemp("release"))
        except (FileNotFoundError, subprocess.CalledProcessError):
            if os.environ.get("CI"):
                raise
            pytest.skip(f"needs commit {commit} in the git history")

    return export


@pytest.fixture
def release(export_release, commit: str) -> Release:
    """The source of the test's `commit` parameter."""
    return export_release(commit)
