"""cluster.toml: accepted settings, and the error for each invalid one."""

from pathlib import Path

import pytest

from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError
from paxoskv.server import config
from paxoskv.server.modes import MODES

GOOD = """
cluster = "orders"
mode = "paxos"
epoch = 3

[limits]
key_bytes_max = 100
value_bytes_max = 2000

[[nodes]]
id = 1
client = "10.0.0.1:7401"
peer = "10.0.0.1:7501"
data = "/var/lib/paxoskv"

[[nodes]]
id = 7
client = "[fe80::1]:7401"
peer = "node-7.example:7501"
listen_client = "0.0.0.0:7401"
listen_peer = "[::]:7501"
"""

NODE = 'id = {}\nclient = "127.0.0.1:{}"\npeer = "127.0.0.1:{}"\n'


def written(folder: Path, text: str | bytes) -> Path:
    path = folder / "cluster.toml"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return path


def refusal(folder: Path, text: str | bytes) -> str:
    path = written(folder, text)
    with pytest.raises(ConfigurationError) as refused:
        config.load(path)
    message = str(refused.value)
    assert message.startswith(str(path)), "the error names the file"
    assert "\n" not in message
    return message.removeprefix(str(path))


def test_all_settings_are_parsed(tmp_path: Path) -> None:
    found = config.load(written(tmp_path, GOOD))
    assert (found.cluster, found.mode, found.epoch) == ("orders", "paxos", 3)
    assert (found.limits.key_bytes_max, found.limits.value_bytes_max) == (100, 2000)
    first, second = found.nodes.values()
    assert (first.id, second.id) == (1, 7)
    assert first.client == first.listen_client == Address("10.0.0.1", 7401)
    assert first.data == Path("/var/lib/paxoskv")
    assert second.client == Address("fe80::1", 7401)
    assert str(second.client) == "[fe80::1]:7401"
    assert second.listen_client == Address("0.0.0.0", 7401)
    assert second.listen_peer == Address("::", 7501)
    assert second.data == tmp_path / "node-7", "relative to the file, not to the working directory"


def test_omitted_settings_have_defaults(tmp_path: Path) -> None:
    found = config.load(written(tmp_path, f'cluster = "c"\n[[nodes]]\n{NODE.format(1, 7401, 7501)}'))
    assert (found.mode, found.epoch) == ("paxos", 1)
    assert (found.limits.key_bytes_max, found.limits.value_bytes_max) == (1024, 1024 * 1024)


def test_a_rendered_file_can_be_loaded(tmp_path: Path) -> None:
    text = config.render("c", "paxos", [(1, "127.0.0.1:1", "127.0.0.1:2", "d"), (2, "127.0.0.1:3", "127.0.0.1:4", "e")])
    found = config.load(written(tmp_path, text))
    assert [(node.id, node.client.port, node.peer.port) for node in found.nodes.values()] == [(1, 1, 2), (2, 3, 4)]


