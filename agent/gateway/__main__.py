"""Runs the gateway process, which the control process starts with one end of a socket pair."""

import asyncio
import contextlib
import gc
import logging
import os
import socket
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from random import Random

import uvloop

import agent
from agent.drivers.system import memory_tuning

if __name__ == "__main__":  # see ``memory_tuning``
    gc.disable()
    memory_tuning.import_aiohttp_without_authorities()

from agent.drivers.network import harmless_exceptions, tls
from agent.drivers.network.gateway_certificate import ServedCertificate
from agent.drivers.network.private_socket import listen_privately
from agent.drivers.processes.blocking_channel import exit_with_parent, inherited_descriptor
from agent.drivers.processes.process_channel import Channel
from agent.drivers.system import keystore
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.extras import site_advice
from agent.drivers.system.garbage_collection import keep_collecting_garbage
from agent.drivers.system.open_files import raise_open_files
from agent.drivers.telemetry.recent_log import keep_recent
from agent.foundation.errors import AtollError, Malformed
from agent.gateway.core.control_channel import ControlChannel
from agent.gateway.core.load_reports import add_load
from agent.gateway.core.peer_calls import Callers, PeerClient
from agent.gateway.core.relay_copying import RelayCopying
from agent.gateway.core.request_spans import RequestSpans
from agent.gateway.core.shared_state import SiteState
from agent.gateway.features import add_routes
from agent.gateway.forwarding.peer_health_checks import HealthChecker
from agent.gateway.grpc.server import GrpcServer
from agent.gateway.requests.authorization import Authorizer
from agent.gateway.requests.bodies import BodyReader
from agent.gateway.requests.body_heap import KEPT_FREE_BYTES
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.internal_calls import InternalCallServer
from agent.gateway.requests.metadata import ServerMetadata
from agent.gateway.requests.model_repository import Repository
from agent.gateway.requests.model_to_model_calls import ModelCallServer
from agent.gateway.requests.request_tap import load_tap
from agent.gateway.requests.tensor_guard import TensorGuard
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.http_listeners import Listener, open_listener, open_members_listener
from agent.gateway.rest.open_inference_http import Endpoints
from agent.gateway.rest.routes import Ports, served_at
from agent.wire.gateway_control_messages import TO_GATEWAY, ViewChange
from agent.wire.gateway_settings import GatewaySettings
from agent.wire.live_settings import updated

_log = logging.getLogger("gateway")

SETTLED_S_MAX, SETTLED_STEP_S = 20.0, 0.05
"""Most clients wait for 30 s. After this time, they get an error or another site's answer."""

REJOIN_S = 15.0
"""Time for a restarted site to find the others, which may have restarted with it."""
COLD_START_S = 1.0
"""Replaces ``SETTLED_S_MAX`` and ``REJOIN_S`` if the site has not restarted. The gateway can be up before the worker
has loaded even a small model, and before the first other site has answered."""

YOUNG_OBJECTS_MAX = 5000
"""New objects that start a search for cycles. Ten requests in progress would reach Python's default of 700."""
SWITCH_INTERVAL_S = 0.00005
"""Longest time that the loop keeps the interpreter when the journal's thread needs it (Python's default: 5 ms)."""


async def _run(descriptor: int) -> int:
    """Wait for the settings, which are the first message, and serve; return the exit status."""
    channel = Channel.from_descriptor(descriptor)
    with contextlib.ExitStack() as ending:
        try:
            if (frame := await channel.receive()) is not None:
                settings = _first_message(frame[0])
                if settings.recent_log:
                    ending.callback(keep_recent(Path(settings.recent_log), "gateway"))
                await serve(channel, settings, frame[1])
        except (AtollError, OSError) as error:
            _log.error("%s", error)
            return 1
    return 0


def _first_message(data: bytes) -> GatewaySettings:
    message = TO_GATEWAY.unpack(data)
    if not isinstance(message, GatewaySettings):
        raise Malformed(f"the first message is {type(message).__name__}, not GatewaySettings")
    return message


