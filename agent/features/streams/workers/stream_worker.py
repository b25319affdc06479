"""The process that runs all streams of a site, and the only one that opens the inbox and the outbox.

It decodes no video and runs no model. Its channel brings the settings; its Unix socket serves events and frames.
"""

import asyncio
import itertools
import logging
import os
import signal
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import orjson
import uvloop
from aiohttp import web

from agent.config.proxy_settings import proxy_of
from agent.config.settings import SiteSettings
from agent.drivers.network.private_socket import listen_privately
from agent.drivers.processes.blocking_channel import exit_with_parent, inherited_descriptor
from agent.drivers.processes.gateway_client import GatewayClient
from agent.drivers.processes.process_channel import Channel
from agent.drivers.system import memory_tuning
from agent.drivers.telemetry.recent_log import keep_recent
from agent.features.streams.logic.previews import LARGE, SMALL
from agent.features.streams.logic.stream_messages import (
    FROM_STREAM_WORKER,
    MESSAGE_BYTES_MAX,
    TO_STREAM_WORKER,
    AuditReply,
    AuditRequest,
    StreamReport,
    StreamWorkerSettings,
)
from agent.features.streams.settings.sections import SinkSection, SourceSection
from agent.features.streams.workers.device_states import DeviceStates
from agent.features.streams.workers.inboxes import Condition, Inboxes, Readers
from agent.features.streams.workers.known_devices import KnownDevices
from agent.features.streams.workers.live_view import LiveView, current_picture
from agent.features.streams.workers.sinks.delivery import Delivery
from agent.features.streams.workers.stream_run import StreamRun, source_spec
from agent.features.streams.workers.totals_writer import TotalsWriter
from agent.foundation.errors import StoreFault, Unreachable
from agent.foundation.toml_reading import keys_of, read_table
from agent.logic.audit.hash_chain import Decision
from agent.logic.serving.error_responses import OK, error_of, status_of
from agent.wire.messagepack_codec import pack

THREADS_MAX = 1024
"""Several for each source, so that folders on a hanging mount hold up no other. They start on demand."""
ANNOUNCE_EVERY_S = 2.0
"""Also limits the messages about a source that comes and goes."""
KEPT_FREE_BYTES = 32 << 20
"""Freed memory that the heap keeps, enough for the largest frame. Otherwise each frame's pages are fetched anew."""


