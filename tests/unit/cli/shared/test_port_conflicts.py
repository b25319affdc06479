"""``agent.cli.shared.port_conflicts``: what holds a port is found before a site needs it."""

import socket
from dataclasses import replace

from agent.cli.shared import port_conflicts
from agent.config.sections.network import ListenSection, NetworkSection
from agent.config.settings import SiteSettings


def settings(**more: object) -> SiteSettings:
    listen = ListenSection(
        http_host="127.0.62.1",
        mesh_host="127.0.62.1",
        http_port=18_100,
        grpc_port=0,
        metrics_port=0,
        mesh_port=18_101,
        data_port=18_102,
    )
    return SiteSettings(listen=replace(listen, **more))


def test_every_socket_is_listed_once() -> None:
    assert list(map(str, port_conflicts.listened(settings()))) == [
        "127.0.62.1:18100",
        "127.0.62.1:18101",
        "127.0.62.1:18101/udp",
        "127.0.62.1:18102",
    ]


def test_a_port_that_is_held_is_named_with_its_purpose() -> None:
    assert port_conflicts.troubles(settings()) == []
    with socket.create_server(("127.0.62.1", 18_102)):
        assert port_conflicts.troubles(settings()) == ["mesh data 127.0.62.1:18102: Address already in use"]


def test_an_address_that_this_machine_lacks_is_a_trouble() -> None:
    found = port_conflicts.troubles(settings(http_host="192.0.2.1"))
    assert found == ["applications 192.0.2.1:18100: Cannot assign requested address"]


def test_a_site_without_inbound_connections_needs_no_mesh_port():
    hidden = replace(settings(), network=NetworkSection(inbound=False))
    assert [listener.purpose for listener in port_conflicts.listened(hidden) if "mesh" in listener.purpose] == []
    with socket.create_server(("127.0.62.1", hidden.listen.mesh_port)):
        assert port_conflicts.troubles(hidden) == []
