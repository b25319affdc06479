"""Which requests to a model server share a connection."""

import pytest

from agent.features.model_servers.drivers.model_server_client import ModelServer
from agent.features.model_servers.workers import idle_connections
from agent.features.model_servers.workers.idle_connections import IdleConnections
from tests.unit.drivers.small_model_server import Handler, SmallModelServer


@pytest.mark.parametrize(
    ("name", "reuse_s", "drops_second", "connections"),
    [(b"uvicorn", 99, False, 1), (b"uvicorn", 99, True, 2), (b"uvicorn", 0, False, 3), (b"llama.cpp", 99, False, 3)],
)
def test_a_young_connection_is_reused_and_a_stale_one_replaced(monkeypatch, name, reuse_s, drops_second, connections):
    clients = []

    def answer(handler):
        body = handler.rfile.read(1)
        clients.append(handler.client_address)
        handler.close_connection = drops_second and len(clients) == 2
        if not handler.close_connection:
            handler.wfile.write(b"HTTP/1.1 200 OK\r\nServer: %b\r\nContent-Length: 1\r\n\r\n%b" % (name, body))

    monkeypatch.setattr(Handler, "do_POST", answer)
    monkeypatch.setattr(idle_connections, "REUSE_S", reuse_s)
    idle = IdleConnections()
    with SmallModelServer() as small:
        for body in (b"1", b"2", b"3"):
            with idle.take(ModelServer(small.url)) as connection:
                assert connection.ask("POST", "/embeddings", body, may_keep=True).read(9) == body
                idle.keep(ModelServer(small.url), connection)
            connection.end()  # a late cancellation must not hit the next request
        monkeypatch.setattr(idle_connections, "REUSE_S", 0)
        idle.close_old()
    assert not idle
    assert len(set(clients)) == connections
