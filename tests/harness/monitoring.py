"""Helpers for tests of the HTTP listener and of external tools."""

import contextlib
import http.client
import os
import shutil

import pytest


def http_address(cluster, node):
    client = cluster.config.node(node).client
    return f"{client.host}:{client.port + 200}"


def fetch(address, path, method="GET"):
    """Return the status and body, or status 0 if nothing listens."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        try:
            connection.request(method, path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except ConnectionError as error:
            return 0, str(error)


def require_program(name, package):
    """Return a program's path. If it is missing, skip the test, or fail it in CI."""
    refuse = pytest.fail if os.environ.get("CI") else pytest.skip
    return shutil.which(name) or refuse(f"needs {name}; on Debian: apt-get install {package}")
