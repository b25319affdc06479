"""The operator's settings reach the gateway."""

import socket

from agent.config.sections.network import ListenSection
from agent.config.sections.serving import ServingSection
from agent.config.settings import SiteSettings
from agent.daemon.models.gateway_settings import gateway_settings
from agent.wire.gateway_control_messages import TO_GATEWAY


def test_ports_that_are_switched_off_shares_and_kept_sockets_survive_the_channel() -> None:
    settings = SiteSettings(
        listen=ListenSection(grpc_port=0), serving=ServingSection(shares=("camera=3", "site paris=2"))
    )
    with socket.socket() as kept:
        sent = gateway_settings(settings, "", {"http": kept})
        found = TO_GATEWAY.unpack(TO_GATEWAY.pack(sent))
        assert (found, found.http_fd, found.grpc_fd) == (sent, kept.fileno(), None)
    assert (found.grpc_port, found.metrics_port) == (None, 8002)
    assert found.limits.weights == (("camera", 3), ("site paris", 2))


def test_a_public_url_is_an_accepted_name_and_requires_tokens_on_loopback_too() -> None:
    listen = ListenSection(public_url="https://berlin.example:444")
    sent = gateway_settings(SiteSettings(listen=listen), "", {})
    assert sent.http_names == ("berlin.example",)
    assert sent.limits.is_token_required
    assert listen.is_token_required
