"""Tests on an emulated Debian machine. Only `make test-machine` runs them."""

import pytest
from machine.image import build_image, find_missing_requirement


def pytest_configure():
    if problem := find_missing_requirement():
        raise pytest.UsageError(f"the tests in tests/machine cannot run: {problem}")


@pytest.fixture(scope="session")
def image(tmp_path_factory):
    image = build_image(tmp_path_factory.mktemp("image"))
    yield image
    image.disk.unlink()
