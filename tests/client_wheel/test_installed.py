"""paxoskv-client, built by its make target and installed alone outside the checkout. This needs pip's package index."""

import json
import os
import shlex
import shutil
import subprocess
import sys
import tomllib
import venv
import zipfile
from pathlib import Path

import pytest
from click.testing import CliRunner
from harness.downloads import check
from harness.processes import started
from harness.waiting import eventually

import paxoskv.sync
from paxoskv.cli import main
from paxoskv.tools.local import launcher

ROOT = Path(__file__).parents[2]
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dist")
    check("make", "client-wheel", f"DIST={folder}", f"BIN={Path(sys.executable).parent}", "ENVIRONMENT=", cwd=ROOT)
    [path] = folder.iterdir()
    return path


@pytest.fixture(scope="module")
def python(wheel, tmp_path_factory):
    """Runs the new environment's Python, which sees neither the checkout nor this process's settings."""
    folder = tmp_path_factory.mktemp("application")
    venv.create(folder, symlinks=True)
    check(sys.executable, "-m", "pip", "--python", folder / "bin/python", "install", wheel, cwd=folder)

    def run(*arguments, codes=(0,), env=None):
        command = [folder / "bin/python", "-I", "-W", "error", *arguments]
        return check(*command, codes=codes, cwd=folder, env=env or {}, timeout=300)

    return run


@pytest.fixture
def login(tmp_path):
    """Starts a cluster with TLS, and returns the variables of a user whose rights cover the prefix `app/`."""
    options = ["--secure", "--dir", str(tmp_path / "data"), "--base-port", str(launcher.free_base_port(3))]
    with started([sys.executable, "-m", "paxoskv", "cluster", *options], stdout=subprocess.PIPE) as process:
        assert any("client.env" in line for line in process.stdout)
        words = shlex.split((tmp_path / "data/client.env").read_text(), comments=True)
        admin = dict(word.split("=", 1) for word in words if "=" in word)
        add = ["user", "add", "app", "--read", "app/", "--write", "app/", "--timeout", "60"]
        added = CliRunner().invoke(main, add, input="secret\n", env=admin)
        assert added.exit_code == 0, added.output
        for endpoint in admin["PAXOSKV_ENDPOINTS"].split(","):
            eventually(lambda endpoint=endpoint: knows_the_user(endpoint, admin["PAXOSKV_TLS_CA"]))
        yield admin | {"PAXOSKV_USER": "app", "PAXOSKV_PASSWORD": "secret"}
        process.terminate()
        assert process.wait(60) == 0


def knows_the_user(endpoint, ca):
    """Each node learns of a user by its own poll."""
    try:
        with paxoskv.sync.connect(endpoint, discover=False, tls=ca, user="app", password="secret", timeout=60) as kv:
            kv.get("other")
    except paxoskv.PermissionDenied:
        return True
    except paxoskv.AuthenticationFailed:
        pass
    return False


def test_the_wheel_is_pure_python_with_types_and_a_licence_but_no_entry_point(wheel):
    assert wheel.name == f"paxoskv_client-{VERSION}-py3-none-any.whl"
    with zipfile.ZipFile(wheel) as archive:
        others = {os.path.basename(name) for name in archive.namelist() if not name.endswith(".py")}
        assert others == {"py.typed", "LICENSE", "METADATA", "RECORD", "WHEEL"}
        assert archive.read(f"paxoskv_client-{VERSION}.dist-info/licenses/LICENSE") == (ROOT / "LICENSE").read_bytes()


def test_it_installs_two_other_packages_and_all_its_modules_import(python):
    script = """
import importlib.metadata, json, paxoskv, pkgutil
for found in pkgutil.walk_packages(paxoskv.__path__, "paxoskv."):
    importlib.import_module(found.name)
print(json.dumps([paxoskv.__version__, sorted(each.name for each in importlib.metadata.distributions())]))
"""
    assert json.loads(python("-c", script)) == [VERSION, ["msgpack", "msgspec", "paxoskv-client"]]


def test_every_public_member_of_both_clients_works_with_tls_and_a_user(python, login, tmp_path):
    for name in ("features.py", "run_features.py"):
        shutil.copy(Path(__file__).with_name(name), tmp_path)
    assert json.loads(python(tmp_path / "run_features.py", env=login)) == {"unused": []}


def test_a_feature_of_the_server_names_the_full_package(python):
    for arguments in [
        ("-m", "paxoskv"),
        ("-c", "import paxoskv.testing"),
        ("-c", "from paxoskv import testing"),
        ("-c", "from paxoskv import check"),
        ("-c", "from paxoskv.check import History"),
        ("-c", "from paxoskv.cli import main"),
        ("-c", "import paxoskv.pytest_plugin"),
        ("-c", "import paxoskv.server.node"),
        ("-c", "from paxoskv.wire.security import certificates"),
    ]:
        last_line = python(*arguments, codes=(1,)).splitlines()[-1]
        assert "ModuleNotFoundError" in last_line, arguments
        assert "install the full package, paxoskv" in last_line, arguments


def test_other_failed_imports_keep_their_usual_errors(python):
    assert "cannot import name 'Clients'" in python("-c", "from paxoskv import Clients", codes=(1,))
    assert "No module named 'paxoskv_other'" in python("-c", "import paxoskv, paxoskv_other", codes=(1,))
