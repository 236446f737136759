"""A host's variables describe its first node. No change of the layout may give a node another directory."""

import dataclasses
import shutil

import pytest
import tomlkit

from paxoskv.core.errors import ConfigurationError
from paxoskv.host.directories import Host
from paxoskv.host.plan import plan_host
from paxoskv.server import config
from paxoskv.server.lifecycle import node_files
from paxoskv.tools import host_layout


def file_with(folder, per_host, *, has_data=True, hosts=("a", "b", "c"), created_with=1):
    tables = host_layout.lay_out(hosts, host_layout.HostPlan(created_with, 7400, str(folder), None, False))
    tables = [each for each in tables if int(each["client"][-4:]) <= 7400 + per_host]
    tables = host_layout.fill_hosts(tables, per_host, len(hosts) * created_with)
    tables = [{name: value for name, value in each.items() if has_data or name != "data"} for each in tables]
    return config.from_document({"cluster": "c", "mode": "paxos", "replicas": 3, "nodes": tables}, folder / "c.toml")


def store_node(path, file, node, departed=(), **settings):
    path.mkdir(parents=True)
    saved = node_files.SavedSettings(node, file.document, str(file.path), {}, departed, **{"file_id": node} | settings)
    node_files.write(path / node_files.SETTINGS, saved)


def plan_of(file, name, variables, **memory):
    if file.document:
        file.path.write_text(tomlkit.dumps(file.document))
    return plan_host(Host(file.path, name, variables), **memory)


def plan_nodes(file, name, variables, **memory):
    return {node.port: node for node in plan_of(file, name, variables, **memory).nodes}


def edited(file, **settings):
    return config.from_document(file.document | settings, file.path)


def invalid(file):
    file.path.write_text("[[")
    return dataclasses.replace(file, document={})


def directories(plans):
    return {port: plan.data.name for port, plan in plans.items()}


def test_a_single_node_gets_the_variables_unchanged(tmp_path):
    given = {"PAXOSKV_DATA": str(tmp_path / "other"), "PAXOSKV_JOIN": "b:7401", "PAXOSKV_LISTEN_HTTP": "[::]:7601"}
    [plan] = plan_nodes(file_with(tmp_path, 1), "a.example.test", given).values()
    assert plan.variables == given | {"PAXOSKV_NODE": "a.example.test", "PAXOSKV_CONFIG": str(tmp_path / "c.toml")}


@pytest.mark.parametrize("name", ["d", "9"])
def test_a_host_that_is_not_listed_is_left_to_serve(tmp_path, name):
    [node] = plan_of(file_with(tmp_path, 2), name, {"PAXOSKV_DATA": str(tmp_path / "data")}).nodes
    assert (node.variables["PAXOSKV_NODE"], node.data.name) == (name, "data")
    with pytest.raises(ConfigurationError, match=r"does not list the host.*--name"):
        plan_of(file_with(tmp_path, 2), name, {})


@pytest.mark.parametrize("has_data", [False, True])
@pytest.mark.parametrize("name", ["a", "A.example.test", "1"])
def test_further_nodes_get_the_next_ports_and_directories_of_their_own(tmp_path, name, has_data):
    given = {"PAXOSKV_DATA": str(tmp_path / "data"), "PAXOSKV_JOIN": "b:7401", "PAXOSKV_LISTEN_PEER": "[::]:7501"}
    plans = plan_nodes(file_with(tmp_path, 3, has_data=has_data), name, given)
    assert directories(plans) == {7401: "data", 7402: "7402", 7403: "7403"}
    third = plans[7403].variables
    assert (third["PAXOSKV_NODE"], third["PAXOSKV_LISTEN_PEER"], third.get("PAXOSKV_JOIN")) == (
        "a:7403",
        "[::]:7503",
        None,
    )


@pytest.mark.parametrize(("created_with", "used"), [(1, "data"), (3, "7401"), (1, "elsewhere")])
@pytest.mark.parametrize("per_host", [1, 3])
def test_the_first_node_keeps_the_directory_that_it_has_used(tmp_path, created_with, used, per_host):
    file = file_with(tmp_path, per_host, created_with=created_with)
    store_node(tmp_path / used, file, 1)
    variable = tmp_path / ("elsewhere" if used == "elsewhere" else "data")
    assert directories(plan_nodes(file, "a", {"PAXOSKV_DATA": str(variable)}))[7401] == used


def test_a_node_that_the_file_omits_runs_until_the_cluster_has_removed_it(tmp_path):
    before = file_with(tmp_path, 3)
    store_node(tmp_path / "7402", before, 4)
    store_node(tmp_path / "7403", before, 7, departed=(7,))
    store_node(tmp_path / "7404", before, 5)  # A node of another host.
    plans = plan_nodes(edited(file_with(tmp_path, 1), epoch=2), "a", {})
    assert directories(plans) == {7401: "data", 7402: "7402"}
    assert (plans[7402].stored_id, plans[7402].listed_id) == (4, 0)


