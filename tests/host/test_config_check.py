"""`paxoskv config check`, and the choice between cluster.toml and a member's saved copy that it predicts."""

import json
import shutil

import pytest
import tomlkit
from click.testing import CliRunner
from harness.examples import assert_shown, invoke, transcript
from harness.manual import example
from host.test_plan import SPOILED, edited, file_with, invalid, store_node
from msgspec import structs

from paxoskv.cli import main
from paxoskv.server.config import Options
from paxoskv.server.lifecycle import node_files
from paxoskv.server.lifecycle.file_choice import choose_file
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.storage.directory import datafile
from paxoskv.tools import host_layout
from paxoskv.wire.security.protection import WAIVED

GUIDE = "docs/guides/hosts.md"


def with_tls(file, directory="certs"):
    return edited(file, nodes=[each | {"tls_dir": directory} for each in file.document["nodes"]])


FAULTS = {name: fault for name, fault in SPOILED.items() if name != "unset variable"} | {
    "successor": (
        lambda file: edited(file, epoch=3, nodes=host_layout.replace_host(file.document["nodes"], "a", "a", "", 9)),
        "in place of node 1",
    ),
}


def store_member(path, file, node):
    store_node(path, file, node, protection=WAIVED)
    (path / datafile.FILE).touch()


def write(file):
    if file.document:
        file.path.write_text(tomlkit.dumps(file.document))
    return file


def check(file, *options):
    return CliRunner().invoke(main, ["config", "check", "--config", str(write(file).path), "--name", "a", *options])


def choose(file, name="a:7401"):
    startup = Startup(None, 0, {"data": str(file.path.parent / "data")}, host=name, host_file=write(file).path)
    return choose_file(startup, Options())


def test_the_plan_tells_members_from_new_and_omitted_nodes(tmp_path):
    before = file_with(tmp_path, 3)
    store_member(tmp_path / "data", before, 1)
    store_member(tmp_path / "7403", before, 7)
    file = edited(file_with(tmp_path, 2), epoch=2)
    nodes = json.loads(check(file, "--json").stdout)["nodes"]
    assert [(each["id"], each["port"], each["state"]) for each in nodes] == [
        (1, 7401, "member"),
        (4, 7402, "new"),
        (7, 7403, "omitted"),
    ]
    assert f"node 4: port 7402, {tmp_path}/7402, has no data" in check(file).stdout
    assert not (tmp_path / "7402").exists()


@pytest.mark.parametrize("fault", FAULTS)
def test_a_member_starts_with_its_copy_if_and_only_if_the_check_fails(tmp_path, fault):
    store_member(tmp_path / "data", file := edited(file_with(tmp_path, 3), epoch=2), 1)
    assert (check(file).exit_code, choose(file).file_problem, choose(file).file.is_copy) == (0, "", False)
    spoil, problem = FAULTS[fault]
    result, chosen = check(spoiled := spoil(file)), choose(spoiled)
    assert (result.exit_code, problem in result.output) == (2, True), result.output
    cluster, settings = chosen.resolve()
    assert (bool(chosen.file_problem), cluster.document, cluster.is_copy) == (True, file.document, True)
    assert (settings.node, settings.protection) == (1, WAIVED)


def test_a_file_from_before_tls_does_not_turn_it_off(tmp_path):
    store_member(tmp_path / "data", with_tls(plain := file_with(tmp_path, 1)), 1)
    assert check(plain).exit_code == 2
    assert choose(plain).resolve()[0].node(1).tls_dir == tmp_path / "certs"


def test_missing_certificates_keep_the_old_ones_in_use_but_never_plain_text(tmp_path):
    store_member(tmp_path / "data", plain := file_with(tmp_path, 1), 1)
    assert choose(with_tls(plain)).resolve()[0].node(1).tls_dir == tmp_path / "certs"
    shutil.rmtree(tmp_path / "data")
    store_member(tmp_path / "data", with_tls(plain), 1)
    assert "typo" in choose(with_tls(plain, "typo")).file_problem


def test_a_node_that_runs_with_its_copy_does_not_take_its_id_on_another_host(tmp_path):
    store_member(tmp_path / "data", file := file_with(tmp_path, 1), 1)
    chosen = choose(invalid(file))
    write(edited(file, epoch=2, nodes=file_with(tmp_path, 1, hosts="dbc").document["nodes"]))
    assert "does not list node 1" in choose_file(chosen, Options()).file_problem


@pytest.mark.parametrize("name", ["a", "a:7400"])
def test_a_name_from_before_an_edit_still_selects_the_node(tmp_path, name):
    store_member(tmp_path / "data", file_with(tmp_path, 1), 1)
    chosen = choose(edited(file_with(tmp_path, 3), epoch=2), name)
    assert (chosen.file_problem, chosen.entry.id) == ("", 1)


def test_a_node_that_has_joined_keeps_its_saved_addresses_with_the_copy(tmp_path):
    store_member(tmp_path / "data", file := file_with(tmp_path, 1), 1)
    settings = tmp_path / "data" / node_files.SETTINGS
    saved = node_files.read(settings, node_files.SavedSettings)
    node_files.write(settings, structs.replace(saved, file_id=0, overrides={"peer": "new:7501"}))
    assert str(choose(invalid(file)).resolve()[0].node(1).peer) == "new:7501"


def test_a_directory_that_cannot_be_read_is_not_called_empty(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / node_files.SETTINGS).write_text("{")
    assert "cannot be read" in check(file_with(tmp_path, 1)).stdout


def test_the_guides_example(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for block in (example(GUIDE, "config create"), example(GUIDE, "config check")):
        [(command, shown)] = transcript(block)
        assert_shown(shown, invoke(command))


def test_a_host_without_directories_is_checked_against_the_file_alone(tmp_path):
    file = file_with(tmp_path, 2)
    assert check(file).exit_code == 0
    for options in ([], ["--data", str(tmp_path / "data")]):
        result = check(file, "--name", "d", *options)
        assert (result.exit_code, "only a, b, c" in result.output) == (2, True)
