"""Gives the frames of a folder's file their times, and resumes a video that has grown or was interrupted."""

import asyncio
import hashlib
import math
import os
from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.streams.logic.file_times import pause_s
from agent.features.streams.logic.losses import Losses
from agent.features.streams.logic.retries import FAILURES_OF_OUTAGE
from agent.features.streams.logic.totals import Recording
from agent.features.streams.workers.sources.source import Frame

SAMPLE_BYTES: Final = 64 << 10
"""A video is recognized by so many bytes. They lie behind its header, which recorders rewrite at the end."""
REPEATED_S: Final = 12.0
"""Video that is analysed again to restore the tracks: more than the time between two looks at a still scene."""
SAVE_EVERY_S: Final = 5.0
"""For frames without events. Each saving syncs the disk."""
_ROUNDING_S: Final = 1e-3


class Progress(NamedTuple):
    """How far a video has been analysed."""

    sample_start: int
    sample_bytes: int
    digest: bytes
    began_at: float = 0.0
    """Unix time of its first frame."""
    done_s: float = -math.inf

    @classmethod
    def of_new(cls, descriptor: int, size: int) -> "Progress":
        """Take a file's sample, without the zeros of space that is only reserved. This blocks."""
        start = min(size // 2, SAMPLE_BYTES)
        sample = os.pread(descriptor, SAMPLE_BYTES, start).rstrip(b"\0")
        return cls(start, len(sample), hashlib.sha256(sample).digest())

    def key(self, *, with_time: bool) -> bytes:
        """Return what identifies the recording in any file."""
        began_at = self.began_at if with_time or not self.sample_bytes else None
        return hashlib.sha256(repr((self.sample_start, self.digest, began_at)).encode()).digest()[:8]

    def describes(self, descriptor: int) -> bool:
        """Whether the file is still this recording. This blocks."""
        sample = os.pread(descriptor, self.sample_bytes, self.sample_start)
        return bool(sample) and hashlib.sha256(sample).digest() == self.digest


class Playback:
    """One reading of one file; ``previous`` is the source's last frame, and ``save`` blocks."""

    def __init__(
        self,
        progress: Progress,
        recording: Recording,
        previous: Frame | None,
        save: Callable[[Progress], None] | None,
        losses: Losses,
    ) -> None:
        self._progress = self._saved = progress
        self._recording = recording
        self._losses = losses
        self.is_retried = False
        self.is_answered = False
        """The model has answered a frame that was new."""
        self.failures = 0
        """The frames on which the model has failed since its last answer. Another reading would begin with them."""
        self._failed_at = 0.0
        duration_s = recording.duration_s
        self._save = save
        self._saved_at = monotonic_s()
        self._counted_s = progress.done_s
        has_tracks = previous and abs(previous.happened_at - progress.began_at - progress.done_s) < _ROUNDING_S
        self._skipped_s = progress.done_s - (0.0 if has_tracks else REPEATED_S)
        first_s = max(self._skipped_s, 0.0)
        self.start_at = -first_s
        """The file's start on the clock of the tracks."""
        if previous:
            ended_at = previous.happened_at
            if previous.recording and not has_tracks:  # the motion gate may have held back its last frames
                ended_at = max(ended_at, previous.recording.began_at + previous.recording.duration_s)
            between_s = pause_s(ended_at, progress.began_at + first_s, duration_s)
            self.start_at += previous.at + (ended_at - previous.happened_at) + between_s

    def place(self, frame: Frame) -> Frame | None:
        """Return the frame with its time of recording; None if it is not needed again."""
        if (second := frame.at - self.start_at) <= self._skipped_s + _ROUNDING_S:
            return None
        began_at = self._progress.began_at
        is_repeated = second <= self._counted_s + _ROUNDING_S
        return replace(frame, happened_at=began_at + second, is_repeated=is_repeated, recording=self._recording)

    def failed(self, frame: Frame) -> None:
        """Note that the model has failed on the frame."""
        if not frame.is_repeated:
            self._failed_at = self._failed_at if self.failures else frame.happened_at
            self.failures += 1

    async def analysed(self, frame: Frame, *, has_events: bool) -> None:
        """Note that the frame's events are stored."""
        if not frame.is_repeated:
            if self.failures >= FAILURES_OF_OUTAGE:  # a track survives fewer
                self._losses.note("frames", self._failed_at, frame.happened_at, wall_s(), self.failures)
            self.is_answered, self.failures = True, 0
            self._progress = self._progress._replace(done_s=frame.at - self.start_at)
            if has_events or monotonic_s() - self._saved_at > SAVE_EVERY_S:
                await self.save()

    async def save(self) -> None:
        """Store the progress."""
        if self._save and self._progress != self._saved:
            self._saved = self._progress
            self._saved_at = monotonic_s()
            await asyncio.to_thread(self._save, self._progress)