async def serve(channel: Channel, settings: GatewaySettings, kept: Sequence[int]) -> None:  # noqa: C901, PLR0915 - connects all parts in one place
    """Serve until the control process ends, or until it stops the site and every request is answered.

    ``kept``: the listening sockets that the settings name, that of HTTP first.

    Raises:
        ConfigError: the identity folder is damaged.
        OSError: an address cannot be bound.
    """
    sockets = (socket.socket(fileno=descriptor) for descriptor in kept)
    kept_http, kept_grpc = (None if named is None else next(sockets) for named in (settings.http_fd, settings.grpc_fd))
    keys = keystore.load(Path(settings.identity_dir))
    state = _new_state(settings, keys.identity.claims.name)
    authorizer = Authorizer(state)
    callers = Callers(keys)
    journal = Path(settings.audit_journal) if settings.audit_journal else None
    bytes_max = settings.limits.request_bytes_max
    control = ControlChannel(channel, state, journal)
    peers = PeerClient(keys, callers, bytes_max, control.dial, control.doubt)
    checker = HealthChecker(state, peers)
    relaying = RelayCopying(settings.relay_bytes_per_s, control.relay_ended)
    inference = InferenceHandler(state, peers, control, load_tap(settings))
    authorizer.on_refused_inference = inference.recorder.note_unread
    server_metadata = ServerMetadata(state, inference.forwarding)
    if settings.tensors_dir:
        inference.guard = TensorGuard(state, Path(settings.tensors_dir), server_metadata.tensors)
    repository = Repository(state, control)
    bodies = BodyReader(bytes_max)
    endpoints = Endpoints(state, inference, bodies, server_metadata, repository, control.control_metrics)
    gateway = Gateway(settings, state, control, authorizer, callers, bodies, inference, server_metadata, endpoints)
    add_routes(gateway)
    routes = {port: served_at(port, gateway.routes, authorizer) for port in Ports}
    context = tls.server_context(keys)

    def follow(change: ViewChange) -> None:
        view = state.router.view
        peers.follow(view.sites, change)
        checker.follow_view()
        if not (change.revoked or change.revoked_gone):
            return
        callers.revoked = frozenset(view.revoked)
        count = peers.close_refused() + (data.close_refused(callers.verify) if data else 0)
        if count:
            _log.info("closed %d sessions of revoked sites", count)

    def close_relayed() -> None:
        peers.close_relayed()
        if data:
            data.close_relayed()
        for close in gateway.close_relayed:
            close()

    def use_renewed_certificate() -> None:
        renewed = keystore.reload_chain(keys)
        tls.reload_certificate(context, renewed)
        peers.renew(renewed)

    def configure(wanted: GatewaySettings) -> None:
        now, _ = updated(settings, wanted)
        state.set_limits(now.limits)
        inference.tap.models, inference.tap.person_fields = now.collected, now.person_fields
        for reconfigure in gateway.reconfigure:
            reconfigure(now)
        if state.spans is not None:
            state.spans.share = now.trace_share

    data: Listener | None = None
    control.on_settings = configure
    control.on_close_relayed = close_relayed
    control.on_view, control.on_renewed = follow, use_renewed_certificate
    control.answer_call = ModelCallServer(state, inference, server_metadata).answer
    certificate = None
    if settings.http_certificate:
        certificate = ServedCertificate(Path(settings.http_certificate), Path(settings.http_key))
    listen = partial(
        open_listener,
        settings.http_host,
        names=settings.http_names,
        context=None if certificate is None else certificate.context,
        shutdown=state.shutdown,
    )
    http = await listen(settings.http_port, routes[Ports.APPLICATIONS], listening=kept_http)
    state.shutdown.leave_connections.append(http.leave_connections)
    metrics = grpc = None
    if settings.metrics_port is not None:
        metrics = await listen(settings.metrics_port, routes[Ports.METRICS])
    data = await open_members_listener(
        settings.data_host,
        settings.data_port,
        routes[Ports.SITES],
        context,
        callers,
        state.members_hosts,
        state.shutdown,
        partial(add_load, state),
    )
    control.on_adopt, control.on_relay = data.adopt, relaying.start
    if settings.grpc_port is not None:
        grpc = GrpcServer(state, authorizer, inference, server_metadata, repository)
        await grpc.open(settings.http_host, settings.grpc_port, certificate, kept_grpc)
        if kept_grpc is not None:
            state.shutdown.leave_connections.append(grpc.leave_connections)
    calls = listen_privately(Path(settings.calls_socket)) if settings.calls_socket else None
    await control.say_ready(http.port, data.port, *(0 if server is None else server.port for server in (grpc, metrics)))
    start = partial(_start_when_settled, state, SETTLED_S_MAX if settings.waits_for_models else COLD_START_S)
    background = [
        control.report(),
        control.report_models(),
        inference.tap.run(),
        keep_collecting_garbage(),
        control.keep_reporting_history(),
        checker.run(),
        *([] if settings.http_fd is None else [start(http)]),
        *([] if settings.grpc_fd is None or grpc is None else [start(grpc)]),
    ]
    background += [] if certificate is None else [certificate.follow()]
    background += [] if calls is None else [InternalCallServer(state, inference, server_metadata).serve(calls)]
    tasks = [asyncio.create_task(work) for work in background]
    state.lag.start()
    try:
        await _until_stopped(control, state)
    finally:
        for task in tasks:
            task.cancel()
        state.lag.stop()
        control.report_history()
        for close in state.shutdown.close_connections:
            close()
        listeners = [server.close() for server in (http, data, grpc, metrics) if server is not None]
        await asyncio.gather(*tasks, *listeners, return_exceptions=True)
        state.application_limits.close()
        await control.flush_usage()
        for index in (*state.workers, *state.code.processes):
            state.detach(index)
        await peers.close()
        await relaying.close()
        control.close()