class StreamWorker:
    """Follows the control process's settings."""

    def __init__(self, channel: Channel, site: str, settings: SiteSettings) -> None:
        self._channel = channel
        self._client, self._proxy = GatewayClient(settings.calls_socket), proxy_of(settings.network)
        self._delivery = Delivery(settings.streams_dir, site, self._audit, settings.storage.outbox_mib << 20)
        self._pictures = LiveView(settings, self._delivery)
        self._totals = TotalsWriter(settings.totals_path)
        self._devices = KnownDevices(settings.devices_path)
        self._inboxes = Inboxes(settings.inbox_path)
        self._tasks = asyncio.TaskGroup()
        self._runs: dict[tuple[str, str], tuple[StreamRun, asyncio.Task[None]]] = {}
        self._device_states: dict[tuple[str, str], DeviceStates] = {}
        self._numbers = itertools.count()
        self._audits: dict[int, asyncio.Future[AuditReply]] = {}

    def routes(self) -> list[web.RouteDef]:
        """Return the routes of the worker's socket."""
        return [
            web.get("/streams/{name}/events", self._events),
            web.post("/frame", self._frame),
            web.post("/devices", self._list_devices),
            web.post("/device", self._show_device),
            web.post("/latest", self._latest),
            web.post("/snapshot", self._snapshot),
            web.post("/forget", self._forget),
            web.post("/forget-readings", self._forget_readings),
        ]

    async def run(self, first: StreamWorkerSettings) -> None:
        """Run until the channel closes."""
        async with self._tasks:
            await self._delivery.maintain()  # the first report must count the events that wait from before
            delivering = self._tasks.create_task(self._delivery.run())
            saving = self._tasks.create_task(self._totals.run())
            announcing = self._tasks.create_task(self._announce())
            await self._inboxes.load()
            self._configure(first)
            receiving = self._tasks.create_task(self._inboxes.run())
            remembering = self._tasks.create_task(self._devices.run())
            self._report()
            while (frame := await self._channel.receive()) is not None:
                message = TO_STREAM_WORKER.unpack(frame[0], MESSAGE_BYTES_MAX)
                if isinstance(message, StreamWorkerSettings):
                    self._configure(message)
                elif not isinstance(message, AuditReply):
                    self._report()
                elif (waiting := self._audits.get(message.number)) is not None and not waiting.done():
                    waiting.set_result(message)
            for _, task in self._runs.values():
                task.cancel()
            receiving.cancel()
            announcing.cancel()
            remembering.cancel()
            delivering.cancel()
            saving.cancel()

    async def _announce(self) -> None:
        while True:
            await self._delivery.announce({key: run.source_status() for key, (run, _) in self._runs.items()})
            await asyncio.sleep(ANNOUNCE_EVERY_S)

    def _configure(self, wanted: StreamWorkerSettings) -> None:
        settings = self._pictures.settings = _site_settings(wanted)
        self._delivery.configure(settings.get_tables(SinkSection), self._proxy, has_streams=bool(wanted.runs))
        self._delivery.limit(settings.storage.outbox_mib << 20)
        specs = {(stream.name, source): source_spec(stream.name, source, settings) for stream, source in wanted.runs}
        devices = self._devices.follow(specs.values())
        for key, (run, task) in list(self._runs.items()):
            if run.spec != specs.get(key):
                task.cancel()
                del self._runs[key], self._device_states[key]
        readers: dict[str, Readers] = {}
        for stream, source in wanted.runs:
            windows = {other.name: other.window for other, name in wanted.runs if name == source}
            residency = settings.get_tables(SourceSection)[source].residency
            readers[source] = Readers(specs[stream.name, source], residency, windows, devices[source])
        self._inboxes.follow(readers, wanted.restored_s)
        for (stream, source), normal in zip(wanted.runs, wanted.normal_answers, strict=True):
            key, part = (stream.name, source), settings.get_tables(SourceSection)[source]
            self._delivery.adopt(stream.name, stream.sink, part.residency)  # the plan has allowed this label there
            if key not in self._runs:
                run = StreamRun(stream, part, specs[key], self._client, self._delivery)
                run.pictures = self._pictures
                run.totals = self._totals
                run.devices = devices[source]
                run.intake_of = partial(self._inboxes.intake_of, source, stream.name)
                self._runs[key] = run, self._tasks.create_task(run.run())
                self._device_states[key] = DeviceStates(run, self._delivery)
                self._tasks.create_task(self._device_states[key].restore())
            self._device_states[key].configure(stream, part, normal)
            self._runs[key][0].is_collected = stream.model.partition(":")[0] in wanted.collected
            self._runs[key][0].person_fields = wanted.person_fields
            self._runs[key][0].configure(stream, part, wanted.rate_share)

    def _report(self) -> None:
        states = self._device_states
        runs = tuple(replace(run.status(), device_states=states[key].counts()) for key, (run, _) in self._runs.items())
        delivery = self._delivery.status()
        delivery["problems"] += self._inboxes.problems()
        with suppress(Unreachable):  # the control process has died, and the next read ends the worker
            self._channel.post(FROM_STREAM_WORKER.pack(StreamReport(runs, orjson.dumps(delivery))))

    async def _audit(self, decision: Decision) -> None:
        number = next(self._numbers)
        self._audits[number] = asyncio.get_running_loop().create_future()
        try:
            self._channel.post(FROM_STREAM_WORKER.pack(AuditRequest(number, pack(decision))))
            reply = await self._audits[number]
        finally:
            del self._audits[number]
        if reply.status != OK:
            raise error_of(reply.status, reply.error)

    async def _events(self, request: web.Request) -> web.StreamResponse:
        if all(stream != request.match_info["name"] for stream, _ in self._runs):
            raise web.HTTPNotFound(text="this stream does not run at this site; see atoll stream list --fleet")
        return await self._delivery.events_response(request)

    async def _forget(self, request: web.Request) -> web.Response:
        from agent.features.streams.workers.person_search import PersonSearch  # noqa: PLC0415 - loaded on first use

        order = orjson.loads(await request.read())
        search = PersonSearch(order["keys"], order["field"], order["conditions"])

        def meets(event: Mapping[str, Any]) -> bool | None:
            if (verdict := search.meets(event)) and not order["is_trial"]:
                self._pictures.forget(event)
            return verdict

        try:
            if not order["is_trial"]:  # first, or a waiting reading could become an event behind the search
                await self._erase_waiting(search.meets, search.names_person)
            counts = await self._delivery.forget(meets, is_trial=order["is_trial"])
            await self._devices.save()
            return web.json_response(counts)
        except StoreFault as error:
            told = {"what": error.what, "why": error.why, "mend": error.mend}
            return web.json_response({"error": told}, status=status_of(error))
        finally:  # last, because a run that has just begun may have read the events
            for run, _ in () if order["is_trial"] else self._runs.values():
                run.watch.forget(search.names_person)

    async def _forget_readings(self, _: web.Request) -> web.Response:
        for run, _task in self._runs.values():
            run.forget_readings()
        return web.json_response({})

    async def _list_devices(self, request: web.Request) -> web.Response:
        order = await request.json()
        return web.json_response(self._states_of(order).listing(order["find"]))

    async def _show_device(self, request: web.Request) -> web.Response:
        order = await request.json()
        return web.json_response(self._states_of(order).details(order["device"]))

    def _states_of(self, order: Mapping[str, Any]) -> DeviceStates:
        if (states := self._device_states.get((order["stream"], order["source"]))) is None:
            raise web.HTTPNotFound(text="this stream does not read this source; see atoll stream list")
        return states

    async def _erase_waiting(self, meets: Condition, names_person: Condition) -> None:
        try:
            await self._inboxes.forget(meets, names_person)
        finally:
            for run, _ in self._runs.values():
                run.forget(names_person)

    async def _latest(self, request: web.Request) -> web.Response:
        order = await request.json()
        events = await self._pictures.latest_events(order["stream"], order["source"], order["event"], order["device"])
        return web.json_response({"events": events})

    async def _snapshot(self, request: web.Request) -> web.Response:
        order = await request.json()
        return web.json_response(
            {"jpeg": await self._pictures.snapshot(order["stream"], order["source"], order["event"])}
        )

    async def _frame(self, request: web.Request) -> web.Response:
        order = await request.json()
        for (stream, source), (run, _) in self._runs.items():
            if source != order["source"] or order["stream"] not in ("", stream):
                continue
            if listing := self._device_states[stream, source].listing(order["find"]):
                return web.json_response(listing)
            if run.source and run.source.newest:
                picture = await current_picture(run.source.newest, run.analysed, SMALL if order["is_small"] else LARGE)
                return web.Response(body=orjson.dumps(picture), content_type="application/json")
        raise web.HTTPNotFound(text="no stream has a frame of this source; see atoll stream list")