ONE = f"[[nodes]]\n{NODE.format(1, 7401, 7501)}"
TEXT = f'cluster = "c"\n{ONE}'
BAD: dict[str, tuple[str | bytes, str, str]] = {
    "no TOML": ('cluster = "c', "invalid TOML", "Unterminated string"),
    "curly quotes": (TEXT.replace('"c"', "\u201cc\u201d"), "invalid TOML", "line 1, column 11"),
    **{name: (TEXT.encode(name), "not valid UTF-8", "save it as UTF-8") for name in ("UTF-16", "UTF-32")},
    **{name: (TEXT.encode(name), "NUL bytes", "save it as UTF-8") for name in ("UTF-16LE", "UTF-16BE")},
    "a limit with an unknown unit": (TEXT + '[limits]\nkey_bytes_max = "1q"', "'key_bytes_max'", "such as 64k"),
    "no UTF-8": (b'cluster = "\xff"', "byte 0xff in position 11", "save it as UTF-8"),
    "nothing at all": ("", "the file lacks 'cluster'", 'such as cluster = "orders"'),
    "no cluster": (ONE, "the file lacks 'cluster'", 'such as cluster = "orders"'),
    "an empty cluster": (f'cluster = ""\n{ONE}', "'cluster' is empty", "give the cluster a name"),
    "a cluster that is a number": (f"cluster = 7\n{ONE}", "'cluster' in the file is 7", "a name in quotes"),
    "no nodes": ('cluster = "c"', "the file lacks 'nodes'", "add a [[nodes]] table for each node"),
    "an empty list of nodes": ('cluster = "c"\nnodes = []', "'nodes' in the file is []", "a [[nodes]] table for each"),
    "one table of nodes": (
        TEXT.replace("[[nodes]]", "[nodes]"),
        "'nodes' in the file is {",
        "a [[nodes]] table",
    ),
    "a list of names": ('cluster = "c"\nnodes = ["a"]', "'nodes' in the file is ['a']", "a [[nodes]] table for each"),
    "an unknown mode": (f'cluster = "c"\nmode = "chaos"\n{ONE}', "mode is 'chaos'", "it must be one of paxos"),
    "an epoch of zero": (f'cluster = "c"\nepoch = 0\n{ONE}', "'epoch' in the file is 0", "from 1 to"),
    "an epoch past any number": (
        f'cluster = "c"\nepoch = {2**63}\n{ONE}',
        "'epoch' in the file is 9223372036854775808",
        "from 1 to",
    ),
    "an epoch that is true": (f'cluster = "c"\nepoch = true\n{ONE}', "'epoch' in the file is True", "an integer"),
    "an unknown name": (
        f'clusterr = "c"\n{ONE}',
        "the file has an unknown setting 'clusterr'",
        "it takes cluster, election_timeout, epoch",
    ),
    "an unknown name of a node": (
        TEXT + 'listen = "127.0.0.1:1"\n',
        "table 1 has an unknown setting 'listen'",
        "it takes cache_bytes, client, data, id, listen_api, listen_client",
    ),
    "an unknown limit": (
        TEXT + "[limits]\nkeys = 1\n",
        "[limits] has an unknown setting 'keys'",
        "it takes key_bytes_max, value_bytes_max",
    ),
    "limits that are a number": (
        f'cluster = "c"\nlimits = 7\n{ONE}',
        "'limits' in the file is 7",
        "it must be a table",
    ),
    "keys without length": (
        TEXT + "[limits]\nkey_bytes_max = 0\n",
        "'key_bytes_max' in [limits] is 0",
        "it must be 1 to 65536",
    ),
    "values too long": (
        TEXT + "[limits]\nvalue_bytes_max = 16777217\n",
        "'value_bytes_max' in [limits] is 16777217",
        "it must be 20 to 16777216",
    ),
    "a node without id": (
        TEXT.replace("id = 1", ""),
        "[[nodes]] table 1 lacks 'id'",
        "such as id = 1",
    ),
    "a node with id 0": (TEXT.replace("id = 1", "id = 0"), "'id' in [[nodes]] table 1 is 0", "from 1 to 255"),
    "a node with id 256": (
        TEXT.replace("id = 1", "id = 256"),
        "'id' in [[nodes]] table 1 is 256",
        "from 1 to 255",
    ),
    "a node whose id is text": (
        TEXT.replace("id = 1", "id = '1'"),
        "'id' in [[nodes]] table 1 is '1'",
        "it must be an integer",
    ),
    "a node without client": (
        'cluster = "c"\n[[nodes]]\nid = 1\npeer = "127.0.0.1:7501"\n',
        "table 1 lacks 'client'",
        'such as client = "10.0.0.1:7401"',
    ),
    "a node without peer": (
        'cluster = "c"\n[[nodes]]\nid = 1\nclient = "127.0.0.1:7401"\n',
        "table 1 lacks 'peer'",
        'such as peer = "10.0.0.1:7501"',
    ),
    "an address without port": (
        TEXT.replace("127.0.0.1:7401", "127.0.0.1"),
        "client of node 1 is '127.0.0.1'",
        "it must be host:port, such as 127.0.0.1:7401",
    ),
    "a port beyond all": (
        TEXT.replace("127.0.0.1:7501", "127.0.0.1:75010"),
        "peer of node 1 is '127.0.0.1:75010'",
        "it must be host:port, such as 127.0.0.1:7401",
    ),
    **{
        f"an address that is none: {host!r}": (
            TEXT.replace("127.0.0.1:7401", host),
            "client of node 1 is ",
            "it must be host:port, such as 127.0.0.1:7401",
        )
        for host in (
            "a..b:7401",
            "x" * 64 + ":7401",
            "[::1:7401",
            "http://h:7401",
            "h h:7401",
            "127.0.0.1:\u0667\u0664",
        )
    },
    "a cluster of blanks": (TEXT.replace('"c"', '"  "'), "'cluster' is empty", "give the cluster a name"),
    "a cluster of two lines": (TEXT.replace('"c"', '"c\\n"'), "'cluster' is 'c\\n'", "remove control characters"),
    "a folder of no name": (
        TEXT + 'data = "a\\u0000b"\n',
        "'data' in [[nodes]] table 1 is 'a\\x00b'",
        "must be a directory",
    ),
    "an empty folder name": (
        TEXT + 'data = ""\n',
        "'data' in [[nodes]] table 1 is ''",
        "must be a directory",
    ),
    "one id twice": (
        TEXT + f"[[nodes]]\n{NODE.format(1, 7402, 7502)}",
        "node 1 is listed twice",
        "give every node a unique id",
    ),
    "one address twice": (
        TEXT + f"[[nodes]]\n{NODE.format(2, 7401, 7502)}",
        "client of node 1 and client of node 2 are both 127.0.0.1:7401",
        "give each its own",
    ),
    "clients where peers are": (
        f'cluster = "c"\n[[nodes]]\n{NODE.format(1, 7401, 7401)}',
        "client of node 1 and peer of node 1 are both 127.0.0.1:7401",
        "give each its own",
    ),
}


