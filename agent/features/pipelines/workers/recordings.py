"""Decodes a sound file with FFmpeg's libraries, and computes the spectrogram that Whisper reads.

Source: huggingface/transformers ``pipelines/audio_utils.py`` and ``models/whisper/feature_extraction_whisper.py``.
"""

import io
from collections.abc import Callable, Iterator
from itertools import chain, groupby
from typing import Final

import av
import numpy as np
from av.container import InputContainer

from agent.foundation.errors import UsageError
from agent.workers.runtime.media_metadata import ANY_METADATA
from agent.workers.runtime.tensors import Array

RATE: Final = 16_000
"""Samples a second."""
WINDOW, HOP = 400, 160
"""Samples of a spectrogram's frame, and from one frame to the next."""
RECORDING_S_MAX: Final = 7200
"""A small file can hold days of silence, and an hour takes 0.6 GB while it is prepared."""
DAMAGED_SHARE_MAX: Final = 2 / 3
"""The largest share of damaged packets. FFmpeg's own command fails above the same share."""
LOUDNESS_FRAMES: Final = 10
"""A tenth of a second, which is shorter than a syllable."""
FRAMES_AT_ONCE: Final = 3000
CONTAINERS: Final = "aac,aiff,amr,asf,au,avi,caf,flac,matroska,mov,mp3,mpeg,mpegts,ogg,w64,wav"
"""FFmpeg knows hundreds more, among them playlists, which name other files."""


def read_recording(file: bytes, check: Callable[[], None], rate: int = RATE) -> Array:
    """Return the samples of the first sound track, mixed to one channel; ``check`` is called now and then.

    Raises:
        UsageError: it is no recording, or an empty or too long one.
    """
    samples, seconds = bytearray(), 0.0
    try:
        with av.open(io.BytesIO(file), "r", options={"format_whitelist": CONTAINERS}, **ANY_METADATA) as opened:
            for _, frames in groupby(_frames(opened, check), _form):
                mono = av.AudioResampler("flt", "mono", rate)  # it takes frames of only one form
                for frame in chain(frames, [None]):  # None: what the resampler holds
                    # Before it is resampled: at a low rate, a single frame lasts for hours.
                    seconds += frame.samples / frame.sample_rate if frame else 0
                    if seconds > RECORDING_S_MAX:
                        raise UsageError(f"the recording is longer than {RECORDING_S_MAX} s", mend="send it in parts")
                    for part in mono.resample(frame):
                        samples += part.to_ndarray().tobytes()
    except (av.FFmpegError, IndexError, ValueError, ZeroDivisionError):
        raise UsageError(
            "the file is no recording, or is damaged",
            mend="send WAV, MP3, M4A, FLAC, Ogg or WebM, as in curl -F audio=@speech.mp3",
        ) from None
    if not samples:
        raise UsageError("the recording is empty")
    return np.nan_to_num(np.frombuffer(samples, np.float32), copy=False, posinf=1, neginf=-1)


def _frames(opened: InputContainer, check: Callable[[], None]) -> Iterator[av.AudioFrame]:
    """Yield what can be decoded.

    Like FFmpeg's command, skip damaged packets, such as the tags between two joined files.

    Raises:
        FFmpegError: the rest of the file cannot be found, and would be missing unnoticed.
        ValueError: most of the file is damaged.
    """
    stream, packets, damaged = opened.streams.audio[0], 0, 0
    for packet in opened.demux(stream):
        check()
        packets += bool(packet.size)  # the last one only empties the decoder
        try:
            yield from stream.decode(packet)
        except av.FFmpegError:
            damaged += 1
    if damaged > DAMAGED_SHARE_MAX * packets:
        raise ValueError


def _form(frame: av.AudioFrame) -> tuple[int, str, str]:
    """Return what may differ between joined recordings."""
    return frame.sample_rate, frame.layout.name, frame.format.name


def loudness(samples: Array) -> Array:
    """Return the root mean square of every ``LOUDNESS_FRAMES`` frames, without a constant offset."""
    length = min(LOUDNESS_FRAMES * HOP, len(samples))
    found: Array = samples[: len(samples) // length * length].reshape(-1, length).std(1)
    return found


def spectrogram(samples: Array, filters: Array, check: Callable[[], None]) -> Array:
    """Return the log-mel spectrogram, with a row for each of the ``filters`` and a column for each frame."""
    padded = np.pad(samples, WINDOW // 2, "reflect")
    frames = np.lib.stride_tricks.sliding_window_view(padded, WINDOW)[::HOP][:-1]
    taper = np.hanning(WINDOW + 1)[:-1]
    levels = np.empty((len(filters), len(frames)), np.float32)
    for at in range(0, len(frames), FRAMES_AT_ONCE):
        check()
        power = np.abs(np.fft.rfft(frames[at : at + FRAMES_AT_ONCE] * taper)) ** 2
        levels[:, at : at + FRAMES_AT_ONCE] = np.log10(np.maximum(filters @ power.T, 1e-10))
    np.maximum(levels, levels.max() - 8, out=levels)
    levels += 4
    levels /= 4
    return levels
