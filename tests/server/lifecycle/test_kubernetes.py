"""What a pod concludes from the answers of an API server. tests/kubernetes asks a real one."""

import ssl
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from aiohttp import test_utils, web

from paxoskv.core.address import Address
from paxoskv.server.lifecycle import kubernetes
from paxoskv.wire.security.certificates import Authority

RUNNING = {"metadata": {}, "spec": {"replicas": 3}}


@pytest.fixture
async def api(tmp_path, monkeypatch):
    """`ask(answer)` lets the server reply with a status or a StatefulSet, and returns what the pod then believes."""

    async def reply(request):
        assert request.headers["Authorization"] == "Bearer secret"
        return web.Response(status=state.answer) if isinstance(state.answer, int) else web.json_response(state.answer)

    async def ask(answer, after_s=5):
        state.answer, state.now = answer, state.now + after_s
        return await statefulset.is_wanted()

    state, app, tls = SimpleNamespace(now=0), web.Application(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    app.router.add_get("/apis/apps/v1/namespaces/shop/statefulsets/my-kv", reply)
    Authority(tmp_path / "ca").issue(tmp_path, "api", 1, Address("127.0.0.1", 1), [], timedelta(days=1))
    tls.load_cert_chain(tmp_path / "tls.crt", tmp_path / "tls.key")
    (tmp_path / "namespace").write_text("shop")
    (tmp_path / "token").write_text("secret")
    server = test_utils.TestServer(app)
    await server.start_server(ssl=tls)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.port))
    monkeypatch.setattr(kubernetes, "ACCOUNT", tmp_path)
    monkeypatch.setattr(kubernetes, "time", SimpleNamespace(monotonic=lambda: state.now))
    monkeypatch.setattr(kubernetes, "socket", SimpleNamespace(gethostname=lambda: "my-kv-12.my-kv-nodes.shop.svc"))
    statefulset = kubernetes.StatefulSet(Mock())
    yield ask
    await server.close()


@pytest.mark.parametrize(
    "gone", [401, 403, 404, RUNNING | {"spec": {"replicas": 0}}, RUNNING | {"metadata": {"deletionTimestamp": "now"}}]
)
async def test_a_set_is_wanted_until_it_is_deleted_or_scaled_to_zero(api, gone):
    assert [await api(RUNNING), await api(gone)] == [True, False]


@pytest.mark.parametrize("failure", [429, 503, {}, []])
async def test_the_last_answer_counts_while_the_server_fails(api, failure):
    assert [await api(RUNNING), await api(failure, after_s=3600)] == [True, True]


async def test_a_server_that_has_never_answered_is_given_a_minute(api):
    assert [await api(503), await api(503, after_s=59), await api(503, after_s=2)] == [True, True, False]


async def test_nothing_is_wanted_outside_kubernetes(api, monkeypatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST")
    assert not await api(RUNNING)
