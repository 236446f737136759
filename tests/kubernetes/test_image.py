"""The image by itself: its addresses, its health check, and commands inside it."""

import signal
import subprocess

import pytest
from harness.waiting import eventually
from kubernetes.containers import Container, publish_names
from kubernetes.shell import can_connect

FILE = 'cluster = "one"\nmode = "paxos"\nepoch = 1\n[[nodes]]\nid = 1\nclient = "node:7401"\npeer = "node:7501"\n'
NODE = {"PAXOSKV_CONFIG": "/etc/paxoskv/cluster.toml", "PAXOSKV_NODE": "1"}


@pytest.fixture
def host(network, shell):
    host = network.add_host("node")
    publish_names(host, [("node", host.address)])
    (shell.directory / "cluster.toml").write_text(FILE)
    return host


@pytest.fixture
def start(image, host, shell, tmp_path):
    """Start a container, and wait until the image's health check passes."""

    def start(variables, arguments=(), mounts=None, on=host, **options):
        writable = {"/var/lib/paxoskv": on.directory / "volume", "/tmp": on.directory / "tmp"}
        for path in writable.values():
            path.mkdir()
            path.chmod(0o777)
        mounts = {target: (path, True) for target, path in writable.items()} | (mounts or {})
        mounts["/etc/paxoskv/cluster.toml"] = (shell.directory / "cluster.toml", False)
        log = tmp_path / f"{on.name}.log"
        container = Container(
            image, on, log, name=on.name, arguments=arguments, variables=variables, mounts=mounts, **options
        )
        eventually(lambda: "ready" in log.read_text() or container.exit_code is not None)
        eventually(lambda: run(container, *image.config["Healthcheck"]["Test"][1:]).returncode == 0, interval_s=1)
        return container

    return start


def run(container, *words):
    return subprocess.run(container.command(words), capture_output=True, text=True)


@pytest.mark.parametrize(
    ("ipv6", "without_ipv6"),
    [(False, False), (True, False), (False, True)],
    ids=["ipv4", "ipv6", "kernel without ipv6"],
)
def test_a_node_and_a_gateway_answer_on_the_address_of_their_container(start, network, host, without_ipv6):
    node = start(NODE | {"PAXOSKV_INSECURE": "1"}, without_ipv6=without_ipv6)
    assert [can_connect(host.address, port) for port in (7401, 7501, 7601)] == [True] * 3
    assert "(compiled" in run(node, "paxoskv", "--version").stdout
    assert ("0.0.0.0:7401" in (host.directory.parents[1] / "node.log").read_text()) == without_ipv6

    publish_names(other := network.add_host("gateway"), [("node", host.address)])
    gateway = start({"PAXOSKV_ENDPOINTS": "node:7401"}, ["gateway"], on=other, without_ipv6=without_ipv6)
    assert can_connect(other.address, 7601)
    for container in (gateway, node):
        container.signal(signal.SIGTERM)
    eventually(lambda: (gateway.exit_code, node.exit_code) == (0, 0))


def test_commands_and_the_health_check_work_with_a_certificate_that_does_not_name_loopback(start, shell):
    shell.run("paxoskv certs --config cluster.toml --days 7; chown 10001 certs/node-1/tls.key")
    variables = NODE | {"PAXOSKV_TLS_DIR": "/tls", "PAXOSKV_HTTP_TLS": "1"}
    node = start(variables, mounts={"/tls": (shell.directory / "certs/node-1", False)})
    for command in ("put key value", "health", "backup monday.backup"):
        done = run(node, "paxoskv", *command.split())
        assert done.returncode == 0, done
    assert "saved 1 key" in done.stdout + done.stderr
