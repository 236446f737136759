"""The gateway's unit and sidecar agree with the nodes' files, and their commands run with their variables.

As in `harness.deployment`, only addresses and paths are substituted. Neither systemd nor Kubernetes runs.
"""

import re
import shlex
import socket
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
import redis
import yaml
from harness.deployment import (
    CONFIG_MAP,
    CONTAINER,
    DEPLOY,
    FOUNDERS,
    HEADLESS,
    IMAGE_VARIABLES,
    POD,
    UNIT,
    Hosts,
    Kubernetes,
    image_command,
)
from harness.monitoring import fetch, require_program
from harness.waiting import eventually

from paxoskv.core.address import Address
from paxoskv.gateway import service

GATEWAY_UNIT = (DEPLOY / "paxoskv-gateway.service").read_text()
DEPLOYMENT = yaml.safe_load((DEPLOY / "kubernetes-gateway.yaml").read_text())
APP_POD = DEPLOYMENT["spec"]["template"]
[SIDECAR], [APPLICATION] = APP_POD["spec"]["initContainers"], APP_POD["spec"]["containers"]
SHUTDOWN_S = service._DRAIN_S + service._FINISH_S + service._LINGER_S
HOST = 3
"""The application's machine or pod. The nodes have the hosts before it."""
NODES = "PAXOSKV_ENDPOINTS=10.0.0.1:7401,10.0.0.2:7401,10.0.0.3:7401"
SCRIPT = "return redis.call('INCR', KEYS[1])"


def settings_of(unit: str) -> dict[str, str]:
    return dict(re.findall(r"^(\w+)=(.*)", unit, re.MULTILINE))


def variables_of(container: dict) -> dict[str, str]:
    return {each["name"]: each["value"] for each in container["env"]}


SETTINGS = settings_of(GATEWAY_UNIT)


def with_own_ports(hosts: Hosts, variables: dict[str, str]) -> dict[str, str]:
    """Give the two APIs the ports that a node on this host would have."""
    ports = {"127.0.0.1:6379": hosts.address(HOST, 7401), "127.0.0.1:7701": hosts.address(HOST, 7501)}
    return {name: re.sub("|".join(ports), lambda found: ports[found[0]], text) for name, text in variables.items()}


@pytest.fixture
def runtime() -> Iterator[Path]:
    """The stand-in for the unit's RuntimeDirectory. pytest's directories can be too long for a socket."""
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


def start_unit(hosts: Hosts, runtime: Path, *lines: str) -> subprocess.Popen[str]:
    """Start the unit's command, with these lines in its environment file."""
    unit = GATEWAY_UNIT.replace(f"/run/{SETTINGS['RuntimeDirectory']}/", f"{runtime}/")
    variables = dict(re.findall(r"^Environment=(\w+)=(.*)", unit, re.MULTILINE))
    variables |= dict(line.split("=", 1) for line in lines)
    return hosts.start(HOST, SETTINGS["ExecStart"], with_own_ports(hosts, variables))


def start_sidecar(hosts: Hosts) -> dict[str, str]:
    """Start the sidecar, and return the application's variables as soon as Kubernetes would start that."""
    command = f"{image_command('ENTRYPOINT')} {shlex.join(SIDECAR['args'])}"
    hosts.start(HOST, command, with_own_ports(hosts, IMAGE_VARIABLES | variables_of(SIDECAR)))
    wait_for_probe(hosts, "startupProbe")
    return with_own_ports(hosts, variables_of(APPLICATION))


def wait_for_probe(hosts: Hosts, probe: str) -> None:
    ports, request = {port["name"]: port["containerPort"] for port in SIDECAR["ports"]}, SIDECAR[probe]["httpGet"]
    hosts.wait_ready(HOST, port=ports[request["port"]], path=request["path"])


def start_nodes(hosts: Hosts) -> None:
    # `kubectl apply` would count a running gateway as one of the StatefulSet's pods.
    for ordinal in FOUNDERS:
        Kubernetes(hosts)._create(ordinal)
    hosts.wait_ready(*FOUNDERS)


def accepts_connections(address: Path | str) -> bool:
    is_socket = isinstance(address, Path)
    with socket.socket(socket.AF_UNIX if is_socket else socket.AF_INET) as probe:
        return probe.connect_ex(str(address) if is_socket else Address.parse(address)) == 0


def test_systemd_accepts_the_unit(hosts, tmp_path):
    (unit := tmp_path / "paxoskv-gateway.service").write_text(hosts.localize(HOST, GATEWAY_UNIT))
    command = [require_program("systemd-analyze", "systemd"), "verify", unit]
    assert "paxoskv" not in subprocess.run(command, capture_output=True, text=True, check=True).stderr


def test_the_unit_confines_the_gateway_as_a_node_but_under_another_user():
    node = settings_of(UNIT)
    confinement = settings_of(UNIT[UNIT.index("\nCapabilityBoundingSet=") :]) | {"KillMode": node["KillMode"]}
    assert confinement.items() <= SETTINGS.items()
    assert SETTINGS["User"] not in (node["User"], "root")


def test_the_unit_and_the_pod_wait_for_the_longest_shutdown():
    assert SHUTDOWN_S <= 11, "both files state this time"
    assert int(SETTINGS["TimeoutStopSec"]) > 11
    default_grace_s = 30  # The application keeps what it would have without a sidecar.
    assert APP_POD["spec"]["terminationGracePeriodSeconds"] > default_grace_s + 11


