"""The conversation with a proxy. ``tests/process/mesh/test_join_networks.py`` has it with tinyproxy."""

import asyncio
import socket

import pytest

from agent.drivers.network.http_proxy import HEAD_BYTES_MAX, Proxy, ProxyRefused

PROXY = Proxy("proxy.example.com", 3128)
# The example of RFC 7617, section 2.
WITH_PASSWORD = Proxy("proxy.example.com", 3128, "Aladdin", "open sesame")


async def converse(proxy, *pieces, host="hub.example.org", port=7411):
    """Return what the proxy was sent, and what is left to read after its response."""
    near, far = socket.socketpair()
    with near, far:
        near.setblocking(False)

        async def respond():
            for piece in pieces:
                far.sendall(piece)
                await asyncio.sleep(0)
            far.shutdown(socket.SHUT_WR)

        responding = asyncio.create_task(respond())
        try:
            await proxy.tunnel(near, host, port)
        finally:
            await responding
        return far.recv(4096), near.recv(4096)


async def test_connect_names_the_target_and_carries_basic_credentials():
    sent, _ = await converse(WITH_PASSWORD, b"HTTP/1.1 200 OK\r\n\r\n", host="2001:db8::7")
    assert sent == (
        b"CONNECT [2001:db8::7]:7411 HTTP/1.1\r\nHost: [2001:db8::7]:7411\r\n"
        b"Proxy-Authorization: Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==\r\n\r\n"
    )


@pytest.mark.parametrize("head", [b"HTTP/1.0 200 Established\r\nVia: x\r\n\r\n", b"HTTP/1.1 204\n\n"])
async def test_no_byte_after_the_response_is_read_wherever_it_is_cut(head):
    whole = head + b"\r\ntunnel"
    for cut in range(len(whole)):
        sent, left = await converse(PROXY, whole[:cut], whole[cut:])
        assert left == b"\r\ntunnel"
        assert b"Authorization" not in sent


@pytest.mark.parametrize(
    ("proxy", "response", "remedy"),
    [
        (PROXY, b"HTTP/1.1 407 x\r\n\r\n", "407 .*wants a password; set .*proxy_password_file"),
        (WITH_PASSWORD, b"HTTP/1.1 407 x\r\n\r\n", "refuses the user or password"),
        (WITH_PASSWORD, b"HTTP/1.1 401 x\r\n\r\n", "refuses the user or password"),
        (PROXY, b"HTTP/1.1 407 x\r\nProxy-Authenticate: NTLM\r\n\r\n", "by ntlm, and Atoll has only Basic"),
        (PROXY, b"HTTP/1.1 403 x\r\n\r\n", "403 for hub.example.org:7411.*mesh_port = 443"),
        (PROXY, b"HTTP/1.1 503 x\r\n\r\n", "503 .*cannot reach that address"),
        (PROXY, b"HTTP/1.1 405 x\r\n\r\n", "allows the method CONNECT"),
        (PROXY, b"", "hangs up"),
        (PROXY, b"SSH-2.0-OpenSSH\r\n", "does not respond as an HTTP proxy"),
        (PROXY, b"HTTP/1.1 200 OK\r\n", "does not respond as an HTTP proxy"),
        (PROXY, b"HTTP/1.1 200 " + b"x" * 3 * HEAD_BYTES_MAX + b"\r\n\r\n", "does not respond as"),
    ],
    ids=lambda value: str(value)[:30],
)
async def test_a_refusal_names_its_remedy(proxy, response, remedy):
    with pytest.raises(ProxyRefused, match=remedy) as refused:
        await converse(proxy, response)
    assert "sesame" not in str(refused.value)


async def test_a_host_cannot_add_lines_to_the_request():
    with pytest.raises(ProxyRefused, match="is no host name"):
        await converse(PROXY, b"HTTP/1.1 200 OK\r\n\r\n", host="a:1 HTTP/1.1\r\nX: y")


def test_credentials_are_never_shown():
    shown = f"{WITH_PASSWORD} {WITH_PASSWORD!r}"
    assert "sesame" not in shown
    assert "Aladdin" not in shown


@pytest.mark.parametrize(
    ("no_proxy", "host", "is_used"),
    [
        ((), "hub.example.org", True),
        ((), "10.1.2.3", True),
        ((), "127.0.0.9", False),
        ((), "::1", False),
        ((), "LocalHost.", False),
        (("*",), "203.0.113.7", False),
        (("example.org",), "Hub.Example.org.", False),
        ((".example.org",), "example.org", False),
        (("*.example.org",), "hub.example.org", False),
        (("example.org",), "badexample.org", True),
        (("example.org", "10.0.0.0/8"), "10.1.2.3", False),
        (("10.0.0.0/8",), "::ffff:10.1.2.3", False),
        (("10.0.0.0/8",), "11.1.2.3", True),
        (("2.3",), "10.1.2.3", True),
        (("fd00::/8",), "fd00::7", False),
    ],
)
def test_no_proxy_exempts_domains_and_networks(no_proxy, host, is_used):
    assert Proxy("proxy", 1, no_proxy=no_proxy).is_for(host) is is_used
