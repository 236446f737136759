import pytest

from compat.release import Release, export_release  # noqa: F401


@pytest.fixture
def release(export_release, commit: str) -> Release:  # noqa: F811
    """The source of the test's `commit` parameter."""
    return export_release(commit)
