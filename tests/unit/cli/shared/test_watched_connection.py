"""A request over a login's connection whose site is lost."""

import socket

import pytest

from agent.cli.shared import watched_connection
from agent.cli.shared.watched_connection import SiteSilent, WatchedConnection


@pytest.fixture
def ends(monkeypatch):
    monkeypatch.setattr(watched_connection, "WATCH_S", 0.01)
    laptop, site = socket.socketpair()
    with laptop, site:
        yield WatchedConnection(None, laptop), site


def test_an_upload_leaves_a_lost_site_whose_proxy_has_closed_only_its_own_direction(ends):
    connection, site = ends
    site.shutdown(socket.SHUT_WR)
    connection.prepare(5, lambda _: True)
    with pytest.raises(SiteSilent):
        connection.request("POST", "/1/uploads/a", bytes(8 << 20))


def test_an_answer_that_arrives_while_its_site_is_checked_is_taken(ends):
    connection, site = ends

    def is_lost(_):
        site.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
        return True

    connection.prepare(5, is_lost)
    connection.request("GET", "/1/status")
    with connection.getresponse() as response:
        assert response.status == 204