def test_the_unit_serves_its_group_on_sockets_and_starts_again_after_a_kill(hosts, runtime):
    sockets = redis_socket, api_socket = runtime / "redis.sock", runtime / "api.sock"
    start_nodes(hosts)
    start_unit(hosts, runtime, NODES)
    eventually(lambda: accepts_connections(api_socket))
    assert [stat.S_IMODE(each.stat().st_mode) for each in sockets] == [0o660, 0o660]
    with redis.Redis(unix_socket_path=str(redis_socket)) as client:
        assert client.eval(SCRIPT, 1, "count") == 1
    hosts.processes[HOST].kill()
    hosts.exit_code(HOST)
    start_unit(hosts, runtime, NODES)  # The directory is preserved, with the old sockets in it.
    eventually(lambda: accepts_connections(api_socket))
    with httpx.Client(transport=httpx.HTTPTransport(uds=str(api_socket)), trust_env=False, timeout=60) as http:
        assert http.post("http://localhost/v1/incr/count").text == "2"
    hosts.stop(HOST)
    assert not list(runtime.iterdir())


def test_the_environment_file_moves_the_unit_to_loopback(hosts, runtime):
    addresses = "PAXOSKV_GATEWAY_LISTEN_REDIS=127.0.0.1:6379", "PAXOSKV_GATEWAY_LISTEN_API=127.0.0.1:7701"
    start_unit(hosts, runtime, NODES, *addresses, "PAXOSKV_GATEWAY_SOCKET_MODE=")
    eventually(lambda: all(accepts_connections(hosts.address(HOST, port)) for port in (7401, 7501)))
    assert not list(runtime.iterdir())
    hosts.stop(HOST)


@pytest.mark.parametrize(
    "line",
    [
        "PAXOSKV_ENDPOINTS=10.0.0.1:port",
        "PAXOSKV_TLS_CA=/etc/paxoskv/missing.crt",
        "PAXOSKV_USER=without-a-password",
        "PAXOSKV_GATEWAY_LISTEN_API=unix:/var/missing/api.sock",
    ],
)
def test_the_unit_does_not_restart_after_a_configuration_error(hosts, runtime, line):
    start_unit(hosts, runtime, NODES, line)
    assert (SETTINGS["Restart"], SETTINGS["RestartPreventExitStatus"]) == ("on-failure", str(hosts.exit_code(HOST)))
    assert SETTINGS["AssertPathExists"] == SETTINGS["EnvironmentFile"], "without the file, it would restart for ever"


def test_the_installed_command_runs_a_gateway_to_the_configured_nodes(hosts, runtime):
    start_nodes(hosts)
    hosts.write(HOST, "/etc/paxoskv/cluster.toml", CONFIG_MAP["data"]["cluster.toml"])
    hosts.write(HOST, "/usr/local/bin/paxoskv", (DEPLOY / "paxoskv.sh").read_text())
    # Without these endpoints, the gateway would try the default ones.
    assert ",".join(hosts.endpoints) in hosts.run("sh -x /usr/local/bin/paxoskv gateway --help 2>&1", HOST, {})
    hosts.start(HOST, f"sh /usr/local/bin/paxoskv gateway --listen-redis unix:{runtime}/redis.sock", {})
    eventually(lambda: accepts_connections(runtime / "redis.sock"))
    with redis.Redis(unix_socket_path=str(runtime / "redis.sock")) as client:
        assert client.incr("count") == 1
    hosts.stop(HOST)


def test_the_gateway_is_a_native_sidecar_with_the_image_addresses_and_confinement_of_the_nodes():
    assert (SIDECAR["restartPolicy"], SIDECAR["image"]) == ("Always", CONTAINER["image"])
    clients = re.findall(r'client = "(.*)"', CONFIG_MAP["data"]["cluster.toml"])
    assert variables_of(SIDECAR)["PAXOSKV_ENDPOINTS"].split(",") == clients
    of_pod = {name: value for name, value in POD["spec"]["securityContext"].items() if not name.startswith("fsGroup")}
    assert SIDECAR["securityContext"] == of_pod | CONTAINER["securityContext"]
    labels = APP_POD["metadata"]["labels"]
    assert DEPLOYMENT["spec"]["selector"] == {"matchLabels": labels}
    assert not HEADLESS["spec"]["selector"].items() <= labels.items(), "the nodes' Services would select this pod"


def test_the_application_can_connect_once_the_startup_probe_passes_even_without_a_cluster(hosts):
    for url in start_sidecar(hosts).values():
        assert accepts_connections(url.partition("://")[2]), url


def test_the_sidecar_lives_through_an_outage_and_the_images_health_check_follows_the_cluster(hosts):
    application = start_sidecar(hosts)
    wait_for_probe(hosts, "livenessProbe")
    assert "readinessProbe" not in SIDECAR
    hosts.run(image_command("HEALTHCHECK"), HOST, IMAGE_VARIABLES, code=1)
    # Docker sets only the image's variables, so they alone must open the port of the health check.
    assert variables_of(SIDECAR)["PAXOSKV_GATEWAY_LISTEN_HTTP"] == IMAGE_VARIABLES["PAXOSKV_GATEWAY_LISTEN_HTTP"]

    start_nodes(hosts)
    eventually(lambda: fetch(hosts.address(HOST, 7601), "/readyz")[0] == 200)
    hosts.run(image_command("HEALTHCHECK"), HOST, IMAGE_VARIABLES)
    with redis.Redis.from_url(application["REDIS_URL"]) as client:
        assert client.eval(SCRIPT, 1, "count") == 1
    assert httpx.post(f"{application['KV_API_URL']}/v1/incr/count", trust_env=False, timeout=60).text == "2"
    assert fetch(hosts.address(HOST, 7601), "/v1/kv/count")[0] == 404

    hosts.stop(*FOUNDERS)
    wait_for_probe(hosts, "livenessProbe")
    hosts.stop(HOST)
