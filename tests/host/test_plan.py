"""A host's variables describe its first node. No change of the layout may give a node another directory."""

import pytest

from paxoskv.core.errors import ConfigurationError
from paxoskv.host.plan import plan_nodes
from paxoskv.server import config
from paxoskv.server.lifecycle import node_files
from paxoskv.tools import host_layout


def file_with(folder, per_host, *, has_data=True, hosts=("a", "b", "c"), created_with=1):
    tables = host_layout.lay_out(hosts, host_layout.HostPlan(created_with, 7400, str(folder), None, False))
    tables = [each for each in tables if int(each["client"][-4:]) <= 7400 + per_host]
    tables = host_layout.fill_hosts(tables, per_host, 3 * created_with)
    tables = [{name: value for name, value in each.items() if has_data or name != "data"} for each in tables]
    return config.from_document({"cluster": "c", "mode": "paxos", "replicas": 3, "nodes": tables}, folder / "c.toml")


def store_node(path, file, node, departed=()):
    path.mkdir()
    saved = node_files.SavedSettings(node, file.document, str(file.path), {}, departed, node)
    node_files.write(path / node_files.SETTINGS, saved)


def directories(plans):
    return {port: plan.data.name for port, plan in plans.items()}


def test_a_single_node_gets_the_variables_unchanged(tmp_path):
    given = {"PAXOSKV_DATA": str(tmp_path / "other"), "PAXOSKV_JOIN": "b:7401", "PAXOSKV_LISTEN_HTTP": "[::]:7601"}
    [plan] = plan_nodes(file_with(tmp_path, 1), "a.example.test", given).values()
    assert plan.variables == given | {"PAXOSKV_NODE": "a.example.test", "PAXOSKV_CONFIG": str(tmp_path / "c.toml")}


@pytest.mark.parametrize("name", ["d", "9"])
def test_a_host_that_is_not_listed_is_left_to_serve(tmp_path, name):
    assert plan_nodes(file_with(tmp_path, 2), name, {})[0].variables["PAXOSKV_NODE"] == name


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
    plans = plan_nodes(file_with(tmp_path, 1), "a", {"PAXOSKV_REJOIN": "1"})
    assert directories(plans) == {7401: "data", 7402: "7402"}
    assert plans[7402].variables == {"PAXOSKV_DATA": str(tmp_path / "7402")}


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
    [plan] = plan_nodes(file, "a", given).values()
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
