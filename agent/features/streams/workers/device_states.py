"""Says which devices of a stream need attention, and why: the model raises an alarm, or a sensor is dead."""

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import orjson

from agent.drivers.system.clock import monotonic_s
from agent.features.streams.logic.answers import Devices, DeviceState
from agent.features.streams.logic.device_alarms import AlarmRule
from agent.features.streams.logic.device_history import CURVES_MAX
from agent.features.streams.logic.device_watch import DeviceWatch
from agent.features.streams.logic.liveness import NAME_CHARS_MAX
from agent.features.streams.logic.stream_messages import DeviceCounts
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers.sinks.delivery import Delivery
from agent.features.streams.workers.stream_run import StreamRun
from agent.foundation.errors import StoreFault
from agent.wire.documents.stream import Stream

DEVICES_SHOWN: Final = 50
"""On a stream's page, which asks every few seconds. A search finds the others."""
RESTORED_EVENTS_MAX: Final = 20_000
"""About as many as the outbox searches at once."""
TROUBLES: Final = ("alarm", "silent", "sensor_fault")
STATES: Final = (*TROUBLES, "unknown", "normal")
"""The most urgent first. A device has the first that applies."""


class DeviceStates:
    """The devices of one run."""

    def __init__(self, run: StreamRun, delivery: Delivery) -> None:
        self._run = run
        self._delivery = delivery
        self._rule = AlarmRule()
        self._terms: object = None
        self._residency: tuple[str, ...] = ()
        self._troubled: list[object] = []
        self._revision = 0

    def configure(self, stream: Stream, part: SourceSection, normal: tuple[str, ...]) -> None:
        """Apply changes. The memory begins anew with another residency or another kind of answers."""
        self._rule = AlarmRule(normal, stream.classes)
        self._residency = part.residency
        # As with events, the present residency says who may see it all, so nothing from another one may stay.
        terms = (part.residency, stream.model.partition(":")[0], stream.answer_field)
        if terms != self._terms:
            self._terms = terms
            self._run.watch = DeviceWatch(stream, unplotted=(part.time, part.device))
        self._run.watch.stream = stream

    async def restore(self) -> None:
        """Read the answers from before the start, because a device may send only once an hour."""
        watch = self._run.watch
        source = self._run.spec.name
        with suppress(StoreFault):  # the outbox reports it, and the devices stay unknown until they send
            bodies = await self._delivery.latest(watch.stream.name, self._residency, None, bool, RESTORED_EVENTS_MAX)
            events = map(orjson.loads, reversed(bodies))
            watch.restore(event for event in events if event.get("source") == source)

    def counts(self) -> DeviceCounts | None:
        """Count the devices by their states; None for a source without devices."""
        if not (rows := self._rows()):
            return None
        # How long a device has been silent changes all the time, and is no news.
        troubled: list[object] = [row | {"silent_s": None} for row in rows if row.state in TROUBLES]
        self._revision += troubled != self._troubled
        self._troubled = troubled
        return DeviceCounts(**Counter(row.state for row in rows), revision=self._revision)

    def listing(self, find: str = "") -> Devices:
        """Return the most urgent of the devices whose names contain ``find``; nothing for a source without devices."""
        if not (rows := self._rows()):
            return Devices()
        found = [row for row in rows if find.casefold() in row.device.casefold()]
        found.sort(key=lambda row: (STATES.index(row.state), row.device))
        return Devices(devices=found[:DEVICES_SHOWN], matching=len(found), normal=self._rule.normal)

    def details(self, device: str) -> dict[str, Any]:
        """Return a device's state, which is None if it is not watched, its last readings, and its answers' changes."""
        watch = self._run.watch
        answers = watch.answers(device)
        return {
            "state": next((row for row in self._rows() if row.device == device), None),
            "recent": watch.readings(device),
            "changes": [*answers.changes] if answers else [],
        }

    def _rows(self) -> list[DeviceState]:
        run = self._run
        now = monotonic_s()
        # With ``expected_devices``, the silence of other devices is not reported, but their alarms count.
        devices = dict.fromkeys(run.watch.answered_since(now - run.spec.silent_after_s), True) | run.devices.alive(now)
        faults = {device[:NAME_CHARS_MAX]: fields for device, fields in run.sensors.sensor_faults(now).items()}
        has_common_fault = "" in faults  # such as a misspelt field, with which no reading reaches the model
        is_answering = run.can_count and not has_common_fault and not run.sensors.is_behind(now)
        rows = []
        for device in sorted(devices):
            silent_s = None if devices[device] else round(now - run.devices.heard_at[device])
            rows.append(self._row(device, silent_s, faults, is_answering=is_answering))
        return rows

    def _row(
        self, device: str, silent_s: float | None, faults: Mapping[str, tuple[str, ...]], *, is_answering: bool
    ) -> DeviceState:
        """Sites of 0.4 read ``alive`` and ``failing``, which is about the sensor."""
        answers = self._run.watch.answers(device)
        since, answer = answers.changes[-1] if answers else (None, None)
        frozen = source.frozen_sensors.fields(device) if (source := self._run.source) else []
        is_failing = device in faults or bool(frozen)
        if answer is not None and self._rule.is_alarm(answer):
            state = "alarm"
        elif silent_s is not None:
            state = "silent"
        elif is_failing:
            state = "sensor_fault"
        else:
            state = "normal" if is_answering and answer is not None and self._rule.normal else "unknown"
        return DeviceState(
            device=device,
            state=state,
            answer=answer,
            since=since,
            alive=silent_s is None,
            silent_s=silent_s,
            failing=is_failing,
            missing=[name[:NAME_CHARS_MAX] for name in faults.get(device, ())[:CURVES_MAX]],
            frozen=frozen,
        )
