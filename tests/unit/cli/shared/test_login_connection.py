"""Which connections of a login go through a proxy."""

import socket

import pytest

from agent.cli.shared import login_connection


@pytest.mark.parametrize(
    ("host", "is_direct"),
    [("10.78.0.1", True), ("hub.corp", True), ("localhost", True), ("127.0.0.2", True), ("10.79.0.1", False)],
)
def test_no_proxy_takes_names_and_networks(monkeypatch, host, is_direct):
    monkeypatch.setenv("https_proxy", "http://proxy:3128")
    monkeypatch.setenv("no_proxy", ".corp, 10.78.0.0/24")
    assert login_connection._proxy_for(host) == ("" if is_direct else "http://proxy:3128")


def test_a_socks_proxy_is_refused_by_name():
    with pytest.raises(OSError, match="SOCKS"):
        login_connection._open_tunnel("socks5://127.0.0.1:1", "hub", 8004)


@pytest.mark.parametrize("scheme", ["https://", ""])
def test_a_proxy_gets_an_unencrypted_password_only_if_its_address_says_http(monkeypatch, scheme):
    monkeypatch.setattr(login_connection, "STEP_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        with pytest.raises(OSError, match=r"HTTPS_PROXY.*http://"):
            login_connection._open_tunnel(f"{scheme}u:sesame@127.0.0.1:{proxy.getsockname()[1]}", "hub", 8004)
        proxy.setblocking(False)
        with pytest.raises(BlockingIOError):
            proxy.accept()
