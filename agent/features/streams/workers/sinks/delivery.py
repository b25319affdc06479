"""Stores the events of streams, and delivers them to sinks and to readers of server-sent events.

Each sink gets one batch at a time, which is sent until the sink takes it: in order, and at least once. The outbox and
each sink have a thread, so neither a slow disk nor a silent server holds up the event loop or another sink.

Source: WHATWG HTML, section 9.2 (``text/event-stream``).
"""

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, TypeVar, TypeVarTuple

import orjson
from aiohttp import web

from agent.drivers.network.http_proxy import Proxy
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.drivers.system.state_files import read_state_file, replace_file, require_type
from agent.features.streams.drivers.outbox import BATCH_EVENTS_MAX, BYTES_MAX, Event, LabelledStream, Outbox
from agent.features.streams.logic.gaps import GAP, make_gap
from agent.features.streams.settings.sections import SinkSection
from agent.features.streams.workers.sinks.connections import MqttSink, WebhookSink, connect
from agent.features.streams.workers.sinks.mqtt_status import SourceStatus, Statuses
from agent.foundation.backoff import Backoff
from agent.foundation.errors import AtollError, Busy, Corruption, StoreFault, Unreachable
from agent.logic.audit import sink_batches
from agent.logic.audit.hash_chain import Decision

EVENT_BYTES_MAX: Final = 64 << 10
"""Half of what AWS IoT takes in one message."""
MAINTAIN_EVERY_S: Final = 5.0
"""A power cut loses the events of this time at most; syncing each one would wear out an SD card."""
IDLE_S: Final = 2.0
"""How often an idle connection is checked, to a sink or to a reader."""
RETRY: Final = Backoff(first_s=0.25, max_s=10.0)
PUBLIC_PAUSE_S: Final = 5.0
"""Between the batches of a public sink without backlog, so that the audit log holds a month of them."""
LOSS_SHOWN_S: Final = 3600.0
"""How long a loss of events stays a problem, so that an alert is sent and somebody sees it."""
STATUS_EVENT_EVERY_S: Final = 300.0
"""A webhook has no last will, so it tells a dead site by the lack of these events."""

_log = logging.getLogger("atoll.sinks")
T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class _Sender:
    """One sink's connection, which only its thread uses, and how delivery goes."""

    def __init__(self, part: SinkSection, proxy: Proxy | None, name_file: Path) -> None:
        """``name_file`` has the site's name under which the broker has last got a status."""
        self.part, self.proxy, self._name_file = part, proxy, name_file
        self.is_withdrawn = False
        """The site has no streams, and the broker no status of it."""
        self.thread = ThreadPoolExecutor(1, "sink")
        self.added = asyncio.Event()
        self.problem: AtollError | None = None
        self.delivered, self.status_problem = 0, ""
        self.audited: dict[tuple[str, str, tuple[str, ...]], int] = {}
        """The last id of the current batch that has an audit entry, by host, stream and label."""
        self.to_adopt: list[LabelledStream] = []
        """See ``Delivery.adopt``."""
        self._connection: MqttSink | WebhookSink | None = None

    def connected(self, site: str) -> MqttSink | WebhookSink:
        if isinstance(self._connection, MqttSink) and monotonic_s() > self._connection.renew_at:
            self.disconnect()
        if self._connection is None:
            part, last_name = replace(self.part, status_topic="") if self.is_withdrawn else self.part, ""
            try:
                mend = "if the site was renamed, delete its former status at the broker"
                last_name = read_state_file(self._name_file, _decode_name, mend) or ""
            except Corruption as error:
                _log.warning("the name under which a sink knew this site is lost: %s", error)
            self._connection = connect(part, self.proxy, site, "" if last_name == site else last_name)
            if last_name != site and isinstance(self._connection, MqttSink) and self._connection.status:
                with suppress(OSError):  # the outbox reports a full disk
                    replace_file(self._name_file, orjson.dumps(site))
        return self._connection

    def withdraw(self) -> None:
        if isinstance(self._connection, MqttSink):
            self._connection.withdraw()
            self._connection = None
        self.is_withdrawn = True

    def disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


