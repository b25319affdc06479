"""Bytes between sites, as the kernel counts them for real connections."""

import asyncio
import socket
import subprocess
import sys
import threading
import zlib

import pytest

from agent.drivers.mesh import traffic as mesh_traffic
from agent.drivers.mesh.traffic import NOTHING, MeshTraffic, TrafficBytes, udp_packet_bytes
from agent.drivers.network.tcp_connect import set_link_options
from tests.unit.virtual_time import block_until

BODY = b"x" * 200_000
HERE = ""
"""The caller's address; each test has its own."""
BRIEF_CALL = f"""
import socket, sys
from agent.drivers.network.tcp_connect import set_link_options

with socket.socket() as connection:
    set_link_options(connection)
    connection.bind((sys.argv[1], 0))
    connection.connect(("127.0.7.2", int(sys.argv[2])))
    connection.sendall(b"x" * {len(BODY)})
sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def only_these_connections(monkeypatch, request):
    """Hide the brief connections of other tests, which would count."""
    counted = MeshTraffic._count_bytes
    monkeypatch.setitem(globals(), "HERE", f"127.0.8.{zlib.crc32(request.node.name.encode()) % 250 + 1}")

    def of_this_test(self, messages, **options):
        return counted(self, (message for message in messages if socket.inet_aton(HERE) in message[24:56]), **options)

    monkeypatch.setattr(MeshTraffic, "_count_bytes", of_this_test)


@pytest.fixture
def traffic():
    counter = MeshTraffic(lambda: NOTHING)
    yield counter
    asyncio.run(counter.close())


def exchange(body=BODY, there="127.0.7.2", prepare=set_link_options):
    """Send a body over a new connection to any port; returns both ends. Only the caller is a site."""
    with socket.create_server((there, 0)) as server:
        client = socket.socket()
        prepare(client)
        client.bind((HERE, 0))
        client.connect(server.getsockname())
        accepted, _ = server.accept()
    sender = threading.Thread(target=client.sendall, args=(body,))
    sender.start()
    accepted.recv(len(body), socket.MSG_WAITALL)
    sender.join()
    return client, accepted


def close(*ends):
    for end in ends:
        end.close()


def test_open_and_ended_connections_count_once_with_their_headers(traffic):
    ends = exchange()
    while_open = traffic.read()
    assert 1.04 * len(BODY) < while_open.sent < 1.5 * len(BODY)
    assert 0 < while_open.received < 0.1 * len(BODY)
    close(*ends)
    block_until(lambda: traffic.read() and not traffic._is_own)
    assert while_open.sent < traffic.read().sent < while_open.sent + 5000


def test_brief_connections_count_only_if_they_lead_to_a_site(traffic):
    for _ in range(3):
        close(*exchange(prepare=lambda _: None), *exchange(BODY[:1000]))
    block_until(lambda: traffic.read().sent >= 3000)  # the kernel tells it at once, but from another thread
    assert traffic.read().sent < 6000


def test_other_calls_of_this_user_and_calls_within_this_machine_do_not_count():
    ends = *exchange(there=HERE), *exchange(prepare=lambda _: None)
    traffic = MeshTraffic(lambda: TrafficBytes(5, 7))
    assert traffic.read() == TrafficBytes(5, 7)
    close(*ends)
    asyncio.run(traffic.close())


def test_more_connections_than_the_buffer_holds_are_no_error(monkeypatch):
    monkeypatch.setattr(mesh_traffic, "BUFFER_BYTES", 4096)
    traffic = MeshTraffic(lambda: NOTHING)
    for _ in range(100):
        close(*exchange(b"x"))
    block_until(lambda: traffic.read() != NOTHING)
    asyncio.run(traffic.close())


@pytest.mark.parametrize("is_gateway", [True, False])
def test_the_gateway_counts_but_not_another_site_on_this_machine(is_gateway):
    client, accepted = exchange()
    with accepted, subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[client.fileno()]) as owner:
        client.close()
        traffic = MeshTraffic(lambda: NOTHING, lambda: owner.pid if is_gateway else None)
        assert round(traffic.read().sent / len(BODY)) == is_gateway
    block_until(lambda: traffic.read() and not traffic._is_own)
    assert round(traffic.read().sent / len(BODY)) == is_gateway
    asyncio.run(traffic.close())


@pytest.mark.process
@pytest.mark.parametrize("is_gateway", [True, False])
def test_a_connection_that_ends_between_two_readings_counts_only_at_its_own_site(is_gateway):
    with socket.create_server(("127.0.7.2", 0)) as server:
        command = [sys.executable, "-c", BRIEF_CALL, HERE, str(server.getsockname()[1])]
        traffic = MeshTraffic(lambda: NOTHING, lambda: caller.pid if is_gateway else None)
        with subprocess.Popen(command, stdin=subprocess.PIPE) as caller:
            with server.accept()[0] as accepted:
                assert accepted.recv(len(BODY) + 1, socket.MSG_WAITALL) == BODY
            close(*exchange(BODY[:1000]))  # the kernel reports this one later
            block_until(lambda: traffic.read().sent > 1000 + is_gateway * len(BODY))
            assert round(traffic.read().sent / len(BODY)) == is_gateway
    asyncio.run(traffic.close())


def test_a_datagram_has_the_header_of_its_ip_version():
    assert [udp_packet_bytes(b"xx", host) for host in ("192.0.2.1", "::ffff:192.0.2.1", "2001:db8::1")] == [30, 30, 50]