async def _until_stopped(control: ControlChannel, state: SiteState) -> None:
    gc.freeze()  # the garbage collector need not search the libraries during requests
    ends = [asyncio.create_task(control.serve()), asyncio.create_task(state.shutdown.run())]
    try:
        done, _ = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        for end in done:
            end.result()
    finally:
        for end in ends:
            end.cancel()
        await asyncio.gather(*ends, return_exceptions=True)
        if state.spans is not None:
            state.spans.close()


async def _start_when_settled(state: SiteState, within_s: float, listener: Listener | GrpcServer) -> None:
    """Accept connections of applications when the models are loaded: clients have waited for them since the restart."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            while not state.is_settled:  # noqa: ASYNC110 - a few times after a start
                await asyncio.sleep(SETTLED_STEP_S)
    await listener.start()


def _new_state(settings: GatewaySettings, site: str) -> SiteState:
    state = SiteState(settings.limits)
    state.rejoins_until = monotonic_s() + (REJOIN_S if settings.rejoins else COLD_START_S)
    if settings.collector:
        try:
            from agent.drivers.telemetry.span_export import SpanExport  # noqa: PLC0415 - an extra that few sites have
        except ImportError:
            _log.error("no spans are sent, because OpenTelemetry is not installed: %s", site_advice("tracing"))
            return state
        export = SpanExport(settings.collector, site, agent.__version__)
        state.spans = RequestSpans(export, settings.trace_share, Random())  # noqa: S311 - chooses some requests
    return state


def main() -> int:
    """Run the gateway; return 0 when it has ended and 1 if it cannot start."""
    descriptor = inherited_descriptor()
    exit_with_parent()
    raise_open_files()
    memory_tuning.keep_free(KEPT_FREE_BYTES)
    gc.collect()  # the garbage of the imports
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS_MAX)
    gc.enable()
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    logging.basicConfig(level=logging.INFO, format="gateway: %(levelname)s: %(message)s")
    harmless_exceptions.ignore_answers_at_shutdown()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.get_loop().set_exception_handler(harmless_exceptions.handle_exception)
        return runner.run(_run(descriptor))


if __name__ == "__main__":
    status = main()
    sys.stderr.flush()
    os._exit(status)  # does not wait for threads that still read blobs
