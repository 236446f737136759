import os
import subprocess

import pytest

from compat.release import COMMIT, Release


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Release:
    try:
        return Release.export(tmp_path_factory.mktemp("release"))
    except (FileNotFoundError, subprocess.CalledProcessError):
        if os.environ.get("CI"):
            raise
        pytest.skip(f"needs commit {COMMIT} in the git history")