class Delivery:
    """The outbox of a site, and its sinks."""

    def __init__(
        self, folder: Path, site: str, audit: Callable[[Decision], Awaitable[None]], bytes_max: int = BYTES_MAX
    ) -> None:
        """``audit`` returns when the entry is on disk, and raises an ``AtollError`` if the events must not leave."""
        self._folder, self._site, self._audit, self._has_streams = folder, site, audit, True
        self._outbox, self._thread = Outbox(folder, bytes_max), ThreadPoolExecutor(1, "outbox")
        self._senders: dict[str, _Sender] = {}
        self._configured, self._added = asyncio.Event(), asyncio.Event()
        self._losses: dict[str, tuple[float, str, str]] = {}
        """Time, evidence and remedy, by the code of the finding."""
        self._unstored = self._dropped = self._damages = 0
        self._statuses: Statuses = {}
        self._status_events: dict[tuple[str, str], tuple[SourceStatus, float]] = {}
        """The last status that has become an event, and when."""

    def configure(self, sinks: Mapping[str, SinkSection], proxy: Proxy | None, *, has_streams: bool = True) -> None:
        """Deliver to these sinks from now on. Events wait for a name, so they follow a changed address."""
        same = {
            name: kept for name, kept in self._senders.items() if (kept.part, kept.proxy) == (sinks.get(name), proxy)
        }
        self._senders = {
            name: same.get(name) or _Sender(part, proxy, self._folder / f"sink-{name}.site")
            for name, part in sinks.items()
        }
        for sender in same.values():
            sender.to_adopt = []
        self._has_streams = has_streams
        self._configured.set()

    def adopt(self, stream: str, sink: str, label: Sequence[str]) -> None:
        """Give a stream's sink the events with this label that wait for a sink that the site lacks, as after a typo."""
        if sender := self._senders.get(sink):
            sender.to_adopt.append((stream, label))

    def limit(self, bytes_max: int) -> None:
        """Change the size of the outbox, from the next event on."""
        self._outbox.bytes_max = bytes_max

    async def maintain(self) -> None:
        """Open and sync the outbox, as ``run`` does regularly. From then on, ``status`` counts the stored events."""
        with suppress(StoreFault):  # ``add`` reports it if it costs events
            await self._stored(self._outbox.maintain)

    async def run(self) -> None:
        """Deliver until cancelled."""
        tasks: dict[_Sender, asyncio.Task[None]] = {}
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    self._configured.clear()
                    for gone in tasks.keys() - self._senders.values():
                        tasks.pop(gone).cancel()
                    for name, sender in self._senders.items():
                        tasks[sender] = tasks.get(sender) or group.create_task(self._deliver(name, sender))
                    await self.maintain()
                    await _wait(self._configured, MAINTAIN_EVERY_S)
        finally:
            await self._stored(self._outbox.close)

    async def add(self, stream: str, sink: str, events: Sequence[Mapping[str, Any]], label: Sequence[str] = ()) -> None:
        """Store events with ``id``, ``site`` and ``stream``. Those that cannot be stored are counted and reported."""
        bodies = [orjson.dumps({"site": self._site, "stream": stream, **event}) for event in events]
        fitting = [body for body in bodies if len(body) <= EVENT_BYTES_MAX]
        if len(fitting) < len(bodies):
            self._unstored += len(bodies) - len(fitting)
            evidence = f"events of the stream {stream} were dropped: they have more than {EVENT_BYTES_MAX >> 10} KiB"
            self._lose("event-size", evidence, "let its model give shorter responses")
        if not fitting:
            return
        try:
            await self._stored(self._outbox.add, stream, sink, label, fitting)
        except StoreFault as error:
            self._unstored += len(fitting)
            self._lose("outbox-disk", f"events were dropped because {error.what}: {error.why}", error.mend)
        if sender := self._senders.get(sink):
            sender.added.set()
        self._added.set()
        self._added = asyncio.Event()

    async def announce(self, statuses: Statuses) -> None:
        """Take the present status of all runs; receivers get what has changed."""
        before, self._statuses, now = self._statuses, statuses, monotonic_s()
        self._status_events = {key: told for key, told in self._status_events.items() if key in statuses}
        for (stream, source), status in statuses.items():
            if (sender := self._senders.get(status.sink)) is None:
                continue
            if status != before.get((stream, source)):
                sender.added.set()
            told, told_at = self._status_events.get((stream, source), (None, now))
            if sender.part.status_events and (status != told or now - told_at >= STATUS_EVENT_EVERY_S):
                self._status_events[stream, source] = status, now
                event = {"source": source, "at": round(wall_s(), 3), "event": "status", **status.content}
                await self.add(stream, status.sink, [event], status.label)

    async def latest(
        self, stream: str, label: Sequence[str], before: int | None, is_wanted: Callable[[bytes], bool], count: int
    ) -> list[bytes]:
        """See ``Outbox.latest``."""
        return await self._stored(self._outbox.latest, stream, label, before, is_wanted, count)

    async def forget(self, meets: Callable[[Mapping[str, Any]], bool | None], *, is_trial: bool) -> dict[str, int]:
        """Erase the events that meet a condition, and count those for which it gives None. Streams go on meanwhile."""
        ids: list[int] = []
        last_id = undelivered = unclear = 0
        end = await self._stored(self._outbox.last_id)
        while last_id < end and (events := await self._stored(self._outbox.page, last_id)):
            last_id = events[-1].id
            for event in events:
                if verdict := meets(orjson.loads(event.body)):
                    ids.append(event.id)
                    undelivered += bool(event.sink)
                unclear += verdict is None
        if not is_trial:
            await self._stored(self._outbox.erase, ids)
        return {"events": len(ids), "undelivered_events": undelivered, "unclear_events": unclear}

    def status(self) -> dict[str, Any]:
        """Return counters since the start, and the current problems."""
        outbox = self._outbox
        working = {name for name, sender in self._senders.items() if sender.delivered and sender.problem is None}
        waiting = dict(outbox.waiting).items()
        return {
            "bytes": outbox.used_bytes,
            # Beside a busy camera, one batch is nearly always on its way.
            "backlog": {sink: count for sink, count in waiting if count > (BATCH_EVENTS_MAX if sink in working else 0)},
            "has_status": any(not (sender.is_withdrawn or sender.problem) for sender in self._senders.values()),
            "dropped": outbox.dropped + self._unstored,
            "sinks": {
                name: {
                    "waiting": outbox.waiting[name],
                    "delivered": sender.delivered,
                    "problem": str(sender.problem or ""),
                }
                for name, sender in self._senders.items()
            },
            "problems": [
                dict(zip(("code", "evidence", "remedy"), problem, strict=True)) for problem in self._problems()
            ],
        }

    def _problems(self) -> Iterator[tuple[str, str, str]]:
        for name, sender in self._senders.items():
            if (error := sender.problem) is not None:
                cause = ": ".join(filter(None, (error.what, error.why)))
                yield f"sink-{name}", f"the sink {name} gets no events: {cause}", error.mend
            elif sender.status_problem and sender.part.status_topic:
                remedy = "let this user read, write and retain status_topic and the topics below it"
                yield f"sink-{name}", f"the sink {name} gets no status: {sender.status_problem}", remedy
        for code, (at, evidence, remedy) in self._losses.items():
            if monotonic_s() - at < LOSS_SHOWN_S:
                yield code, evidence, remedy

    async def events_response(self, request: web.Request) -> web.StreamResponse:
        """Send the events of the stream ``name`` that follow ``Last-Event-ID``, or else those from now on."""
        try:
            last_id = await self._stored(self._outbox.last_id)
        except StoreFault as error:
            raise web.HTTPServiceUnavailable(text=str(error)) from None
        last_id = min(last_id, int(request.headers.get("Last-Event-ID", last_id)))
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        with suppress(ConnectionError, StoreFault):  # the reader resumes
            await response.prepare(request)
            await response.write(b"id: %d\n\n" % last_id)  # so that it can, even before its first event
            written_at, told = monotonic_s(), set[bytes]()
            is_behind = "Last-Event-ID" in request.headers  # the first comment tells it that it has caught up
            stream = request.match_info["name"]
            # The id 0 asks for all that is kept, which leaves no gap.
            known_loss = 0 if last_id else await self._stored(self._outbox.lost_until, stream)
            while True:
                if "status" in request.query:
                    before, told = told, set(self._status_messages(stream))
                    for message in sorted(told - before):
                        await response.write(message)
                added = self._added
                events = await self._stored(self._outbox.after, stream, last_id)
                lost_until = await self._stored(self._outbox.lost_until, stream)
                if lost_until > max(last_id, known_loss):
                    gap = make_gap(self._site, stream, last_id, lost_until)
                    await response.write(b"event: %b\ndata: %b\n\n" % (GAP.encode(), orjson.dumps(gap)))
                    known_loss = lost_until
                if events or is_behind or monotonic_s() - written_at >= IDLE_S:
                    await response.write(b"".join(b"id: %d\ndata: %b\n\n" % (e.id, e.body) for e in events) or b":\n")
                    written_at, is_behind = monotonic_s(), is_behind and bool(events)
                if events:
                    last_id = events[-1].id
                else:
                    await _wait(added, written_at + IDLE_S - monotonic_s())
        return response

    def _status_messages(self, name: str) -> Iterator[bytes]:
        for (stream, source), status in self._statuses.items():
            if stream == name:
                about = {"site": self._site, "stream": stream, "source": source}
                yield b"event: status\ndata: %b\n\n" % orjson.dumps(about | status.content)

    async def _deliver(self, name: str, sender: _Sender) -> None:
        pause_s = 0.0
        try:
            while True:
                sender.added.clear()
                try:
                    has_more = await self._send_batch(name, sender)
                except AtollError as error:
                    sender.thread.submit(sender.disconnect)
                    # Servers close idle connections, so the first failure of a connection is no news.
                    if pause_s or not isinstance(error, Unreachable):
                        if str(error) != str(sender.problem):
                            _log.warning("the sink %s gets no events: %s", name, error)
                        sender.problem = error
                    pause_s = RETRY.next_s(pause_s)
                    await asyncio.sleep(max(pause_s, error.retry_after_s if isinstance(error, Busy) else 0.0))
                    continue
                if sender.problem is not None:
                    _log.info("the sink %s gets events again", name)
                sender.problem, pause_s = None, 0.0
                if not has_more:
                    await (asyncio.sleep(PUBLIC_PAUSE_S) if sender.part.public else _wait(sender.added, IDLE_S))
        finally:
            if all(_status_place(other.part) != _status_place(sender.part) for other in self._senders.values()):
                sender.thread.submit(sender.withdraw)
            sender.thread.submit(sender.disconnect)
            sender.thread.shutdown(wait=False)

    async def _send_batch(self, name: str, sender: _Sender) -> bool:
        """Send the next batch, which may be empty; return whether it has left a backlog."""
        run = asyncio.get_running_loop().run_in_executor
        if sender.is_withdrawn and self._has_streams:
            await run(sender.thread, sender.disconnect)
            sender.is_withdrawn = False
        connection = await run(sender.thread, sender.connected, self._site)
        while sender.to_adopt:  # between two batches, or an acknowledgement would cover the older events too
            streams, sender.to_adopt = sender.to_adopt, []
            with suppress(StoreFault):  # delivery goes on while the disk is full, and they wait for the next start
                if await self._stored(self._outbox.adopt, name, streams, {*self._senders}):
                    sender.audited.clear()
        events = await self._stored(self._outbox.next_batch, name)
        has_more = 0 < len(events) < self._outbox.waiting[name]
        if events and sender.part.public:
            await self._write_audit(name, sender, connection.host, events)
        try:
            await run(sender.thread, connection.send, [event.body for event in events])
        except AtollError:
            if isinstance(connection, MqttSink):  # a broker that limits the rate may never take a whole batch
                await self._note_sent(name, sender, connection, events[: connection.sent])
            raise
        await self._note_sent(name, sender, connection, events)
        sender.audited.clear()
        if isinstance(connection, MqttSink):
            await self._send_status(name, sender, connection)
        if not (self._has_streams or sender.is_withdrawn):
            await run(sender.thread, sender.withdraw)
        return has_more

    async def _note_sent(
        self, name: str, sender: _Sender, connection: MqttSink | WebhookSink, events: Sequence[Event]
    ) -> None:
        if not events:
            return
        with suppress(StoreFault):  # at worst, they are sent again after a restart
            await self._stored(self._outbox.acknowledge, name, events[-1].id)
        too_large = connection.too_large if isinstance(connection, MqttSink) else []
        sender.delivered += len(events) - len(too_large)
        self._unstored += len(too_large)
        for error in too_large:
            self._lose("event-size", f"events for the sink {name} were dropped: {error.what}", error.mend)

    async def _send_status(self, name: str, sender: _Sender, connection: MqttSink) -> None:
        if topics := connection.status:
            changes = topics.changes(self._statuses, name)
            for (stream, _), status in changes.items() if sender.part.public else ():
                place, size = sender.part.jurisdiction or "", len(orjson.dumps(status.content))
                await self._audit(sink_batches.batch(name, connection.host, place, stream, status.label, (), size))
            await asyncio.get_running_loop().run_in_executor(sender.thread, connection.send_status, changes)
        sender.status_problem = connection.status_problem

    async def _write_audit(self, name: str, sender: _Sender, host: str, events: list[Event]) -> None:
        """Write one entry for each stream and label, except for events that have one from a failed attempt."""
        groups: defaultdict[tuple[str, tuple[str, ...]], list[Event]] = defaultdict(list)
        for event in events:
            if event.id > sender.audited.get((host, event.stream, event.label), 0):
                groups[event.stream, event.label].append(event)
        for (stream, label), some in groups.items():
            ids, size = [event.id for event in some], sum(len(event.body) for event in some)
            await self._audit(sink_batches.batch(name, host, sender.part.jurisdiction or "", stream, label, ids, size))
            sender.audited[host, stream, label] = ids[-1]

    async def _stored(self, method: Callable[[*Ts], T], *arguments: *Ts) -> T:
        """Call a method of the outbox in its thread, and note what it has lost."""
        outbox = self._outbox
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, method, *arguments)
        finally:
            dropped, damages = outbox.dropped, outbox.damages
            if damages > self._damages:
                evidence = "the outbox was damaged, and the events that waited in it are lost"
                self._lose("outbox-damaged", evidence, f"check the disk, and delete {outbox.damaged_path}")
            elif dropped > self._dropped:
                evidence = f"the outbox is at its limit: it has dropped its {dropped:,} oldest events"
                self._lose("outbox-full", evidence, "bring the sink back, and check the free space of state_dir")
            self._dropped, self._damages = dropped, damages

    def _lose(self, code: str, evidence: str, remedy: str) -> None:
        if monotonic_s() - self._losses.get(code, (-math.inf,))[0] >= LOSS_SHOWN_S:
            _log.warning("%s", evidence)
        self._losses[code] = monotonic_s(), evidence, remedy


def _status_place(part: SinkSection) -> object:
    return part.url, part.url_file, part.status_topic, part.public


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


def _decode_name(content: bytes) -> str:
    return require_type(orjson.loads(content), str)
