"""Real clusters of both modes behave as wire-format.md says, towards a client that knows only the page."""

import asyncio
import binascii
import json
import os
import random
import re
import signal
import ssl
import zlib

import msgpack
import pytest
from harness.manual import code_blocks
from harness.waiting import eventually
from harness.wire_page import (
    FRAME_TYPES,
    KINDS,
    PAGE,
    POLL_ACTIONS,
    PageClient,
    build,
    parse,
    request,
    table,
)

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare
from paxoskv.tools.local.secure import SecureSetup

pytestmark = pytest.mark.cluster("paxos", "raft")

MODES = ["paxos", "raft"]
HOUR_MS = 3_600_000


@pytest.fixture
def kv(cluster):
    with PageClient(cluster.endpoints[0]) as client:
        client.hello = client.shake_hands()
        yield client


@pytest.fixture
def other(cluster):
    with PageClient(cluster.endpoints[1]) as client:
        client.shake_hands()
        yield client


@pytest.fixture
def key(request):
    return request.node.name.encode() + b"/"


def time_of(kv):
    return kv.ask("PING", "PING reply").wall_ms


def outcome(answer):
    return answer.status, answer.value


# The examples.


def test_the_minimal_client_prints_what_its_comments_say(cluster, capsys):
    client, usage = code_blocks(PAGE, "python")
    assert re.findall(r"^(?:import|from) (\w+)", client + usage, re.M) == ["socket", "msgpack"]
    client = client.replace("timeout=10", "timeout=60").replace("5000]", "30_000]")  # For a stalled machine.
    exec(client + usage.replace("7401", cluster.endpoints[0].rsplit(":", 1)[1]), {})
    assert capsys.readouterr().out.splitlines() == re.findall(r"# (.*)", usage)


def annotated_frames():
    """Yield the title of each frame of the annotated exchange, and the bytes and annotation of each line."""
    (exchange,) = [block for block in code_blocks(PAGE, "text") if block.startswith("Client: ")]
    for frame in exchange.split("\n\n"):
        pieces = re.findall(r"^  (\w\w(?: \w\w)*)  +(.+)((?:\n  \w\w(?: \w\w)*$)*)", frame, re.M)
        yield frame.splitlines()[0], [(bytes.fromhex(first + rest), note) for first, note, rest in pieces]


def encoded_pieces(value):
    if isinstance(value, list):
        return [msgpack.Packer().pack_array_header(len(value)), *(p for each in value for p in encoded_pieces(each))]
    return [msgpack.packb(value)]


def test_the_annotations_say_what_the_bytes_hold():
    frames = list(annotated_frames())
    assert len(frames) == 3
    for _, ((length, length_note), *lines) in frames:
        assert int.from_bytes(length, "big") == sum(len(data) for data, _ in lines) == int(length_note.split()[2])
        for data, note in lines:
            if note.startswith("array of"):
                assert data == msgpack.Packer().pack_array_header(int(re.search(r"\d+", note)[0]))
            else:
                text = note.removesuffix(" *").split(" = ")[1]
                value = None if text == "nil" else text[5:-1].encode() if text[:3] == "bin" else json.loads(text)
                assert data == msgpack.packb(value)


def test_a_node_answers_the_annotated_bytes_with_the_annotated_bytes(cluster):
    with PageClient(cluster.endpoints[0]) as client:
        for title, lines in annotated_frames():
            sender, name = title.split(": ")
            if sender == "Client":
                client.socket.sendall(b"".join(data for data, _ in lines))
                continue
            while msgpack.unpackb(body := client.read_body())[0] != FRAME_TYPES[name]:
                pass
            pieces = encoded_pieces(msgpack.unpackb(body))
            assert b"".join(pieces) == body
            for piece, (data, note) in zip(pieces, lines[1:], strict=True):
                if note.endswith("*"):
                    assert type(msgpack.unpackb(piece)) is type(msgpack.unpackb(data))
                else:
                    assert piece == data, note


# Connecting.


def test_the_first_byte_selects_the_protocol(cluster):
    with PageClient(cluster.endpoints[0]) as redis, PageClient(cluster.endpoints[0]) as tls:
        redis.socket.sendall(b"PING\r\n")
        assert redis.input.readline() == b"+PONG\r\n"
        tls.socket.sendall(b"\x16")
        assert "TLS" in tls.receive("GOODBYE").reason


