"""gRPC clients lose no call while a site restarts: the real server and the real client, on the gateway's event loop."""

import asyncio
import select
import socket
import ssl
import struct
import sys
import threading
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import pytest
import uvloop

from agent.config.read import parse
from agent.daemon.core import persistent_listeners
from agent.daemon.core.persistent_listeners import GRPC
from agent.drivers.network import tls_handshake_limits
from agent.drivers.network.gateway_certificate import ServedCertificate
from agent.drivers.system.systemd import Notifier
from agent.gateway.core import shutdown as shutdown_module
from agent.gateway.core.shared_state import SiteState
from agent.gateway.grpc.message_classes import SERVICE
from agent.gateway.grpc.server import GrpcServer
from agent.gateway.requests.authorization import Authorizer
from agent.wire.gateway_settings import GatewayLimits
from tests.unit.virtual_time import until

sys.path.append(str(Path(__file__).parents[3] / "process"))
from certificates import certificate

Files = tuple[Path, Path] | None
LIVE = b"\x08\x01"
LARGE = b"\x0a\x80\x80\x40" + bytes(1 << 20)
"""A message with one unknown field. Clients repeat small calls by themselves, but not large ones."""
BOTH = pytest.mark.parametrize(("host", "has_tls"), [("127.0.0.1", False), ("0.0.0.0", True)])


@pytest.fixture(autouse=True)
def no_late_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutdown_module, "LATE_S", 0.01)


class Gateway:
    """The gRPC port of one gateway process; it answers only health checks."""

    def __init__(self) -> None:
        self.state = SiteState(GatewayLimits())
        unused = Mock()
        self.server = GrpcServer(self.state, Authorizer(self.state), unused, unused, unused)

    async def start(self, kept: socket.socket, host: str, files: Files) -> "Gateway":
        shown = None if files is None else ServedCertificate(*files)
        await self.server.open(host, kept.getsockname()[1], shown, kept.dup())
        self.state.shutdown.leave_connections.append(self.server.leave_connections)
        await self.server.start()
        return self

    async def stop(self) -> None:
        self.state.shutdown.begin(60.0, is_followed=True)
        await self.state.shutdown.run()
        await self.server.close()


def channel(kept: socket.socket, files: Files) -> grpc.Channel:
    where, options = f"127.0.0.1:{kept.getsockname()[1]}", [("grpc.use_local_subchannel_pool", 1)]
    if files is None:
        return grpc.insecure_channel(where, options)
    return grpc.secure_channel(where, grpc.ssl_channel_credentials(files[0].read_bytes()), options)


def method(opened: grpc.Channel) -> Any:
    return opened.unary_unary(f"/{SERVICE}/ServerLive")


def kept_socket(folder: Path, host: str) -> socket.socket:
    with socket.socket() as probe, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        # It holds the port until the kept socket does, so that no other test takes it.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((host, 0))
        port = probe.getsockname()[1]
        listen = parse(f'[listen]\nhttp_host = "{host}"\ngrpc_port = {port}\n').listen
        manager.bind(str(folder / "notify"))
        notifier = Notifier({"NOTIFY_SOCKET": str(folder / "notify")})
        kept = persistent_listeners.opened(listen, notifier, GRPC)
        notifier.close()
    assert kept is not None
    return kept


@pytest.mark.slow
@BOTH
def test_no_call_is_lost_in_restarts_under_load(tmp_path: Path, host: str, *, has_tls: bool) -> None:
    files = certificate(tmp_path) if has_tls else None
    kept, is_over = kept_socket(tmp_path, host), threading.Event()
    outcomes: list[object] = []

    def load(call: Any) -> None:
        while not is_over.is_set():
            try:
                outcomes.append(call(b"", timeout=120.0))
            except grpc.RpcError as error:
                outcomes.append(error.code())

    async def restart(clients: list[threading.Thread]) -> None:
        for is_last in (False, False, False, True):
            gateway, before = await Gateway().start(kept, host, files), len(outcomes)
            await until(lambda before=before: len(outcomes) >= before + 50, 120)
            if is_last:
                is_over.set()
                await asyncio.gather(*(asyncio.to_thread(client.join) for client in clients))
            await gateway.stop()

    with kept, channel(kept, files) as one, channel(kept, files) as other:
        clients = [threading.Thread(target=load, args=(method(on),)) for on in (one, other) * 4]
        for client in clients:
            client.start()
        try:
            uvloop.run(restart(clients))
        finally:
            is_over.set()
    assert Counter(outcomes) == {LIVE: len(outcomes)}


@BOTH
def test_large_calls_wait_for_the_next_gateway(tmp_path: Path, host: str, *, has_tls: bool) -> None:
    files = certificate(tmp_path) if has_tls else None

    async def restart(kept: socket.socket, stack: ExitStack) -> None:
        await (await Gateway().start(kept, host, files)).stop()
        calls = [method(stack.enter_context(channel(kept, files))) for _ in range(4)]
        waiting = [call.future(LARGE, timeout=120.0) for call in calls]
        await until(lambda: select.select([kept], [], [], 0)[0], 120)  # a client has connected
        assert not any(future.done() for future in waiting)
        gateway = await Gateway().start(kept, host, files)
        assert [await asyncio.to_thread(future.result) for future in waiting] == [LIVE] * 4
        stack.close()
        await gateway.stop()

    with kept_socket(tmp_path, host) as kept, ExitStack() as stack:
        uvloop.run(restart(kept, stack))


async def test_all_clients_that_are_accepted_before_a_restart_get_their_handshake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_handshake_limits, "WAITING_MAX", 1)  # too few for this port
    files = certificate(tmp_path)
    context = ssl.create_default_context(cafile=files[0])
    context.set_alpn_protocols(["h2"])
    with kept_socket(tmp_path, "127.0.0.1") as kept:
        gateway = await Gateway().start(kept, "127.0.0.1", files)
        clients = [await asyncio.open_connection("127.0.0.1", kept.getsockname()[1]) for _ in range(3)]
        await until(lambda: not select.select([kept], [], [], 0)[0])
        gateway.server.leave_connections()
        for _, writer in clients:
            await writer.start_tls(context, server_hostname="localhost")
            assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"
            writer.transport.abort()
        await gateway.server.close()


async def test_as_many_clients_may_wait_for_the_gateway_after_it(tmp_path: Path) -> None:
    with kept_socket(tmp_path, "127.0.0.1") as kept:
        await (await Gateway().start(kept, "127.0.0.1", None)).stop()
        # Of a listening socket, ``tcpi_sacked`` is the length of its queue.
        info = kept.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 32)
    assert struct.unpack("=28xI", info) == (persistent_listeners.BACKLOG,)


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
async def test_the_previous_release_can_share_the_kept_port(tmp_path: Path, host: str) -> None:
    with kept_socket(tmp_path, host) as kept:
        port = kept.getsockname()[1]
        server = grpc.aio.server(options=[("grpc.so_reuseport", 1)])
        assert server.add_insecure_port(f"{host}:{port}") == port
        await server.start()
        await server.stop(None)