def test_a_new_node_prefers_the_variable_to_a_directory_beside_the_file(tmp_path):
    document = file_with(tmp_path, 2).document
    tables = [each | {"data": f"node-{each['id']}"} for each in document["nodes"]]
    file = config.from_document(document | {"nodes": tables}, tmp_path / "c.toml")
    assert directories(plan_nodes(file, "a", {"PAXOSKV_DATA": "/volume/data"})) == {7401: "data", 7402: "7402"}


@pytest.mark.parametrize("departed", [None, (), (1,)], ids=["deleted", "removed while down", "removed"])
def test_a_node_keeps_its_directory_and_ports_when_the_first_node_has_left(tmp_path, departed):
    before = file_with(tmp_path, 2, has_data=False)
    if departed is not None:
        store_node(tmp_path / "data", before, 1, departed)
    store_node(tmp_path / "7402", before, 4)
    file = config.from_document(before.document | {"nodes": before.document["nodes"][1:]}, before.path)
    given = {"PAXOSKV_DATA": str(tmp_path / "data"), "PAXOSKV_LISTEN_CLIENT": "[::]:7401"}
    plans = plan_nodes(file, "a", given)
    # A node that was removed while it was down runs until it has learned that.
    assert list(plans) == ([7401, 7402] if departed == () else [7402])
    plan = plans[7402]
    assert (plan.data.name, plan.variables["PAXOSKV_LISTEN_CLIENT"]) == ("7402", "[::]:7402")


def test_only_the_node_that_is_replaced_gets_the_variables_for_joining(tmp_path):
    plans = plan_nodes(file_with(tmp_path, 2), "a", {"PAXOSKV_JOIN": "b:7401", "PAXOSKV_REPLACE": "4"})
    assert [port for port, plan in plans.items() if "PAXOSKV_JOIN" in plan.variables] == [7402]


def test_a_directory_that_is_named_by_a_number_gets_one_process(tmp_path):
    store_node(tmp_path / "1", file := file_with(tmp_path, 1), 1)
    assert directories(plan_nodes(file, "a", {"PAXOSKV_DATA": str(tmp_path / "1")})) == {7401: "1"}


def test_a_single_node_does_not_fall_back_on_an_old_copy_in_its_entrys_directory(tmp_path):
    store_node(tmp_path / "data", file := file_with(tmp_path, 1), 1)
    assert directories(plan_nodes(file, "a", {"PAXOSKV_DATA": str(tmp_path / "unmounted")})) == {7401: "unmounted"}


def test_a_name_that_fits_two_hosts_is_refused(tmp_path):
    with pytest.raises(ConfigurationError, match="matches the hosts"):
        plan_nodes(file_with(tmp_path, 1, hosts=("a.east", "a.west", "c")), "a", {})


SPOILED = {
    "invalid": (invalid, "invalid TOML"),
    "older": (lambda file: edited(file, epoch=1), "already used epoch 2"),
    "lacks the host": (lambda file: edited(file, nodes=file.document["nodes"][1:3]), "does not list the host"),
    "another cluster": (lambda file: edited(file, cluster="other"), "is for cluster 'other'"),
    "unset variable": (
        lambda file: edited(file, nodes=[each | {"data": "$UNSET/x"} for each in file.document["nodes"]]),
        "UNSET",
    ),
}


@pytest.mark.parametrize("has_variable", [True, False])
@pytest.mark.parametrize("fault", SPOILED)
def test_the_members_run_whatever_happens_to_the_file_and_nothing_else_starts(tmp_path, fault, has_variable):
    file = edited(file_with(tmp_path, 3), epoch=2)
    store_node(tmp_path / "data", file, 1)
    store_node(tmp_path / "7402", file, 4)
    store_node(tmp_path / "7402.old", file, 4)
    store_node(tmp_path / "20270105", file, 4)
    store_node(tmp_path / "old/7403", file, 7)
    given = {"PAXOSKV_DATA": str(tmp_path / "data") if has_variable else "", "PAXOSKV_LISTEN_HTTP": "[::]:7601"}
    spoil, problem = SPOILED[fault]
    plan = plan_of(spoil(file), "a", given)
    assert problem in plan.problem
    assert [(each.data.name, each.variables["PAXOSKV_LISTEN_HTTP"], each.needs_file) for each in plan.nodes] == [
        ("data", "[::]:7601", False),
        ("7402", "[::]:7602", False),
    ]


