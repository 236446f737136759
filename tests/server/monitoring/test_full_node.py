"""`paxoskv health` reaches a secured node whose client connections are used up."""

import asyncio
import contextlib
import json
import shlex
import socket
import subprocess
import sys

import redis
from click.testing import CliRunner
from harness.processes import started
from harness.waiting import eventually

from paxoskv.cli import main
from paxoskv.runtime import resources
from paxoskv.tools.local.launcher import free_base_port, prepare
from paxoskv.tools.local.secure import SecureSetup


def test_health_gets_into_a_full_node_with_tls_and_a_login(tmp_path):
    config = prepare(tmp_path, 1, free_base_port(1), None, secure=True)
    setup, address = SecureSetup(config, tmp_path / "client.env"), config.node(1).client
    setup.issue_certificates()
    serve = f"{shlex.quote(sys.executable)} -m paxoskv serve --config cluster.toml --node 1"
    command = ["sh", "-c", f"ulimit -n {resources._OWN_FILES + 2}; exec {serve}"]
    with started(command, cwd=tmp_path, stderr=subprocess.PIPE) as node, contextlib.ExitStack() as stack:
        assert any("event=ready" in line for line in node.stderr)
        asyncio.run(setup.add_admin())
        variables = setup.read_environment()
        login = {"username": variables["PAXOSKV_USER"], "password": variables["PAXOSKV_PASSWORD"]}

        def invoke(*words, **changes):
            return CliRunner().invoke(main, words, env=variables | changes)

        for _ in range(2):
            client = redis.Redis(*address, ssl=True, ssl_ca_certs=variables["PAXOSKV_TLS_CA"], **login)
            assert stack.enter_context(client).ping()
        for _ in range(40):
            stack.enter_context(socket.create_connection(address))
        result = eventually(lambda: (found := invoke("health", "--json")).exit_code == 0 and found)
        messages = [each["message"] for each in json.loads(result.stdout)["findings"]]
        assert "node 1 uses 2 of its 2 client connections" in messages
        assert "login-failed" in invoke("health", "--json", PAXOSKV_USER=None, PAXOSKV_PASSWORD=None).stdout
        eventually(lambda: "at most 2 connections" in invoke("get", "k", "--timeout", "0.3").stderr)
        node.terminate()
