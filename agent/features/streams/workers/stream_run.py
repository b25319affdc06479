"""Runs one stream on one source: input, model, event machine, outbox.

A run has one request under way, so a slow model never builds up a queue of frames. While the model is unavailable,
files and readings wait for it, and a camera's frames are dropped.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from statistics import median
from typing import Any, Final

from agent.config.settings import SiteSettings
from agent.drivers.processes.gateway_client import GatewayClient
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.drivers.system.extras import site_advice
from agent.features.streams.logic.device_watch import DeviceWatch
from agent.features.streams.logic.events import Changes, Event, EventMachine, Tracks, event_machine
from agent.features.streams.logic.image_size import SizeRequirement
from agent.features.streams.logic.late_answers import QUIET_S
from agent.features.streams.logic.liveness import NAME_CHARS_MAX, Devices
from agent.features.streams.logic.model_fit import ModelMismatch
from agent.features.streams.logic.model_requests import ModelRequest, frame_request
from agent.features.streams.logic.repeated_stays import RepeatedStays
from agent.features.streams.logic.source_spec import LOOK_EVERY_S, SourceSpec, finished_files_name
from agent.features.streams.logic.stream_messages import RunState, RunStatus, StreamProblem
from agent.features.streams.logic.video_boundaries import AnalysedFrame, VideoBoundaries
from agent.features.streams.logic.window_requests import window_request
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers.live_view import LiveView
from agent.features.streams.workers.run_checks import RunChecks, input_problems, status_for_receivers
from agent.features.streams.workers.sensor_windows import ERROR_CHARS_MAX, SEE_LIST, SensorWindows
from agent.features.streams.workers.sinks.delivery import Delivery
from agent.features.streams.workers.sinks.mqtt_status import SourceStatus
from agent.features.streams.workers.sources.intake import IntakeOf
from agent.features.streams.workers.sources.opening import open_source
from agent.features.streams.workers.sources.source import Frame, Outcome, Reading, Source
from agent.features.streams.workers.stream_model import UNAVAILABLE, InputRejected, StreamModel
from agent.features.streams.workers.totals_writer import TotalsWriter
from agent.foundation.errors import AtollError, NotFound, Refused
from agent.logic.bundles.column_kinds import column_name
from agent.logic.bundles.persons import written_key
from agent.logic.serving.fair_queue import APPLICATION_CHARS_MAX
from agent.logic.serving.model_answers import Result
from agent.logic.serving.model_signature import Signature
from agent.wire.documents.stream import Stream
from agent.wire.internal.calls import Caller
from agent.wire.messagepack_codec import STRING_CHARS_MAX

RETRY_S: Final = 0.5
VERSION_EVERY_S: Final = 2.0
"""While failed inputs wait, the model is asked this often whether it has a new version."""
UNSURE_S_MAX: Final = 60.0
"""If a reading's time is less certain, no maintenance log may label it."""
RECENT_S: Final = 20.0
"""The time over which rate and lag are measured: two looks at a still scene."""
RECENT_MAX: Final = 50
"""The most inputs over which they are measured."""


def source_spec(stream: str, source: str, settings: SiteSettings) -> SourceSpec:
    """Return how a stream connects to its source. Any other change applies without a new connection."""
    part = settings.get_tables(SourceSection)[source]
    if part.url.startswith("/") and not part.time_zone:  # a shop's recorder shows the shop's time
        part = replace(part, time_zone=settings.maintenance.time_zone or "")
    state_file = settings.streams_dir / finished_files_name(stream, source, part.url)
    return part.spec(source, settings.site.name or "", state_file=str(state_file))


