"""The files in deploy/ agree with each other and with the guide. `test_guides` runs the procedures that use them."""

import os
import re
import shutil
import subprocess
import sys

import pytest
from harness.deployment import (
    BUDGET,
    COMPOSE,
    CONFIG_MAP,
    DEPLOY,
    DOCKERFILE,
    FOUNDERS,
    HEADLESS,
    IMAGE_VARIABLES,
    POD,
    SERVICE,
    STATEFUL_SET,
    UNIT,
    Kubernetes,
)
from harness.guides import COMMANDS
from harness.manual import read_page
from harness.monitoring import require_program

import paxoskv.sync

_, BUILD_STAGE, FINAL_STAGE = re.split("^FROM ", DOCKERFILE, flags=re.MULTILINE)


def test_systemd_accepts_the_units(hosts, tmp_path):
    for name in ("paxoskv.service", "paxoskv@.service", "paxoskv.target"):
        (tmp_path / name).write_text(hosts.localize(0, (DEPLOY / name).read_text()))
    units = [tmp_path / name for name in ("paxoskv.service", "paxoskv@7401.service", "paxoskv.target")]
    command = [require_program("systemd-analyze", "systemd"), "verify", *units]
    assert "paxoskv" not in subprocess.run(command, capture_output=True, text=True, check=True).stderr


def test_the_template_restarts_and_confines_a_node_as_the_unit_does():
    def policy(unit):
        return unit[unit.index("\nRestart=") : unit.index("\n[Install]")]

    assert policy((DEPLOY / "paxoskv@.service").read_text()) == policy(UNIT)


@pytest.mark.parametrize("name", ["paxoskv.service", "paxoskv@.service"])
def test_the_units_wait_until_the_whole_host_is_safe_to_stop_for_at_most_an_hour(name):
    unit = (DEPLOY / name).read_text()
    assert {"Environment=PAXOSKV_STOP_WHEN_SAFE=1", "TimeoutStopSec=1h"} <= set(unit.splitlines())
    assert re.search(r"^ExecStart=\S+ (host|serve .*--stop-with-host)$", unit, re.MULTILINE)


def test_a_stop_signals_the_node_but_not_its_script_worker():
    assert "\nKillMode=mixed\n" in UNIT


@pytest.mark.parametrize(
    ("file", "given", "expected"),
    [
        ("""client = "a:1"\nlisten_client = "b:2"\n# client = "c:3"\n client='[::1]:4' # x\r\n""", "", "a:1,[::1]:4"),
        ('client = "a:1"', "b:2", "b:2"),
        ("", "", "unset"),
        (None, "", "unset"),
    ],
)
def test_the_installed_command_defaults_to_the_configured_nodes(tmp_path, file, given, expected):
    assert run_installed_command(tmp_path, file, given, "get", "a key") == f"{expected}|get|a key|"


@pytest.mark.parametrize(
    ("command", "given", "expected"),
    [
        ("member apply", "", "unset"),
        ("config add-host d", "", "unset"),
        ("config replace-host c", "", "unset"),
        ("member apply", "b:2", "b:2"),
        ("lock job -- program", "", "a:1"),
    ],
)
def test_the_installed_nodes_do_not_override_those_of_a_given_file(tmp_path, command, given, expected):
    output = run_installed_command(tmp_path, 'client = "a:1"', given, *command.split(), "--config", "staging.toml")
    assert output.partition("|")[0] == expected


def run_installed_command(tmp_path, file, given, *arguments):
    """Return the endpoints and the arguments that the wrapper passes on."""
    script = (DEPLOY / "paxoskv.sh").read_text().replace("/etc/paxoskv/", "").replace("/opt/paxoskv/bin/", "sh ")
    (tmp_path / "paxoskv").write_text('printf "%s|" "${PAXOSKV_ENDPOINTS-unset}" "$@"')
    if file is not None:
        (tmp_path / "cluster.toml").write_text(file)
    environment = {"PATH": os.environ["PATH"]} | ({"PAXOSKV_ENDPOINTS": given} if given else {})
    command = ["sh", "-c", script, "paxoskv", *arguments]
    return subprocess.check_output(command, cwd=tmp_path, env=environment, stderr=subprocess.STDOUT, text=True)


TLS = {"PAXOSKV_TLS_DIR": "/tls", "PAXOSKV_CONFIG": str(DEPLOY / "cluster.toml")}


@pytest.mark.parametrize(
    ("command", "variables", "expected"),
    [
        ("health", {"PAXOSKV_CONFIG": TLS["PAXOSKV_CONFIG"]}, "127.0.0.1:7401 unset"),
        ("health", TLS, "paxoskv-0:7401,paxoskv-1:7401,paxoskv-2:7401 /tls/ca.crt"),
        ("health", TLS | {"PAXOSKV_ADVERTISE_CLIENT": "own:1"}, "own:1 /tls/ca.crt"),
        ("health", TLS | {"PAXOSKV_ENDPOINTS": "other:1", "PAXOSKV_TLS_CA": "other.crt"}, "other:1 other.crt"),
        ("health", {"PAXOSKV_TLS_DIR": "/tls"}, "127.0.0.1:7401 /tls/ca.crt"),
        ("serve", TLS, "127.0.0.1:7401 unset"),
        ("host", TLS, "127.0.0.1:7401 unset"),
    ],
)
def test_a_command_in_a_container_with_tls_uses_the_names_and_ca_of_its_node(tmp_path, command, variables, expected):
    script = (DEPLOY / "paxoskv-container.sh").read_text().replace("/opt/paxoskv/bin/", "sh ")
    (tmp_path / "paxoskv").write_text('echo "$PAXOSKV_ENDPOINTS" "${PAXOSKV_TLS_CA-unset}" "$@"')
    environment = {"PATH": os.environ["PATH"]} | IMAGE_VARIABLES | variables
    output = subprocess.check_output(["sh", "-c", script, "paxoskv", command], cwd=tmp_path, env=environment, text=True)
    assert output == f"{expected} {command}\n"


