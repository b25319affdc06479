"""Bytes between sites, as the kernel counts them for real connections."""

import asyncio
import os
import socket
import threading

import pytest

from agent.drivers.mesh import traffic as mesh_traffic
from agent.drivers.mesh.traffic import NOTHING, MeshTraffic, TrafficBytes
from tests.unit.virtual_time import block_until

BODY = b"x" * 200_000


def exchange(here, there):
    """One connection from another address of this machine, with a body in one direction; returns both ends."""
    server = socket.create_server((there, 0))
    client = socket.create_connection(server.getsockname(), source_address=(here, 0))
    accepted, _ = server.accept()
    sender = threading.Thread(target=client.sendall, args=(BODY,))
    sender.start()
    left = len(BODY)
    while left:
        left -= len(accepted.recv(1 << 16))
    sender.join()
    server.close()
    return client, accepted


def test_open_and_ended_connections_count_with_their_headers():
    client, accepted = exchange("127.0.7.1", "127.0.7.2")
    port = accepted.getsockname()[1]
    traffic = MeshTraffic(frozenset({port}), lambda: TrafficBytes(5, 7))
    # Both ends are on this machine, so each byte is sent and received.
    while_open = traffic.read()
    assert len(BODY) < while_open.sent < 1.1 * len(BODY)
    assert len(BODY) < while_open.received < 1.1 * len(BODY)
    accepted.close()
    client.close()
    assert while_open.sent <= traffic.read().sent < while_open.sent + 1000
    asyncio.run(traffic.close())


def test_connections_that_nobody_asked_about_while_they_were_open_count_when_they_end():
    with socket.create_server(("127.0.7.2", 0)) as server:
        port = server.getsockname()[1]
        traffic = MeshTraffic(frozenset({port}), lambda: NOTHING)
        for _ in range(3):
            client = socket.create_connection(("127.0.7.2", port), source_address=("127.0.7.1", 0))
            accepted, _ = server.accept()
            client.sendall(BODY[:1000])
            assert accepted.recv(2000)
            accepted.close()
            client.close()
    block_until(lambda: traffic.read().received >= 3000)  # the kernel tells it at once, but from another thread
    assert 3000 <= traffic.read().received < 6000
    asyncio.run(traffic.close())


def test_other_ports_and_this_machine_itself_do_not_count():
    client, accepted = exchange("127.0.7.1", "127.0.7.1")
    other, other_end = exchange("127.0.7.1", "127.0.7.2")
    traffic = MeshTraffic(frozenset({accepted.getsockname()[1]}), lambda: TrafficBytes(5, 7))
    assert traffic.read() == TrafficBytes(5, 7)
    for end in (client, accepted, other, other_end):
        end.close()
    asyncio.run(traffic.close())


def test_more_connections_than_the_buffer_holds_are_no_error(monkeypatch):
    monkeypatch.setattr(mesh_traffic, "BUFFER_BYTES", 4096)
    with socket.create_server(("127.0.7.2", 0)) as server:
        port = server.getsockname()[1]
        traffic = MeshTraffic(frozenset({port}), lambda: NOTHING)
        for _ in range(100):
            client = socket.create_connection(("127.0.7.2", port), source_address=("127.0.7.1", 0))
            accepted, _ = server.accept()
            client.close()
            accepted.close()
    block_until(lambda: traffic.read() != NOTHING)
    asyncio.run(traffic.close())


@pytest.mark.parametrize("is_own", [True, False])
def test_calls_of_other_users_to_a_shared_port_do_not_count(is_own, monkeypatch):
    user = os.geteuid() + (not is_own)
    monkeypatch.setattr(os, "geteuid", lambda: user)
    client, accepted = exchange("127.0.7.1", "127.0.7.2")
    traffic = MeshTraffic(frozenset(), lambda: NOTHING, shared=frozenset({accepted.getsockname()[1]}))
    assert round(traffic.read().sent / len(BODY)) == is_own
    remembered = len(traffic._is_own)
    accepted.close()
    client.close()
    block_until(lambda: traffic.read() and len(traffic._is_own) < remembered)
    assert round(traffic._ended.sent / len(BODY)) == is_own
    asyncio.run(traffic.close())
