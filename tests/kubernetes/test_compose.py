"""Follows docs/guides/compose.md with the real image, under a load that checks every acknowledged write."""

import json
import signal
import subprocess
import sys

import pytest
from compat.release import PREVIOUS
from harness.downloads import check
from harness.manual import REPOSITORY, example
from harness.waiting import eventually
from kubernetes import images
from kubernetes.compose import Compose
from kubernetes.load import Load

PAGE = "docs/guides/compose.md"
START = example(PAGE, "up --build")
BACK_UP = example(PAGE, "paxoskv backup")
START_EMPTY = example(PAGE, "down --volumes")
RESTORE = example(PAGE, "cat > /tmp/monday.backup")
ISSUE = example(PAGE, "paxoskv certs")


@pytest.fixture(scope="session")
def program():
    return images.install("docker-compose") / "docker-compose"


@pytest.fixture
def compose(program, network, shell, image, tmp_path):
    (directory := tmp_path / "services").mkdir()
    compose = Compose(program, network, network.hosts["operator"], shell.directory, directory)
    compose.source_image = image
    shell.add_program("docker", shell.serve(compose.docker))
    return compose


@pytest.fixture
def load(network):
    return Load(network.hosts["operator"], "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403")


def members(shell):
    """Return the members if nothing is wrong, and otherwise none."""
    health = json.loads(shell.run("docker compose exec paxoskv-0 paxoskv health --json 2>/dev/null", code=None))
    return [] if health["findings"] else health["members"]


def test_the_services_of_0_6_0_are_upgraded_and_one_is_replaced(compose, shell, load, image, released_images):
    compose.source_image, file = released_images[PREVIOUS], shell.directory / "deploy/compose.yaml"
    current = file.read_text()
    file.write_text(check("git", "show", f"{PREVIOUS}:deploy/compose.yaml", cwd=REPOSITORY))
    shell.run(START)
    load.start()
    shell.run(BACK_UP)
    compose.source_image, compose.fewest_running = image, 3
    file.write_text(current)
    shell.run(example(PAGE, "for node in"))
    assert [container.image for container in compose.containers.values()] == [image] * 3
    subprocess.check_call([sys.executable, "-c", example(PAGE, "address_remap")])
    assert shell.run("paxoskv get greeting") == "hello"
    shell.run(example(PAGE, "volume rm"))
    eventually(lambda: [each["node"] for each in members(shell)] == [1, 2, 4], interval_s=1)
    load.finish()
    assert compose.fewest_running == 2

    for name in ("paxoskv-1", "paxoskv-2"):
        compose.containers[name].signal(signal.SIGKILL)
    eventually(lambda: not compose.is_healthy("paxoskv-0"))


def test_the_containers_get_a_second_node_and_one_loses_its_volume(compose, shell, load):
    shell.run(START)
    load.start()
    shell.run(example(PAGE, "set-nodes-per-host"))
    eventually(lambda: len(members(shell)) == 6, interval_s=1)
    shell.run(example(PAGE, "volume rm"))
    eventually(lambda: [each["node"] for each in members(shell)] == [1, 2, 4, 5, 7, 8], timeout_s=180, interval_s=1)
    load.finish()


@pytest.mark.parametrize("is_secure", [False, True], ids=["plain", "tls and users"])
def test_a_backup_is_restored(compose, shell, load, is_secure):
    back_up, restore = BACK_UP, RESTORE
    shell.run(START)
    load.start()
    load.finish()
    if is_secure:
        shell.run(ISSUE)
        shell.run(example(PAGE, "compose-tls.yaml"))
        [first] = {each["certificate_expires_at"] for each in eventually(lambda: members(shell), interval_s=1)}
        shell.run(ISSUE)
        eventually(lambda: sum(each["certificate_expires_at"] > first for each in members(shell)) == 3, interval_s=1)
        shell.run("echo secret | docker compose exec -T paxoskv-0 paxoskv user add root --admin")
        login = {"PAXOSKV_USER": "root", "PAXOSKV_PASSWORD": "secret"}
        shell.variables |= login
        load.variables |= login | {"PAXOSKV_TLS_CA": shell.directory / "deploy/certs/ca.crt"}
        back_up, restore = [
            block.replace(" exec ", " exec -e PAXOSKV_USER -e PAXOSKV_PASSWORD ") for block in (BACK_UP, RESTORE)
        ]
    load.start()
    saved = load.count()
    shell.run(back_up)
    load.finish()
    shell.run(START_EMPTY)
    shell.run(restore)
    load.check(saved)