def test_the_handshake_settles_on_what_both_sides_support(cluster):
    with PageClient(cluster.endpoints[0]) as newer, PageClient(cluster.endpoints[0]) as too_new:
        hello = newer.shake_hands(newest_version=99, capabilities=["watch", "not-yet-invented"])
        assert (hello.version, hello.capabilities, hello.cluster) == (4, ["watch"], cluster.config.cluster)
        too_new.send("HELLO", newest_version=99, oldest_version=98)
        assert "version" in too_new.receive("GOODBYE").reason


def test_a_node_serves_only_clients_that_pin_its_own_cluster_id(cluster, kv, key):
    for cluster_id, status in [(kv.hello.cluster_id, 0), ("0" * 32, 16)]:
        with PageClient(cluster.endpoints[1]) as client:
            assert client.shake_hands(cluster_id=cluster_id).cluster_id == kv.hello.cluster_id
            assert (client.run("get", key).status, scan(client, key).status, client.call("map")[0]) == (status,) * 3


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.real_start
def test_a_secure_node_needs_tls_and_a_login_and_announces_its_shutdown(mode, tmp_path):
    cluster = LocalCluster(prepare(tmp_path, 1, free_base_port(1), mode, secure=True))
    setup = SecureSetup(cluster.config, tmp_path / "client.env")
    setup.issue_certificates()
    cluster.start_all()
    try:
        asyncio.run(setup.add_admin())
        variables = setup.read_environment()
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(variables["PAXOSKV_TLS_CA"])
        with PageClient(cluster.endpoints[0]) as plain:
            plain.send("HELLO", newest_version=4)
            assert "TLS" in plain.receive("GOODBYE").reason
        with PageClient(cluster.endpoints[0], tls) as kv:
            kv.shake_hands()
            assert time_of(kv) > 0
            refused = kv.run("get", b"k"), scan(kv, b"k"), kv.ask("STATUS", "REPLY")
            assert [reply.status for reply in refused] == [24] * 3
            assert kv.call("watch", poll(os.urandom(16), b"k"))[0] == 24
            assert kv.ask("COMMAND", "COMMAND reply", name="raft-transfer", argument=1).error
            user, password = variables["PAXOSKV_USER"], variables["PAXOSKV_PASSWORD"]
            assert kv.call("login", build("Login", user=user, password="wrong"))[0] == 24
            assert kv.call("login", build("Login", user=user, password=password)) == (0, None)
            assert kv.run("put", b"k", b"v").status == 0

            watch_id = os.urandom(16)
            next_batch(kv, watch_id, b"unchanged")
            kv.start_call("watch", poll(watch_id, b"unchanged"))
            time_of(kv)
            cluster.signal(1, signal.SIGTERM)
            while (status := kv.receive("REPLY").status) in (0, 18):  # A poll may also end without a change.
                kv.start_call("watch", poll(watch_id, b"unchanged"))
            assert status == 19
            kv.receive("LEAVING")
    finally:
        cluster.stop_all()


def test_a_call_fails_with_a_message(kv):
    assert kv.call("login", build("Login", user="nobody", password="secret"))[0] == 24
    for name, payload in [("no-such-call", None), ("login", 7)]:
        status, message = kv.call(name, payload)
        assert (status, name in message) == (16, True)


# Operations.

# Kind, argument and other fields; then the status, result and new value for a key that holds "10" and an absent key.
OPERATIONS = [
    ("get", None, {}, (0, b"10", b"10"), (0, None, None)),
    ("put", b"v", {}, (0, None, b"v"), (0, None, b"v")),
    ("delete", None, {}, (0, None, None), (1, None, None)),
    ("cas", b"v", {"condition": b"10"}, (0, None, b"v"), (2, None, None)),
    ("cas", b"v", {}, (2, b"10", b"10"), (0, None, b"v")),
    ("incr", -3, {}, (0, 7, b"7"), (0, -3, b"-3")),
    ("append", b"v", {}, (0, 3, b"10v"), (0, 1, b"v")),
    ("swap", b"v", {}, (0, b"10", b"v"), (0, None, b"v")),
    ("expire", None, {"lifetime_ms": HOUR_MS}, (0, None, b"10"), (1, None, None)),
    ("take", None, {}, (0, b"10", None), (1, None, None)),
    ("renew", None, {"expiry": 0}, (0, b"10", b"10"), (1, None, None)),
    ("setrange", (1).to_bytes(8, "big") + b"v", {}, (0, 2, b"1v"), (0, 2, b"\0v")),
    ("incrfloat", b"1.5", {}, (0, b"11.5", b"11.5"), (0, b"1.5", b"1.5")),
]