@pytest.mark.parametrize("what", BAD)
def test_an_error_names_the_file_the_cause_and_the_remedy(tmp_path: Path, what: str) -> None:
    text, complaint, remedy = BAD[what]
    message = refusal(tmp_path, text)
    assert complaint in message
    assert remedy in message


def test_the_error_for_a_missing_file_says_how_to_create_one(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"cluster\.toml does not exist"):
        config.load(tmp_path / "cluster.toml")


def test_a_file_that_cannot_be_read_says_why(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="Is a directory"):
        config.load(tmp_path)


def test_the_error_for_an_unknown_node_lists_the_nodes(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"no node 2;.* 1, 7"):
        config.load(written(tmp_path, GOOD)).node(2)


def test_overrides_replace_what_the_file_says(tmp_path: Path) -> None:
    node = config.load(written(tmp_path, GOOD)).node(1)
    own = config.override(node, {"listen_client": "0.0.0.0:1", "peer": "outside:2", "data": "/elsewhere"})
    assert own.listen_client == Address("0.0.0.0", 1)
    assert own.peer == Address("outside", 2)
    assert own.data == Path("/elsewhere")
    assert (own.client, own.listen_peer) == (node.client, node.listen_peer)


def test_an_empty_data_option_is_refused(tmp_path: Path) -> None:
    """An unset shell variable must not start an old id on a new disk."""
    node = config.load(written(tmp_path, GOOD)).node(1)
    with pytest.raises(ConfigurationError, match=r"^--data is empty"):
        config.override(node, {"data": ""})


@pytest.mark.parametrize(
    ("name", "option"),
    [
        ("client", "--advertise-client"),
        ("peer", "--advertise-peer"),
        ("listen_client", "--listen-client"),
        ("listen_peer", "--listen-peer"),
    ],
)
def test_a_bad_override_names_its_option(tmp_path: Path, name: str, option: str) -> None:
    node = config.load(written(tmp_path, GOOD)).node(1)
    with pytest.raises(ConfigurationError, match=f"^{option} is 'here'"):
        config.override(node, {name: "here"})


