"""What each route does, in both modes, through nodes that are not replicas, and through gateways."""

import random
import uuid
from urllib.parse import quote

import pytest
from harness.gateways import GatewayCluster
from harness.waiting import eventually

from paxoskv.core.limits import Retention

pytestmark = pytest.mark.cluster(
    "paxos", "raft", "sharded", "gateway", "raft-gateway", "sharded-gateway", private=True, api=True
)


def new_id(api):
    return {"Idempotency_Key": api("GET id").body.decode()}


def test_a_value_is_served_as_inert_bytes_with_its_version(api, other, kv):
    value = b"<script>" + bytes(range(256))
    written = api("PUT kv/page.html", value, Content_Type="text/html")
    read, version = other("GET kv/page.html"), kv.get("page.html").version
    assert (written.status, read.status, read.body) == (204, 200, value)
    assert written.headers["ETag"] == read.headers["ETag"] == f'"{version}"'
    names = ("Content-Type", "X-Content-Type-Options", "Cache-Control", "Paxoskv-Version")
    assert [read.headers[name] for name in names] == ["application/octet-stream", "nosniff", "no-store", str(version)]
    assert api("HEAD kv/page.html").headers["Content-Length"] == str(len(value))
    assert (api("PUT kv/page.html", b"").status, api("GET kv/page.html")[::2]) == (204, (200, b""))
    assert [api("DELETE kv/page.html").status for _ in range(2)] == [204, 404]
    absent = api("GET kv/page.html")
    assert (absent.error, absent.headers["Paxoskv-Version"], absent.headers["ETag"]) == (
        (404, "absent", True),
        "0",
        None,
    )


def test_any_key_round_trips_and_no_path_is_normalized(api, kv):
    rng = random.Random(1)
    keys = [
        b".",
        b"..",
        b"a/../b",
        b"//a//",
        b"%2F",
        b"%",
        b"a b+c",
        b"?x=1#y",
        "é".encode(),
        b"\xff\x00\r\n",
        b"\xfe" * 1024,
    ]
    keys += [bytes(rng.choices(b"./%?+\\\x80a;", k=rng.randint(3, 8))) for _ in range(20)]
    for number, key in enumerate(keys):
        assert api(f"PUT kv/{quote(key)}", b"%d" % number).status == 204
        reads = [api(f"GET kv/{form}").body for form in (quote(key, safe=""), f"?key={quote(key, safe='')}")]
        assert reads == [kv.get(key).value] * 2 == [b"%d" % number] * 2


def test_preconditions_guard_writes_and_reads(api, other):
    assert api("PUT kv/cas", b"0", If_Match="*").error == (412, "condition-failed", True)
    first = api("PUT kv/cas", b"1", If_None_Match="*")
    assert (first.status, api("PUT kv/cas", b"0", If_None_Match="*").status) == (201, 412)
    old, new = first.headers["ETag"], other("PUT kv/cas", b"2", If_Match=first.headers["ETag"]).headers["ETag"]
    for line in ("PUT kv/cas", "DELETE kv/cas", "POST incr/cas", "GET kv/cas"):
        stale = api(line, If_Match=old)
        assert (stale.status, stale.headers["ETag"], f'"{stale.json["version"]}"') == (412, new, new)
    assert [api("GET kv/cas", If_None_Match=tag)[::2] for tag in (old, new)] == [(200, b"2"), (304, b"")]
    assert api("DELETE kv/cas", If_Match=new).status == 204
    assert api("PUT kv/cas", b"3", If_Match="0").status == 201


def test_entity_tags_are_compared_as_rfc_9110_says(api):
    for headers, read, write in [
        ({"If_Match": f'"a,b", ,"V","{2**63}"'}, 200, 204),
        ({"If_Match": '"1", "other"'}, 412, 412),
        ({"If_Match": 'W/"V"'}, 412, 412),
        ({"If_None_Match": '"1", W/"V"'}, 304, 412),
        ({"If_None_Match": '"other"'}, 200, 204),
        ({"If_Match": "*", "If_None_Match": '"1"'}, 200, 204),
        ({"If_Match": '"V"', "If_None_Match": "*"}, 304, 412),
    ]:
        version = api("PUT kv/tags", b"old").headers["Paxoskv-Version"]
        sent = {name: text.replace("V", version) for name, text in headers.items()}
        assert (api("GET kv/tags", **sent).status, api("PUT kv/tags", b"new", **sent).status) == (read, write), sent
        assert api("GET kv/tags").body == (b"new" if write == 204 else b"old")


def test_a_repeat_with_a_list_of_tags_gets_the_first_answer_after_the_key_has_changed(api, other):
    for name, tags, status in [
        ("If_Match", f'"V", "{2**63}"', 204),
        ("If_None_Match", '"1", "2"', 204),
        ("If_None_Match", '"1", "V"', 412),
    ]:
        for old in (b"short", bytes(100)):  # A failed attempt's result is kept without a long value.
            version = api("PUT kv/listed", old).headers["Paxoskv-Version"]
            headers = {name: tags.replace("V", version)} | new_id(api)
            first = api("PUT kv/listed", b"mine", **headers)
            api("PUT kv/listed", b"later")
            second = other("PUT kv/listed", b"mine", **headers)
            assert (first.status, second.status, second.headers["ETag"]) == (status, status, first.headers["ETag"])
            assert api("GET kv/listed").body == b"later"