@pytest.mark.parametrize("in_transaction", [False, True])
def test_every_operation_has_the_documented_effect_and_result(kv, key, in_transaction):
    assert {row[0] for row in OPERATIONS} == set(KINDS) - {"transaction", "check"}
    for kind, argument, fields, if_present, if_absent in OPERATIONS:
        for prepare_key, expected in [(("put", key, b"10"), if_present), (("delete", key), if_absent)]:
            before = kv.run(*prepare_key)
            if in_transaction:
                (answer,) = transact(kv, [action(kind, key, argument=argument, **fields)])[1].results
            else:
                answer = kv.run(kind, key, argument, **fields)
            after = kv.run("get", key)
            assert (*outcome(answer), after.value) == expected, kind
            assert (answer.version, answer.expires_at) == (after.version, after.expires_at)
            assert (after.version == 0) == (after.value is None)
            if after.value is not None:
                assert (after.version > before.version) == (kind != "get" and answer.status == 0)


def test_a_failed_operation_reports_the_key_as_it_was_found(kv, key):
    for value, kind, argument, status in [
        (b"text", "incr", 1, 3),
        (b"1", "incr", 2**63 - 1, 4),
        (b"1", "setrange", kv.hello.value_bytes_max.to_bytes(8, "big") + b"v", 5),
        (b"text", "incrfloat", b"1", 6),
        (b"1", "incrfloat", b"inf", 7),
    ]:
        stored = kv.run("put", key, value, lifetime_ms=HOUR_MS)
        answer = kv.run(kind, key, argument)
        assert outcome(answer) == (status, value)
        assert (answer.version, answer.expires_at) == (stored.version, stored.expires_at)


def test_conditions_hold_in_the_documented_states(kv, key):
    sooner, expiry, later = (time_of(kv) + hours * HOUR_MS for hours in (1, 2, 3))
    states = {"absent": None, "lasting": 0, "sooner": sooner, "later": later}
    for condition, expected in {
        b"v": ["lasting", "sooner", "later"],
        b"other": [],
        0: ["absent"],
        -1: ["lasting", "sooner", "later"],
        -2: ["absent", "lasting"],
        -3: ["sooner", "later"],
        -4: ["sooner"],
        -5: ["absent", "lasting", "later"],
        -6: ["later"],
    }.items():
        for state, old_expiry in states.items():
            kv.run("delete", key) if old_expiry is None else kv.run("put", key, b"v", expiry=old_expiry)
            status = kv.run("put", key, b"new", condition=condition, expiry=expiry).status
            assert status == (0 if state in expected else 2), (condition, state)


def test_expiry_is_set_kept_and_removed(kv, key):
    answer = kv.run("put", key, b"1", lifetime_ms=HOUR_MS)
    assert answer.left_ms == pytest.approx(HOUR_MS, rel=0.1)
    assert answer.expires_at == pytest.approx(time_of(kv) + HOUR_MS, abs=HOUR_MS / 10)
    at = answer.expires_at
    for kind, argument, fields, expected in [
        ("put", b"1", {}, 0),
        ("cas", b"1", {"condition": b"1"}, 0),
        ("swap", b"1", {}, 0),
        ("incr", 1, {}, at),
        ("put", b"1", {"expiry": -1}, at),
        ("incr", 1, {"expiry": 0}, 0),
    ]:
        kv.run("put", key, b"1", expiry=at)
        assert kv.run(kind, key, argument, **fields).expires_at == expected


def test_the_requests_of_a_frame_succeed_or_fail_independently(kv, key):
    requests = [request("incr", key, 1, id=number) for number in range(20)]
    requests += [
        request("get", b"", id=20),
        request("get", b"k" * (kv.hello.key_bytes_max + 1), id=21),
        request("put", key, bytes(kv.hello.value_bytes_max + 1), id=2**32 - 1),
    ]
    kv.send("REQUESTS", requests=requests)
    answers = []
    while len(answers) < len(requests):
        answers += kv.receive("ANSWERS").answers
    assert sorted(answer.value for answer in answers if answer.status == 0) == list(range(1, 21))
    assert {answer.id: answer.status for answer in answers if answer.status} == {20: 16, 21: 16, 2**32 - 1: 16}