def test_case_spaces_urls_and_units_are_accepted(tmp_path: Path) -> None:
    text = GOOD.replace('"paxos"', '"Raft"').replace("2000", '"1.5Mi"').replace("10.0.0.1:7401", " tcp://a:1 ")
    found = config.load(written(tmp_path, "\ufeff" + text.replace("\n", "\r\n")))
    assert (found.mode, found.limits.value_bytes_max, found.node(1).client) == ("raft", 1_572_864, ("a", 1))


@pytest.mark.parametrize("data", ["~/kv", "$HOME/kv", "${HOME}/kv", "home/kv "])
def test_data_is_expanded_unless_it_exists_literally(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data: str
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    from_file = config.load(written(tmp_path, TEXT + f'data = "{data}"')).node(1)
    nodes = [from_file, config.override(from_file, {"data": data})]
    for node in nodes:
        assert node.data.absolute() == tmp_path / "home/kv"
        assert not node.data_setting.expand().warning
    (tmp_path / data).mkdir(parents=True)
    assert from_file.data.absolute() == tmp_path / "home/kv", "an empty directory does not hide moved data"
    (tmp_path / data / "paxoskv.db").touch()
    for node in nodes:
        assert node.data.absolute() == tmp_path / data
        assert "literal name" in node.data_setting.expand().warning


def test_an_unset_variable_stops_only_the_node_that_uses_it(tmp_path: Path) -> None:
    found = config.load(written(tmp_path, GOOD.replace("/var/lib", "$NO_SUCH_VOLUME")))
    (tmp_path / "$NO_SUCH_VOLUME/emptied").mkdir(parents=True)
    assert found.node(7).data == tmp_path / "node-7"
    assert config.override(found.node(1), {"data": "/kv"}).data == Path("/kv")
    with pytest.raises(ConfigurationError, match=r"node 1 .* \$NO_SUCH_VOLUME"):
        found.node(1).data_setting.expand()


def test_a_dollar_sign_in_an_existing_parent_is_not_a_variable(tmp_path: Path) -> None:
    (tmp_path / "a$share").mkdir()
    (tmp_path / "a$share/other").touch()
    assert config.load(written(tmp_path, TEXT + 'data = "a$share/kv"')).node(1).data == tmp_path / "a$share/kv"


@pytest.mark.parametrize(("setting", "seconds"), [('"100ms"', 0.1), ("0.05", 0.05), ("2", 2), ('" 1.5 s"', 1.5)])
def test_the_election_timeout_is_a_duration(tmp_path, setting, seconds):
    text = f'cluster = "c"\nmode = "raft"\nelection_timeout = {setting}\n{ONE}'
    assert config.load(written(tmp_path, text)).election_s == seconds


@pytest.mark.parametrize("setting", ["400", '"49ms"', "0", "-1", "nan", "inf", '"soon"', "true", "[1]"])
def test_an_unusable_election_timeout_is_refused(tmp_path, setting):
    message = refusal(tmp_path, f'cluster = "c"\nmode = "raft"\nelection_timeout = {setting}\n{ONE}')
    assert "'election_timeout'" in message
    assert '"100ms"' in message


def test_paxos_mode_refuses_an_election_timeout(tmp_path):
    assert "no elections" in refusal(tmp_path, f'cluster = "c"\nelection_timeout = 1\n{ONE}')


def test_lease_reads_are_refused_with_an_election_timeout(tmp_path):
    """A follower with a shorter timeout would vote for another leader during the lease."""
    path = written(tmp_path, f'cluster = "c"\nmode = "raft"\nelection_timeout = 1\n{ONE}')
    with pytest.raises(ConfigurationError, match="stale reads"):
        MODES["raft"].build(config.load(path), 1, config.Options(lease_reads=True), None)


def test_a_setting_that_was_appended_to_the_file_is_told_where_it_belongs(tmp_path):
    assert "top of the file" in refusal(tmp_path, f'cluster = "c"\nmode = "raft"\n{ONE}\nelection_timeout = 1\n')
