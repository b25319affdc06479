"""The socket of applications outlives the process that serves them, and no client is refused meanwhile."""

import asyncio
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiohttp import ClientSession, web

from agent.config.read import parse
from agent.config.sections.network import ListenSection
from agent.daemon.core import persistent_listeners
from agent.daemon.core.listen_checks import require_free
from agent.daemon.core.persistent_listeners import HTTP
from agent.drivers.system.systemd import Notifier
from agent.gateway.core import shutdown as shutdown_module
from agent.gateway.core.shutdown import Shutdown
from agent.gateway.rest.http_listeners import Listener, open_listener


@pytest.fixture
def listen() -> Iterator[ListenSection]:
    with socket.socket() as probe:
        # It holds the port at all addresses, so that no other test is given it; it never listens.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(("0.0.0.0", 0))
        port = probe.getsockname()[1]
        yield parse(f'[listen]\nhttp_host = "127.0.0.1"\nhttp_port = {port}\ngrpc_port = 0\nmetrics_port = 0\n').listen


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(str(tmp_path / "notify"))
        yield listening


def kept_by(manager: socket.socket, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the next process what systemd was asked to keep."""
    message, descriptors, _, _ = socket.recv_fds(manager, 999, 4)
    assert message == b"FDSTORE=1\nFDNAME=http"
    monkeypatch.setattr("agent.drivers.system.systemd.FIRST_DESCRIPTOR", descriptors[0])
    monkeypatch.setenv("LISTEN_PID", str(os.getpid()))
    monkeypatch.setenv("LISTEN_FDNAMES", "http")


async def served(text: str, listening: socket.socket, shutdown: Shutdown) -> Listener:
    async def answer(_: web.Request) -> web.Response:
        await asyncio.sleep(0.05)
        return web.Response(text=text)

    port = listening.getsockname()[1]
    routes = [web.get("/", answer)]
    return await open_listener("127.0.0.1", port, routes, shutdown=shutdown, listening=listening)


async def test_clients_wait_for_the_next_process(
    listen: ListenSection, manager: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutdown_module, "LATE_S", 0.0)
    notifier = Notifier({"NOTIFY_SOCKET": manager.getsockname()})
    first = persistent_listeners.opened(listen, notifier, HTTP)
    assert first is not None
    kept_by(manager, monkeypatch)
    shutdown, url = Shutdown(), f"http://127.0.0.1:{listen.http_port}/"
    former = await served("former", first, shutdown)
    await former.start()

    async def ask(session: ClientSession) -> str:
        async with session.get(url) as answer:
            return await answer.text()

    async with ClientSession() as session, ClientSession() as other:
        assert await ask(session) == "former"
        shutdown.leave_connections.append(former.leave_connections)
        shutdown.begin(5.0, is_followed=True)
        waiting = asyncio.create_task(ask(other))
        assert await ask(session) == "former", "an open connection gets one more answer"
        await shutdown.run()
        await former.close()
        taken = persistent_listeners.taken_over(listen)
        second = taken[HTTP]
        require_free(listen, (), taken)
        new = await served("new", second, Shutdown())
        assert not waiting.done()
        await new.start()
        assert await waiting == "new"
        await new.close()
    notifier.close()


def test_a_socket_at_another_address_is_closed(
    listen: ListenSection, manager: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    notifier = Notifier({"NOTIFY_SOCKET": manager.getsockname()})
    first = persistent_listeners.opened(listen, notifier, HTTP)
    assert first is not None
    kept_by(manager, monkeypatch)
    changed = parse(
        f'[listen]\nhttp_host = "0.0.0.0"\nhttp_port = {listen.http_port}\ngrpc_port = 0\nmetrics_port = 0\n'
    ).listen
    assert persistent_listeners.taken_over(changed) == {}
    require_free(changed, ())  # though systemd still has it, as ``first`` here
    second = persistent_listeners.opened(changed, notifier, HTTP)
    assert second is not None
    second.close()
    first.close()
    notifier.close()


def test_without_systemd_it_is_opened_for_a_restart_on_request(listen: ListenSection) -> None:
    assert persistent_listeners.taken_over(listen) == {}
    with persistent_listeners.opened(listen, Notifier({}), HTTP) as opened:
        assert opened.getsockname() == ("127.0.0.1", listen.http_port)