def test_a_malformed_request_ends_the_connection_and_its_frame_does_not_run(cluster, kv, key):
    for malformed in [
        [2, KINDS["get"], "a str", None, None, 1000],
        [2, 99, key, None, None, 1000],
        [2, KINDS["put"], key, b"v", None, 1000, 2e12],
        request("put", key, 7),
        request("get", key, condition=3),
        request("cas", key, b"v", condition=1),
        request("put", key, b"v", condition=-4),
        request("put", key, b"v", expiry=0, lifetime_ms=1),
        request("take", key, lifetime_ms=1),
        request("expire", key),
        request("renew", key, expiry=-1),
        request("get", key, timeout_ms=0),
    ]:
        with PageClient(cluster.endpoints[0]) as client:
            client.shake_hands()
            client.send_array([FRAME_TYPES["REQUESTS"], [request("put", key, b"v", id=1), malformed]])
            assert client.receive("GOODBYE").reason
            assert client.input.read() == b""
    assert outcome(kv.run("get", key)) == (0, None)


def test_an_oversized_frame_ends_the_connection(kv):
    limit = 2 * kv.hello.value_bytes_max + 2**20
    kv.socket.sendall((limit + 1).to_bytes(4, "big"))
    assert f"the limit is {limit}" in kv.receive("GOODBYE").reason


# Operation ids.


def copies(timestamp):
    """Return `retry` for the first copy of a new write, and for its other copies."""
    serial = random.SystemRandom().getrandbits(79)

    def encode(**parts):
        return b"".join(parts[part].to_bytes(int(size), "big") for size, part, _ in table("Bytes") if size.isdigit())

    return [encode(timestamp=timestamp, serial=serial, resent=resent) for resent in (0, 1)]


@pytest.mark.parametrize("resend_overtakes", [False, True])
def test_all_copies_of_a_write_get_its_one_result(kv, other, key, resend_overtakes):
    early, late = sorted(copies(time_of(kv)), reverse=resend_overtakes)
    answers = kv.run("incr", key, 1, retry=early), other.run("incr", key, 1, retry=late)
    assert [outcome(answer) for answer in answers] == [(0, 1), (0, 1)]
    assert answers[0].version == answers[1].version == kv.run("get", key).version


def test_a_write_can_acknowledge_an_earlier_one_and_a_read_takes_no_id(kv, key):
    first, second, third = (copies(time_of(kv))[0] for _ in range(3))
    assert outcome(kv.run("incr", key, 1, retry=first)) == (0, 1)
    assert outcome(kv.run("incr", key, 1, retry=second + first[:16])) == (0, 2)
    assert kv.run("incr", key, 1, retry=third + second[:16] * 513).status == 16
    assert kv.run("get", key, retry=third).status == 16


def test_a_refused_timestamp_comes_with_one_that_works(kv, key):
    refusal = kv.run("incr", key, 1, retry=copies(time_of(kv) + HOUR_MS)[0])
    assert refusal.status == 20
    assert outcome(kv.run("incr", key, 1, retry=copies(max(refusal.expires_at, refusal.version + 1))[0])) == (0, 1)


def test_a_resend_gets_only_the_status_of_a_large_result(kv, other, key):
    large = bytes(100)
    kv.run("put", key, large)
    for kind, status in [("cas", 2), ("swap", 0)]:
        first, resend = copies(time_of(kv))
        assert outcome(kv.run(kind, key, b"v", retry=first)) == (status, large)
        assert outcome(other.run(kind, key, b"v", retry=resend)) == (33, bytes([status]))


# Scans.


def scan(kv, prefix, **fields):
    end = prefix[:-1] + bytes([prefix[-1] + 1])
    return kv.ask("SCAN", "PAGE", **{"start": prefix, "end": end, "keys_only": False, "timeout_ms": 30_000, **fields})