def test_the_image_installs_the_wheel_as_the_guide_does_and_leaves_the_compiler_behind():
    compiler, *install = re.findall("^RUN (.*)", BUILD_STAGE, re.MULTILINE)
    assert "gcc" in compiler.split()
    guide = [command.text for command in COMMANDS if command.matches("deploy", "^make wheel|pip install")]
    assert install == [line.removeprefix("/opt/python3.15/bin/") for line in guide]  # The image has it on the PATH.
    assert BUILD_STAGE.split()[0] == FINAL_STAGE.split()[0], "the wheel needs the Python that built it"
    assert re.findall("^COPY (.*)", FINAL_STAGE, re.MULTILINE) == [
        "--from=build /opt/paxoskv /opt/paxoskv",
        "deploy/paxoskv-container.sh /opt/paxoskv/wrapper/paxoskv",
    ]
    assert "apt-get" not in FINAL_STAGE


def test_make_wheel_starts_from_the_files_of_the_image_and_asks_for_a_compiler(tmp_path):
    copied = [name for line in re.findall("^COPY (.*)", BUILD_STAGE, re.MULTILINE) for name in line.split()[:-1]]
    included = re.findall("^!(.*)", (DEPLOY / "Dockerfile.dockerignore").read_text(), re.MULTILINE)
    assert {*copied, "deploy/paxoskv-container.sh"} == set(included)
    for name in copied:
        source = DEPLOY.parent / name
        (shutil.copytree if source.is_dir() else shutil.copy)(source, tmp_path / name)
    command = [require_program("make", "make"), "wheel", f"PYTHON={sys.executable}"]
    environment = {"PATH": os.environ["PATH"], "CC": "no-such-compiler"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode != 0
    assert "needs a C compiler" in done.stdout


def test_the_restart_policies_follow_the_guides_exit_codes():
    table = dict(re.findall(r"^\| (\d+) \|.*\| (Yes|No)\b", read_page("docs/guides/deploy.md"), re.MULTILINE))
    prevented = re.search("^RestartPreventExitStatus=(.*)", UNIT, re.MULTILINE)[1].split()
    assert [code for code in table if table[code] == "No"] == ["0", *prevented]
    assert "\nRestart=on-failure\n" in UNIT
    assert {service["restart"] for service in COMPOSE["services"].values()} == {"on-failure"}


def test_the_kubernetes_objects_refer_to_each_other():
    spec, labels = STATEFUL_SET["spec"], POD["metadata"]["labels"]
    assert HEADLESS["spec"]["selector"] == SERVICE["spec"]["selector"] == labels
    assert BUDGET["spec"]["selector"] == spec["selector"] == {"matchLabels": labels}
    assert spec["serviceName"] == HEADLESS["metadata"]["name"]
    pods = [
        f"{STATEFUL_SET['metadata']['name']}-{ordinal}.{spec['serviceName']}" for ordinal in range(spec["replicas"])
    ]
    assert re.findall(r'peer = "(.*):', CONFIG_MAP["data"]["cluster.toml"]) == pods


def test_the_manifest_separates_the_pods_keeps_clients_on_one_and_lets_hosts_drain():
    [spread] = POD["spec"]["topologySpreadConstraints"]
    assert (spread["minDomains"], spread["whenUnsatisfiable"]) == (STATEFUL_SET["spec"]["replicas"], "DoNotSchedule")
    assert SERVICE["spec"]["sessionAffinity"] == "ClientIP"
    assert BUDGET["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow"


def test_pods_wait_until_it_is_safe_to_stop_for_at_most_an_hour_and_get_no_token():
    spec, [container] = POD["spec"], POD["spec"]["containers"]
    assert {"name": "PAXOSKV_STOP_WHEN_SAFE", "value": "1"} in container["env"]
    assert (spec["terminationGracePeriodSeconds"], spec["shareProcessNamespace"]) == (3600, True)
    assert spec["automountServiceAccountToken"] is False


def test_nothing_stops_all_nodes_of_a_host_for_the_fault_of_one():
    [container] = POD["spec"]["containers"]
    assert (container["args"], [name for name in container if name.endswith("Probe")]) == (["host"], ["readinessProbe"])
    assert "\nOOMPolicy=continue\n" in UNIT


def test_data_survives_when_each_pod_in_turn_loses_its_volume(hosts):
    def kubectl(*lines):
        for line in (*lines, "rollout status statefulset/paxoskv"):
            kubernetes.run(f"kubectl {line}")

    kubernetes = Kubernetes(hosts)
    kubectl("apply -f deploy/kubernetes.yaml")
    with paxoskv.sync.connect(hosts.endpoints, timeout=60) as kv:
        kv.put("k", "v")
    for ordinal in FOUNDERS:
        kubectl(f"delete pvc data-paxoskv-{ordinal} --wait=false", f"delete pod paxoskv-{ordinal}")
    kubectl("delete pod paxoskv-0")
    with paxoskv.sync.connect(hosts.endpoints, timeout=60) as kv:
        assert kv.get("k").value == b"v"
        assert [node["node"] for node in kv.status()] == [4, 5, 6]