class StreamRun:
    """One stream on one source. It is paused until ``configure``."""

    def __init__(
        self, stream: Stream, part: SourceSection, spec: SourceSpec, client: GatewayClient, delivery: Delivery
    ) -> None:
        self._stream, self._part, self.spec, self._client, self._delivery = stream, part, spec, client, delivery
        self.source: Source | None = None
        self.analysed: tuple[Frame, Result, Stream] | None = None
        """The last frame that the model has answered, for the web UI."""
        self.pictures: LiveView | None = None
        self.totals: TotalsWriter | None = None
        self.intake_of: IntakeOf | None = None
        self.person_fields: tuple[str, ...] = ()
        self._input: Frame | Reading | None = None
        """The one that is being analysed, which may wait long for the model. None if it was erased meanwhile."""
        self.devices = Devices(spec.silent_after_s, spec.expected_devices, monotonic_s())
        self.watch = DeviceWatch(stream)
        self._still_before = 0
        self._checks, self._seams, self._stays = RunChecks(), VideoBoundaries(), RepeatedStays()
        self._tracks_seen_at: dict[int, float] = {}
        self._model = StreamModel(client, stream.model, stream.answer_field)
        self._machine, self._sensors = _machine(stream, part), SensorWindows(stream, spec)
        self._fps, self._may_run = stream.fps, asyncio.Event()
        self._counts: Counter[str] = Counter()
        self._recent: deque[tuple[float, float]] = deque(maxlen=RECENT_MAX)
        """When inputs were done, and their lag."""
        self._began_at, self._began_unix_s = monotonic_s(), wall_s()
        self._version = self._served_by = ""
        self.is_collected = False
        """Whether a data set keeps the model's inputs."""
        self._has_boxes = False
        self._problem: StreamProblem | None = None

    def configure(self, stream: Stream, part: SourceSection, rate_share: float) -> None:
        """Apply changes. Tracks and windows go on unless their own terms have changed."""
        if isinstance(self._machine, Tracks) and _event_terms(stream, part) == _event_terms(self._stream, part):
            self._machine.redraw(part.lines, part.zones, part.inside, part.stay_s_max)
        elif _event_terms(stream, part) != _event_terms(self._stream, self._part):
            self._machine, self._stays = _machine(stream, part), RepeatedStays()
        if _event_terms(stream, part) != _event_terms(self._stream, self._part):
            self._seams = VideoBoundaries()
        if any(getattr(stream, key) != getattr(self._stream, key) for key in ("window", "every", "fields")):
            self._sensors = SensorWindows(stream, self.spec)
        if self.source and stream.fields != self._stream.fields:
            self.source.settings_check.note_change(wall_s(), self.source.losses)
        if (stream.model, stream.answer_field) != (self._model.name, self._model.field):
            self._model = StreamModel(self._client, stream.model, stream.answer_field)
            self._version, self._problem = "", None
        self._stream, self._part = stream, part
        if rate_share:
            self._fps = stream.fps * rate_share
            self._may_run.set()
        else:
            self._may_run.clear()
        self._tune_source()

    async def run(self) -> None:
        """Run until cancelled. A pause closes a camera, because decoding heats the machine too."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_model())
            tasks.create_task(self._follow_late_readings())
            await self._read_source()

    async def _follow_model(self) -> None:
        """Have failed inputs tried again with each new version, also while the source sends nothing."""
        while True:
            await asyncio.sleep(VERSION_EVERY_S)
            if (source := self.source) and source.retries:
                model = self._model
                model.forget_signature()
                with suppress(AtollError):
                    version = (await model.signature(self._caller())).version
                    source.retries.follow((model.name, version, model.field, self._stream.fields))

    async def _follow_late_readings(self) -> None:
        """Report a device's present answer after its late readings, also if nothing follows them."""
        while True:
            await asyncio.sleep(QUIET_S)
            await self._report_overtaken()

    async def _read_source(self) -> None:
        while True:
            spec = replace(self.spec, fps=self._fps, is_gated=self._stream.motion)
            async with open_source(spec, self.intake_of) as source:
                self.source, source.devices, source.after_file = source, self.devices, self._end_file
                await self._await_model()
                while (item := await source.next()) is not None and (source.is_queued or self._may_run.is_set()):
                    await self._take(item, must_wait=source.is_queued)
                    await self._report_overtaken()
            self.source = None
            self._counts.update(asdict(source.counts))
            await self._may_run.wait()

    def forget(self, meets: Callable[[Event], bool | None]) -> None:
        """Keep these answers out of later events, and these readings out of later windows."""
        if isinstance(self._machine, Changes):
            self._machine.forget(meets)

        def is_meant(reading: Reading) -> bool | None:
            rows = reading.failed_window or reading.values
            return meets({"topic": reading.topic, "device": reading.device, "answer": rows})

        if self.source:
            self.source.forget(is_meant)
            self.source.late_answers.forget(meets)
            self.source.frozen_sensors.forget(meets)
        if isinstance(self._input, Reading) and is_meant(self._input):
            self._input = None
        self._sensors.windows.forget(lambda device, rows: meets({"device": device, "answer": rows}))
        self.devices.forget(meets)

    def watch_reading(self, reading: Reading) -> None:
        """Keep a reading for its device's page, and check it for frozen sensors."""
        device = (reading.device or reading.topic)[:NAME_CHARS_MAX]
        values = self.watch.read(device, reading.happened_at, reading.values, is_late=reading.is_late)
        if self.source and not reading.is_late:
            self.source.frozen_sensors.read(device, values, wall_s())

    def forget_readings(self) -> None:
        """Drop all that ``watch_reading`` has kept of their values."""
        self.watch.forget_readings()
        if self.source:
            self.source.frozen_sensors.forget_values()

    @property
    def sensors(self) -> SensorWindows:
        """The windows and the faults of the devices."""
        return self._sensors

    @property
    def can_count(self) -> bool:
        """Whether something that passes now would be counted."""
        is_blind = self._checks.is_too_slow or self._checks.picture_fault
        return self._is_alive and self._may_run.is_set() and self._problem is None and not is_blind

    @property
    def _is_alive(self) -> bool:
        source = self.source
        return source is not None and source.fault is None and (source.is_queued or source.counts.received > 0)

    def _devices(self) -> dict[str, bool]:
        return self.devices.alive(monotonic_s())

    def source_status(self) -> SourceStatus:
        """Return what receivers learn about this run."""
        status, failing = self.status(), self._sensors.failing_devices(monotonic_s())
        can_count = self.can_count and not failing and not self._sensors.is_behind(monotonic_s())
        told = status_for_receivers(status, self._devices(), failing, is_alive=self._is_alive, can_count=can_count)
        return SourceStatus(self._stream.sink, self._part.residency, told)

    def status(self) -> RunStatus:
        """Return the state, the problems and the counters."""
        source, now = self.source, monotonic_s()
        counts = self._counts + Counter(asdict(source.counts) if source else {})
        problems = self._list_problems(now)
        state = self._run_state(problems, counts["received"])
        since = max(now - RECENT_S, self._recent[0][0] if len(self._recent) == RECENT_MAX else self._began_at)
        lags = [lag_s for at, lag_s in self._recent if at > since]
        devices = self._devices()
        return RunStatus(
            self._stream.name,
            self.spec.name,
            state,
            tuple(problems),
            self._version,
            self._served_by,
            fps=round(len(lags) / (now - since), 2) if lags else 0.0,
            lag_s=round(median(lags), 4) if lags else 0.0,
            devices=len(devices),
            silent_devices=len(devices) - sum(devices.values()),
            device_states=None,  # the worker adds them
            **{key: counts[key] for key in ("analysed", "still", "skipped", "damaged", "failed", "events")},
        )

    def _list_problems(self, now: float) -> list[StreamProblem]:
        """Return what is wrong with the run; a fault of the source comes first."""
        source = self.source
        problems = [self._problem] if self._problem and self._may_run.is_set() else []
        if source is not None:
            if (fault := source.fault) is not None:
                evidence = f"source {self.spec.name} fails: {fault.evidence}"
                problems.insert(0, StreamProblem("stream-source", evidence, fault.remedy))
            if warning := source.file_warning:
                evidence = f"the latest file of source {self.spec.name} {warning[0]}"
                problems.append(StreamProblem("stream-file", evidence, warning[1], is_advice=True))
            problems += input_problems(self._stream.name, source, wall_s())
        if self.totals:
            problems += self.totals.problems((self._stream.name, self.spec.name))
        told = {problem.evidence for problem in problems}
        problems += [problem for problem in self._sensors.problems(now) if problem.evidence not in told]
        if self._is_alive and self._may_run.is_set():
            problems += self._checks.problems(self._stream, self.spec.name, self._fps, self._devices())
        return problems

    def _run_state(self, problems: list[StreamProblem], received: int) -> RunState:
        if not self._may_run.is_set():
            return "paused"
        if any(not problem.is_advice for problem in problems):
            return "failing"
        # A folder may stay empty for days.
        source = self.source
        is_listening = source is not None and source.is_queued and not source.is_subscribing
        return "running" if received or is_listening else "starting"

    async def _await_model(self) -> None:
        """Report a missing or unfit model even while the source sends nothing."""
        while self._may_run.is_set():
            try:
                self._checks.require_fit(self._stream, await self._model.signature(self._caller()))
            except AtollError as error:
                self._model.forget_signature()
                self._problem = self._model_problem(error)
                await asyncio.sleep(RETRY_S)
            else:
                self._problem = None
                return

    async def _take(self, item: Frame | Reading, *, must_wait: bool) -> None:
        self._input, rows = item, None
        if isinstance(item, Frame):
            request_for = partial(frame_request, pixels=item.pixels, fitted=item.fitted)
        elif (rows := item.failed_window or await self._window_with(item)) is not None:
            request_for = partial(window_request, rows=rows, fields=self._sensors.gaps.fields)
        else:
            return
        problem_before = self._problem
        while await self._may_go_on():
            try:
                await self._analyse(item, request_for)
            except Exception as error:  # noqa: BLE001 - no input or answer may stop the other streams
                # Any reading may be wrong. Pictures are all alike, so only the model itself can reject one.
                lasting = (*UNAVAILABLE, ModelMismatch) if isinstance(item, Reading) else (AtollError, ImportError)
                if isinstance(error, InputRejected) or not isinstance(error, lasting):
                    if self._is_retried(item):  # it has been counted and reported
                        self._restore_rejection(item, error)
                        self._problem = problem_before
                    else:
                        self._problem = self._input_problem(error)
                    self._note_failure(item, rows)
                    break
                self._problem = self._model_problem(error, may_quote=isinstance(error, UNAVAILABLE))
                await asyncio.sleep(RETRY_S)
                if not must_wait:
                    break
            else:
                self._problem = None
                return
        self._counts["failed"] += not self._is_retried(item)

    async def _may_go_on(self) -> bool:
        """Wait for the end of a pause; False if the present input has been erased."""
        await self._may_run.wait()
        return self._input is not None

    def _is_retried(self, item: Frame | Reading) -> bool:
        if isinstance(item, Reading):
            return item.failed_window is not None
        return bool(self.source and self.source.playback and self.source.playback.is_retried)

    def _restore_rejection(self, item: Frame | Reading, error: Exception) -> None:
        """A device must not look normal after a restart, if the model still fails on its newest readings."""
        if not (self.source and isinstance(item, Reading) and item.happened_at < self._began_unix_s):
            return
        if not self.source.late_answers.has_newer(item.device or item.topic, item.happened_at):
            self._sensors.rejected(item, self._input_problem(error).private, monotonic_s())

    def _note_failure(self, item: Frame | Reading, rows: list[dict[str, Any]] | None) -> None:
        """Tell the source, which offers the input again later."""
        if (source := self.source) is None:
            return
        if isinstance(item, Frame):
            if source.playback:
                source.playback.failed(item)
        elif self._problem and not self._is_retried(item):
            self._sensors.rejected(item, self._problem.private, monotonic_s())
            source.outcome = Outcome(failure=replace(item, failed_window=rows))

    async def _report_overtaken(self) -> None:
        """See ``LateAnswers``."""
        if (source := self.source) is None or source.retries.is_in_round:
            return
        events: list[Event] = []
        for device, about, result in source.late_answers.take_overtaken(now := monotonic_s()):
            if result and isinstance(self._machine, Changes):
                events += (about | event for event in self._machine.step(result, now, key=device))
        if events:
            await self._delivery.add(self._stream.name, self._stream.sink, events, self._part.residency)
            self._counts.update(events=len(events))

    async def _window_with(self, reading: Reading) -> list[dict[str, Any]] | None:
        """Return the window that is now due. A wrong reading stays out, because it would spoil many windows."""
        self.watch_reading(reading)
        if reading.is_late and (reading.is_repeated or self._stream.window > 1):
            self._skip_late(reading)
            return None
        while await self._may_go_on():
            try:
                signature = await self._model.signature(self._caller())
            except AtollError:
                await self._await_model()
                continue
            try:
                return self._sensors.add(signature, reading, monotonic_s())
            except AtollError:
                self._model.forget_signature()  # a new version may take such readings
                break
        self._counts["failed"] += 1
        if self.source:
            self.source.outcome = Outcome(is_left_out=True)
        return None

    def _skip_late(self, reading: Reading) -> None:
        """The windows that a late reading belongs to are gone."""
        if self.source and not reading.is_repeated:
            self.source.losses.note("late", reading.happened_at, reading.happened_at, wall_s(), inputs=1)
            self._counts["skipped"] += 1

    async def _analyse(self, item: Frame | Reading, request_for: Callable[[Signature], ModelRequest]) -> None:
        model, caller = self._model, self._caller(item)

        def checked_request(signature: Signature) -> ModelRequest:
            self._checks.require_fit(self._stream, signature)
            return request_for(signature)

        result, answer = await model.ask(caller, checked_request)
        if isinstance(item, Frame) and not isinstance(self._machine, Tracks):
            result = await model.with_zones(result, caller, item.pixels, self._machine.zones)
        self._has_boxes = result.detections is not None
        about = {
            "source": self.spec.name,
            "at": round(item.happened_at, 3),
            "model": model.name.partition(":")[0],
            "version": answer.version,
        }
        about |= {"retried": True} if self._is_retried(item) else {}
        if isinstance(item, Reading):
            events = self._events_of_reading(item, about, result)
        else:
            if item.file:
                about["file"], self._machine.frames_min = item.file, 1
            events = self._machine.step(result, item.at, size := (item.pixels.shape[1], item.pixels.shape[0]))
            self._date_ended_tracks(item, events)
            if await self._add_to_totals(item, events):
                about["repeated"] = True
            if item.recording and item.recording.duration_s and isinstance(self._machine, Tracks):
                look = AnalysedFrame(
                    item.happened_at, Result(result.detections), size, events, self._machine.occupied_zones()
                )
                self._seams.add(item.recording, look, item.at, is_repeated=item.is_repeated or "repeated" in about)
                events = self._stays.new_events(events, self._machine.tracker.tracks, item.recording, item.happened_at)
            events = [] if item.is_repeated else events
        await self._check(item, result)
        self._tune_source()
        stream = self._stream
        await self._delivery.add(stream.name, stream.sink, [about | event for event in events], self._part.residency)
        if isinstance(item, Frame) and self.source and self.source.playback:
            await self.source.playback.analysed(item, has_events=bool(events))
        if isinstance(item, Frame) and self.pictures:
            self.analysed = item, result, self._stream
            await self.pictures.keep_snapshots(self._stream.name, item, [about | event for event in events])
        self._version, self._served_by, now = answer.version, answer.served_by, monotonic_s()
        self._counts.update(analysed=1, events=len(events))
        if self.source:
            self.source.outcome = Outcome(is_answered=True, has_events=bool(events))
        self._recent.append((now, now - item.arrived_at))

    def _events_of_reading(self, reading: Reading, about: Event, result: Result) -> list[Event]:
        """Also add the reading's origin to ``about``."""
        device = reading.device or reading.topic
        self._sensors.answered(reading)
        about["topic"] = reading.topic
        if device != reading.topic:
            about["device"] = device
        if reading.earliest_at:
            about["earliest_at"] = round(reading.earliest_at, 3)
        if reading.is_late:
            about["late"] = True
        machine, now = self._machine, monotonic_s()
        if self.source and not machine.is_unsure(result):
            late_answers = self.source.late_answers
            kept = replace(result, form=None) if isinstance(machine, Changes) else None
            if (newest_at := late_answers.note(device, about, kept, now)) is None:
                self.watch.answered(device, reading.happened_at, result, now)
            else:
                until = min(newest_at, reading.happened_at + self.spec.silent_after_s)
                self.watch.answered_late(device, reading.happened_at, result, until)
                if reading.is_late and isinstance(machine, Changes):
                    follows_late = late_answers.continues_buffer(device, now)
                    return machine.step_late(result, reading.at, device, follows_late=follows_late)
        return machine.step(result, reading.at, key=device)

    async def _end_file(self, file: str) -> None:
        """Count a video's last seconds as seen, if the motion gate has held them back."""
        source, machine = self.source, self._machine
        if self.totals and source and isinstance(machine, Tracks):
            still_s = (source.counts.still - self._still_before) / self._fps
            await self.totals.end_file((self._stream.name, self.spec.name), machine, still_s)
        await self._close_seams(file)

    async def _close_seams(self, file: str) -> None:
        """Count and report who was on a line between this video and a neighbour that was read out of turn."""
        machine, stream = self._machine, self._stream
        if not (isinstance(machine, Tracks) and (corrections := self._seams.close(machine))):
            return
        if self.totals:
            await self.totals.correct((stream.name, self.spec.name), corrections)
        about = {"source": self.spec.name, "model": stream.model.partition(":")[0], "version": self._version}
        missed = [event for event, change, _ in corrections if change > 0 and "line" in event]
        events = [about | event | {"file": file, "track": machine.tracker.new_id()} for event in missed]
        await self._delivery.add(stream.name, stream.sink, events, self._part.residency)
        self._counts.update(events=len(events))

    async def _check(self, item: Frame | Reading, result: Result) -> None:
        """Run the checks. A picture has been frozen for minutes when that shows, so those become a gap too."""
        had_fault, machine = bool(self._checks.picture_fault), self._machine
        self._checks.add(item, result, machine)
        if self.totals and isinstance(machine, Tracks) and not had_fault and self._checks.picture_fault == "frozen":
            run = self._stream.name, self.spec.name
            for since, until in self._checks.frozen_spans():
                await self.totals.mark_blind(run, since, until, machine.occupied_zones())

    def _date_ended_tracks(self, frame: Frame, events: list[Event]) -> None:
        """Give the last events of a track the time when it was last seen: the next file may be of another day."""
        if frame.file and isinstance(self._machine, Tracks):
            before, now, tracks = self._tracks_seen_at, frame.happened_at, self._machine.tracker.tracks
            self._tracks_seen_at = {track.id: before.get(track.id, now) if track.misses else now for track in tracks}
            for event in events:
                if event["track"] not in self._tracks_seen_at:
                    event["at"] = round(before.get(event["track"], now), 3)

    async def _add_to_totals(self, frame: Frame, events: list[Event]) -> bool:
        """Return whether the frame was counted already."""
        if not (self.totals and self.source and isinstance(self._machine, Tracks)):
            return False
        was_still, self._still_before = self.source.counts.still > self._still_before, self.source.counts.still
        run, step_s = (self._stream.name, self.spec.name), 1 / self._fps + LOOK_EVERY_S * was_still
        return await self.totals.add(
            run, self._machine, frame, events, residency=self._part.residency, step_s=step_s, can_count=self.can_count
        )

    def _tune_source(self) -> None:
        if self.source is not None:
            self.source.set_fps(self._fps)
            self.source.is_gated = self._stream.motion and self._machine.is_settled
            self.source.fit = None if self.source.is_queued else self._fit()

    def _fit(self) -> SizeRequirement:
        """Return the size of the next frames. Samples, answers in pixels and a classifier's zones need all of them."""
        fit = self._model.fit
        shows_size = fit.mode != "stretch" and (self.is_collected or self._stream.answer_field)
        return SizeRequirement() if shows_size or (self._part.zones and not self._has_boxes) else fit

    def _caller(self, item: Frame | Reading | None = None) -> Caller:
        caller = Caller(
            f"stream.{self._stream.name}"[:APPLICATION_CHARS_MAX],
            residency=self._part.residency,
            source=self.spec.name,
            moved=isinstance(item, Frame) and item.has_motion,
            new_track=self._machine.has_new_track,
            recorded_at=item.happened_at if isinstance(item, Frame) and item.recording else 0.0,
        )
        if isinstance(item, Reading):
            device = (item.device or item.topic)[:STRING_CHARS_MAX]
            is_unsure = item.earliest_at and item.happened_at - item.earliest_at > UNSURE_S_MAX
            measured_at = 0.0 if is_unsure else float(item.happened_at)
            return replace(caller, device=device, measured_at=measured_at, persons=self._persons_of(item))
        return caller

    def _persons_of(self, reading: Reading) -> tuple[tuple[str, str], ...]:
        """The other rows of a longer window may be about other persons, so such a request names none."""
        if not self.person_fields or self._stream.window > 1:
            return ()
        cells = {column_name(name): value for name, value in reading.values.items()}
        return tuple((field, written_key(cells[field])) for field in self.person_fields if field in cells)

    def _model_problem(self, error: Exception, *, may_quote: bool = False) -> StreamProblem:
        why, remedy = str(error), ""
        if isinstance(error, ImportError):
            why, remedy = f"the Python package {error.name} is missing", site_advice("video")
        elif isinstance(error, NotFound | Refused):
            remedy = "deploy the model at this site"
            remedy += "" if self._part.residency else "; other sites get only inputs whose source has a residency label"
        evidence, why = f"stream {self._stream.name} cannot use its model", why[:ERROR_CHARS_MAX]
        if may_quote:  # a model's server may have written it
            return StreamProblem("stream-model", evidence, remedy or SEE_LIST, "; ".join(filter(None, (why, remedy))))
        return StreamProblem("stream-model", f"{evidence}: {why}", remedy)

    def _input_problem(self, error: Exception) -> StreamProblem:
        return StreamProblem(
            "stream-input",
            f"stream {self._stream.name} fails on the input from {self.spec.name}",
            SEE_LIST,
            private=(str(error) if isinstance(error, AtollError) else repr(error))[:ERROR_CHARS_MAX],
        )


def _event_terms(stream: Stream, part: SourceSection) -> dict[str, Any]:
    shapes = {"lines": part.lines, "zones": part.zones, "inside": part.inside, "stay_s_max": part.stay_s_max}
    return {"events": stream.events, "classes": stream.classes, "score_min": stream.score_min, **shapes}


def _machine(stream: Stream, part: SourceSection) -> EventMachine:
    return event_machine(**_event_terms(stream, part))