@pytest.mark.parametrize("keys_only", [False, True])
def test_a_scan_continues_on_any_node(kv, other, key, keys_only):
    versions = {key + name: kv.run("put", key + name, b"v").version for name in (b"a", b"b", b"c", b"d", b"e")}
    kv.run("put", key[:-1] + b"0", b"at the end of the range")
    pages = [scan(kv, key, keys_only=keys_only, limit=2)]
    while pages[-1].cursor is not None:
        pages.append(scan(other, key, keys_only=keys_only, limit=2, cursor=pages[-1].cursor))
    assert all(page.status == 0 and len(page.items) <= 2 for page in pages)
    found = [(item.key, item.value, item.version) for page in pages for item in page.items]
    assert found == [(name, None if keys_only else b"v", version) for name, version in versions.items()]
    for wrong in [{"cursor": pages[0].cursor, "end": None}, {"limit": 0}, {"timeout_ms": 0}]:
        page = scan(kv, key, **wrong)
        assert (page.status, page.reason.decode() != "") == (16, True)


# Transactions.


def action(kind, key, **fields):
    return build("Action", kind=KINDS[kind], key=key, **fields)


def transact(kv, actions, retry=b"", **fields):
    argument = msgpack.packb(build("Transaction", actions=actions, **fields))
    answer = kv.run("transaction", min(parse("Action", each).key for each in actions), argument, retry=retry)
    assert answer.status < 16, answer
    return answer.status, parse("Outcome", msgpack.unpackb(answer.value))


def test_a_transaction_needs_no_negotiation_but_a_valid_hold(cluster, key):
    with PageClient(cluster.endpoints[0]) as client:
        assert not client.shake_hands(capabilities=[]).capabilities
        for hold, begins, status in [
            (0, False, 0),
            (2**63 - 1, True, 0),
            (0, True, 16),
            (-1, False, 16),
            (None, False, 16),
        ]:
            argument = msgpack.packb([[[KINDS["get"], key]], True, hold, begins])
            assert client.run("transaction", key, argument).status == status


def test_a_transaction_commits_once_and_its_checks_see_the_earlier_state(kv, other, key):
    a, b = key + b"a", key + b"b"
    actions = [action("incr", b, argument=5), action("check", b, condition=0), action("get", b), action("delete", a)]
    for client, retry in zip((kv, other), copies(time_of(kv)), strict=True):
        status, done = transact(client, actions, retry)
        assert (status, done.failed) == (0, None)
        assert [outcome(result) for result in done.results] == [(0, 5), (0, None), (0, b"5"), (1, None)]
    assert transact(kv, [action("incr", b, argument=1)], wants_results=False)[1].results == []
    assert kv.run("get", b).value == b"6"


def test_a_failed_transaction_names_the_action_and_changes_nothing(kv, key):
    version = kv.run("put", key, b"1").version
    status, done = transact(kv, [action("put", key, argument=b"text"), action("incr", key, argument=1)])
    assert (status, done.failed, [(each.value, each.version) for each in done.results]) == (3, 1, [(b"1", version)])
    assert kv.run("transaction", key, b"malformed").status == 16
    assert kv.run("get", key).version == version


def test_a_hold_carries_over_to_the_commit(kv, key):
    a, b, hold = key + b"a", key + b"b", random.randrange(1, 2**62)
    for name in (a, b):
        kv.run("put", name, b"old")
    reads = [action("get", a), action("check", b)]
    _, held = transact(kv, reads, wants_results=True, hold=hold, begins_hold=True, holds_only_if_needed=False)
    assert (held.is_held, held.results[0].value) == (True, b"old")
    writes = [action("check", a, condition=held.results[0].version), action("put", b, argument=b"new")]
    assert transact(kv, writes, wants_results=True, hold=hold)[0] == 0
    assert kv.run("get", b).value == b"new"


# Watches.


def poll(watch_id, key, name="wait", is_prefix=False, cursor=b""):
    return build("Poll", watch_id=watch_id, key=key, is_prefix=is_prefix, action=POLL_ACTIONS[name], cursor=cursor)


def next_batch(kv, *arguments, **fields):
    for _ in range(10):  # A watch's reads have a short timeout, which a loaded machine can exceed.
        status, result = kv.call("watch", poll(*arguments, **fields))
        if status != 18:
            break
    if status:
        pytest.fail(f"the watch failed with status {status}: {result}")
    return parse("Batch", result)