def _site_settings(message: StreamWorkerSettings) -> SiteSettings:
    settings, _ = read_table(keys_of(SiteSettings), SiteSettings, orjson.loads(message.sections))
    assert settings is not None, "the control process has checked them"
    return replace(settings, site=replace(settings.site, name=message.site))


async def _serve(descriptor: int) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS_MAX))
    channel = Channel.from_descriptor(descriptor)
    if (frame := await channel.receive()) is None:
        return
    first = TO_STREAM_WORKER.unpack(frame[0], MESSAGE_BYTES_MAX)
    settings = _site_settings(first)
    keep_recent(settings.recent_log, "streams")
    with suppress(OSError):  # the outbox reports a full disk
        settings.streams_dir.mkdir(mode=0o700, exist_ok=True)
    worker, application = StreamWorker(channel, first.site, settings), web.Application()
    application.add_routes(worker.routes())
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    await web.SockSite(runner, listen_privately(settings.streams_socket)).start()
    running = asyncio.create_task(worker.run(first))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, running.cancel)
    with suppress(asyncio.CancelledError):
        await running


def main() -> int:
    """Run the worker; return its exit status."""
    descriptor = inherited_descriptor()
    exit_with_parent()
    memory_tuning.keep_free(KEPT_FREE_BYTES)
    logging.basicConfig(level=logging.INFO, format="streams: %(levelname)s: %(message)s")
    try:
        # Closing the runner would wait for threads.
        asyncio.Runner(loop_factory=uvloop.new_event_loop).run(_serve(descriptor))
    except Exception:
        logging.getLogger("atoll.streams").exception("the stream worker has failed")
        return 1
    return 0


if __name__ == "__main__":
    os._exit(main())  # does not wait for threads that a silent server holds up