def test_ttls_and_counters(api, kv):
    eventually(lambda: api("PUT kv/timed?ttl=1h", b"1").status == 204)  # A new cluster may not know the time yet.
    api("PUT kv/timed?keep_ttl=true", b"2")
    assert api("POST incr/timed?by=-5").body == b"-3"
    assert 3000 < float(api("GET kv/timed").headers["Paxoskv-TTL"]) < 3610
    api("POST incr/timed?ttl=100")
    assert 0 < kv.ttl("timed") < 110
    api("PUT kv/timed", b"text")
    assert "Paxoskv-TTL" not in api("GET kv/timed").headers
    assert api("POST incr/timed").error == (409, "not-an-integer", True)


def test_pages_list_a_prefix_once_across_deleted_keys(api, kv):
    keys = [b"p +/%02d\xff" % number for number in range(30)]
    kv.put_many(dict.fromkeys([b"p +", b"p +0", *keys], b"v"))
    kv.delete_many(keys[5:22])
    path, pages = "/v1/keys?prefix=p+%2B/&limit=4&keys_only=true", []
    while path:
        page = api(f"GET {path.removeprefix('/v1/')}").json
        pages.append(page["items"])
        path = page["next"]
    assert [len(page) in range(1, 5) for page in pages[:-1]] == [True] * (len(pages) - 1)
    assert [item["version"] for page in pages for item in page] == [str(each.version) for each in kv.scan("p +/")]
    assert set(pages[0][0]) == {"key_base64", "version"}
    assert api("GET keys?prefix=p+%2B/&start=q").json == {"items": [], "next": None}


def test_a_transaction_applies_all_actions_or_none(api, kv):
    actions = [{"op": "incr", "key": "t/a"}, {"op": "check", "key": "t/b", "exists": False}]
    actions += [{"op": "put", "key": "t/b", "value_base64": "/w=="}, {"op": "get", "key": "t/b"}]
    results = api("POST txn", actions).json["results"]
    assert (results[0]["value"], results[3]["value_base64"]) == (1, "/w==")
    assert results[3]["version"] == str(kv.get("t/b").version)
    failed = api("POST txn", actions)
    assert (failed.error, failed.json["action"], failed.json["key"]) == ((409, "condition-failed", True), 1, "t/b")
    assert (kv.get("t/a").value, api("POST txn", []).json) == (b"1", {"results": []})
    assert "action 0: " in api("POST txn", [{"op": "put", "key": "a"}]).json["message"]


def test_a_read_waits_until_the_version_differs(cluster, api, other, kv):
    def watch_count():
        counts = [node["watches"] for node in kv.status()]
        return sum(counts) if isinstance(cluster, GatewayCluster) else counts[0]  # A gateway may watch on any node.

    for change, expected in (("PUT kv/watched", 200), ("DELETE kv/watched", 404)):
        version = api("GET kv/watched").headers["Paxoskv-Version"]
        assert api(f"GET kv/watched?changed_from={version}&wait=50ms").headers["Paxoskv-Version"] == version
        api.send(f"GET kv/watched?changed_from={version}&wait=1h")
        eventually(watch_count)
        other(change)
        assert api.receive().status == expected
    assert api("GET kv/watched?changed_from=1&wait=1h").status == 404
    api.send("GET kv/watched?changed_from=0&wait=1h")
    eventually(watch_count)
    api.close()
    eventually(lambda: not watch_count())


def test_a_repeat_through_another_node_gets_the_first_answer(api, other, kv):
    def twice(line, body=None, **headers):
        headers |= new_id(api)
        return [each(line, body, **headers) for each in (api, other)]

    assert [each.body for each in twice("POST incr/once")] == [b"1", b"1"]
    assert [each.status for each in twice("PUT kv/long", bytes(100), If_None_Match="*")] == [201, 201]
    assert [each.status for each in twice("PUT kv/long", b"", If_None_Match="*")] == [412, 412]
    first, second = twice("POST txn", [{"op": "incr", "key": "once"}, {"op": "incr", "key": "twin"}])
    assert first[::2] == second[::2]
    assert [each.status for each in twice("DELETE kv/twin")] == [204, 204]

    kv.put("long", bytes(3000))
    first, second = twice("POST txn", [{"op": "incr", "key": "once"}, {"op": "get", "key": "long"}])
    assert (first.status, second.error) == (200, (500, "value-unavailable", False))
    assert kv.get("once").value == b"3"
    first, second = twice("POST txn", [{"op": "delete", "key": "twin"}, {"op": "get", "key": "long"}])
    assert (first.status, second.status in (200, 422), "condition" in second.body.decode()) == (200, True, False)


def test_a_repeat_is_not_applied_after_its_result_is_gone_or_for_another_write(api, other, kv):
    headers = new_id(api)
    assert api("POST incr/old", **headers).body == b"1"
    assert api("PUT kv/old", b"other", **headers).error == (422, "bad-request", True)
    for _ in range(Retention().entries + 1):
        other("POST incr/old?by=0", **new_id(other))
    late = api("POST incr/old", **headers)
    assert (late.error, late.headers["Retry-After"]) == ((500, "outcome-unknown", False), None)
    assert kv.get("old").value == b"1"
    assert "version 7" in api("POST incr/old", Idempotency_Key=str(uuid.uuid4())).json["message"]
    assert uuid.UUID(headers["Idempotency_Key"]).version == 7


def test_only_a_gateway_serves_the_lock_route(cluster, api, kv):
    reply = api("POST lock/served?ttl=1h")
    if isinstance(cluster, GatewayCluster):
        assert (reply.status, reply.json["token"]) == (200, str(kv.get("served").version))
    else:
        assert (reply.error, kv.get("served").value) == ((404, "bad-request", True), None)
        assert "paxoskv gateway" in reply.json["message"]
