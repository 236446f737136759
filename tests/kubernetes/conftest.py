"""Tests of the image, the Compose file and the Kubernetes manifest. Only `make test-kubernetes` runs them."""

import contextlib
import os

import pytest
from compat.release import PREVIOUS
from kubernetes import images
from kubernetes.containers import ContainerNetwork
from kubernetes.shell import Shell


def pytest_configure():
    if problem := images.find_missing_requirement():
        raise pytest.UsageError(f"the tests in tests/kubernetes cannot run: {problem}")


@pytest.fixture(scope="session")
def image():
    return images.build_checkout()


@pytest.fixture(scope="session")
def released_images():
    return {PREVIOUS: images.build_release(PREVIOUS)}


@pytest.fixture
def ipv6():
    """Whether the network has only IPv6. A test overrides this with a parameter."""
    return False


@pytest.fixture
def network(tmp_path, ipv6, image, released_images):
    """A network with the host "operator", in which this thread then runs. The builds need the machine's network."""
    (tmp_path / "hosts").mkdir()
    with ContainerNetwork(tmp_path / "hosts", ipv6) as network:
        network.start_switch()
        with _in_network_of(network.add_host("operator")):
            yield network


@pytest.fixture
def shell(tmp_path, network):
    with Shell(tmp_path) as shell:
        yield shell


@contextlib.contextmanager
def _in_network_of(host):
    """Move this thread, and so all threads and processes that it starts, into a host's network namespace."""
    with open("/proc/thread-self/ns/net") as own, open(f"/proc/{host.pid}/ns/net") as other:
        os.setns(other, os.CLONE_NEWNET)
        try:
            yield
        finally:
            os.setns(own, os.CLONE_NEWNET)