def test_a_key_is_watched_confirmed_cancelled_and_closed(kv, other, key):
    watch_id = os.urandom(16)
    assert [(item.key, item.value, item.version) for item in next_batch(kv, watch_id, key).items] == [(key, None, 0)]
    version = other.run("put", key, b"v").version
    eventually(lambda: [item.version for item in next_batch(kv, watch_id, key).items] == [version])
    eventually(lambda: (batch := next_batch(kv, watch_id, key, "confirm")).is_current and not batch.items)

    waiting = kv.start_call("watch", poll(watch_id, key))
    kv.send("CANCEL", id=waiting)
    closing = kv.start_call("watch", poll(watch_id, key, "close"))
    while (reply := kv.receive("REPLY")).id != closing:
        assert reply.id == waiting  # It was already on the way.
    assert (reply.status, msgpack.unpackb(reply.payload)) == (0, None)
    assert [item.version for item in next_batch(kv, watch_id, key).items] == [version]


def test_the_documented_steps_follow_a_prefix_across_nodes(kv, other, key):
    known, unlisted, cursor = {}, set(), b""

    def follow(client, watch_id, expected):
        nonlocal unlisted, cursor
        while known != expected:
            batch = next_batch(client, watch_id, key, is_prefix=True, cursor=cursor)
            cursor = batch.cursor
            if batch.begins_scan:
                unlisted = set(known)
            for item in batch.items:
                unlisted.discard(item.key)
                known[item.key] = item.version
            if batch.ends_scan and not batch.unread:
                known.update(dict.fromkeys(unlisted, 0))
            for name in [name for name, version in known.items() if not version]:
                del known[name]

    # These values do not fit into one batch.
    stored = {key + name: kv.run("put", key + name, bytes(200_000)).version for name in (b"a", b"b", b"c")}
    first_id = os.urandom(16)
    follow(kv, first_id, stored)
    for client, watch_id, deleted in [(kv, first_id, key + b"a"), (other, os.urandom(16), key + b"b")]:
        kv.run("delete", deleted)
        del stored[deleted]
        stored[key + b"c"] = kv.run("put", key + b"c", deleted).version
        follow(client, watch_id, stored)
        assert known == stored


# Routing and administration.


def test_the_map_lists_the_members(cluster, kv):
    found = parse("Map", msgpack.unpackb(kv.call("map")[1]))
    assert [member.client for member in found.members] == cluster.endpoints
    assert (found.epoch, found.replicas, found.ranges[0].new) == (kv.hello.map_epoch, 0, [1, 2, 3])


def test_the_documented_steps_find_the_home_of_a_key(shared_cluster):
    with PageClient(shared_cluster("sharded").endpoints[0]) as kv:
        kv.shake_hands()
        encoded = kv.call("map")[1]
    ranges, placement = parse("Map", msgpack.unpackb(encoded)).ranges, Placement(ClusterMap.decode(encoded))
    assert len(ranges) > 1
    for key in [form % number for form in (b"%d", b"a{%d}{b}", b"{}{%d}", b"}{%d") for number in range(50)]:
        tag = re.search(rb"\{([^}]*)\}", key)
        slot = binascii.crc_hqx(tag[1] if tag and tag[1] else key, 0) % 16_384
        replicas = [each.new for each in ranges if each.start <= slot][-1]
        assert replicas[zlib.crc32(key) % len(replicas)] == placement.home(key)


def test_a_raft_node_names_the_leader_which_accepts_a_transfer(shared_cluster):
    cluster = shared_cluster("raft")

    def hint_leads_to_the_leader():
        with PageClient(cluster.endpoints[0]) as kv:
            kv.shake_hands()
            while not (node := kv.receive("WRITES_TO").node):
                pass
        with PageClient(cluster.endpoints[node - 1]) as leader:
            assert leader.shake_hands().node == node
            return leader.ask("COMMAND", "COMMAND reply", name="raft-transfer", argument=node).error == ""

    eventually(hint_leads_to_the_leader)


def test_a_node_reports_its_status_and_takes_known_faults_and_commands(kv):
    assert json.loads(kv.ask("STATUS", "STATUS reply").json)["cluster_id"] == kv.hello.cluster_id
    assert kv.ask("FAULT", "FAULT reply", name="disk-stall", argument=False).error == ""
    assert kv.ask("FAULT", "FAULT reply", name="clock-jump", argument=0.001).error == ""
    assert "unknown" in kv.ask("FAULT", "FAULT reply", name="flood", argument=True).error
    assert "unknown" in kv.ask("COMMAND", "COMMAND reply", name="flood").error