def test_a_directory_that_only_the_file_names_is_reported_and_remembered(tmp_path):
    (tmp_path / "etc").mkdir()
    file = dataclasses.replace(file_with(tmp_path / "volume", 1), path=tmp_path / "etc/c.toml")
    store_node(tmp_path / "volume/data", file, 1)
    [node] = plan_of(file, "a", {}).nodes
    assert node.needs_file
    with pytest.raises(ConfigurationError, match="invalid TOML"):
        plan_of(invalid(file), "a", {})
    assert directories(plan_nodes(invalid(file), "a", {}, known=[node.data])) == {7401: "data"}


def test_an_edit_that_was_never_applied_can_be_undone(tmp_path):
    file = file_with(tmp_path, 1)
    store_node(tmp_path / "data", edited(file, epoch=2), 1, file_epoch=1)
    assert plan_of(file, "a", {}).problem == ""


def test_a_file_for_a_new_cluster_starts_no_founder_beside_a_member(tmp_path):
    store_node(tmp_path / "data", file_with(tmp_path, 1), 2)
    plan = plan_of(file_with(tmp_path, 3, created_with=3), "b", {"PAXOSKV_DATA": str(tmp_path / "data")})
    assert ([each.stored_id for each in plan.nodes], "new cluster" in plan.problem) == ([2], True)


def test_a_successor_starts_only_once_the_member_on_its_port_has_been_removed(tmp_path):
    before = file_with(tmp_path, 1)
    file = edited(before, epoch=2, nodes=host_layout.replace_host(before.document["nodes"], "a", "a", "", 3))
    store_node(tmp_path / "data", before, 1)
    [node] = plan_of(file, "a", {}).nodes
    assert (node.stored_id, node.displaced_id) == (1, 0)
    shutil.rmtree(tmp_path / "data")
    store_node(tmp_path / "data", before, 1, departed=(1,))
    [node] = plan_of(file, "a", {}).nodes
    assert (node.stored_id, node.listed_id, node.displaced_id) == (0, 4, 1)
    assert plan_of(before, "a", {}).nodes == []


def test_a_node_that_has_rejoined_keeps_the_entry_of_its_predecessor(tmp_path):
    file = file_with(tmp_path, 2)
    tables = [each | {"id": 9} if each["id"] == 4 else each for each in file.document["nodes"]]
    store_node(tmp_path / "7402", edited(file, nodes=tables), 9, departed=(4,), file_id=4)
    plan = plan_of(file, "a", {})
    assert ([(each.stored_id, each.listed_id) for each in plan.nodes], plan.problem) == ([(0, 1), (9, 4)], "")


def test_a_node_with_unreadable_settings_is_not_started_empty_elsewhere(tmp_path):
    file = file_with(tmp_path, 2, created_with=2)
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / node_files.SETTINGS).write_text("{")
    assert directories(plan_nodes(file, "a", {"PAXOSKV_DATA": str(tmp_path / "data")})) == {7401: "data", 7402: "7402"}


def test_the_nodes_of_another_cluster_on_the_host_are_left_alone(tmp_path):
    other = dataclasses.replace(edited(file_with(tmp_path, 2), cluster="other"), path=tmp_path / "other.toml")
    store_node(tmp_path / "7402", other, 4)
    plan = plan_of(file_with(tmp_path, 1), "a", {})
    assert ([each.port for each in plan.nodes], plan.problem) == ([7401], "")


@pytest.mark.parametrize("is_deleted", [False, True])
def test_the_removal_of_the_first_node_shifts_no_port(tmp_path, is_deleted):
    file, given = file_with(tmp_path, 3), {"PAXOSKV_DATA": str(tmp_path / "data"), "PAXOSKV_LISTEN_HTTP": "[::]:7601"}
    if not is_deleted:
        store_node(tmp_path / "data", file, 1, departed=(1,))
    plans = plan_nodes(file, "a", given, removed={7401: 1} if is_deleted else {})
    assert [each.variables["PAXOSKV_LISTEN_HTTP"] for each in plans.values()] == ["[::]:7602", "[::]:7603"]


def test_a_file_that_is_not_used_decides_no_port(tmp_path):
    grown = edited(file_with(tmp_path, 3, hosts="abcd"), epoch=2)
    for name, node in (("data", 2), ("7402", 6), ("7403", 10)):
        store_node(tmp_path / name, grown, node)
    plans = plan_nodes(file_with(tmp_path, 3, hosts="abcd", created_with=3), "b", {"PAXOSKV_DATA": f"{tmp_path}/data"})
    assert {port: each.stored_id for port, each in plans.items()} == {7401: 2, 7402: 6, 7403: 10}


def test_an_omitted_member_is_found_in_its_default_directory(tmp_path):
    store_node(tmp_path / "node-4", file_with(tmp_path, 2, has_data=False), 4)
    plans = plan_nodes(edited(file_with(tmp_path, 1, has_data=False), epoch=2), "a", {})
    assert directories(plans) == {7401: "node-1", 7402: "node-4"}
