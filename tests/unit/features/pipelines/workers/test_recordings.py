"""Sound files of the usual formats become the same samples, and the spectrogram is that of transformers."""

import io
import tracemalloc
import wave

import av
import numpy as np
import pytest
from transformers import WhisperFeatureExtractor

from agent.features.pipelines.workers import recordings
from agent.features.pipelines.workers.recordings import RATE, read_recording, spectrogram
from agent.foundation.errors import UsageError

pytestmark = pytest.mark.slow


def go_on() -> None: ...


def tone(container: str, codec: str, seconds: float = 1, rate: int = 48_000, layout: str = "stereo") -> bytes:
    """Return 440 Hz."""
    sine = (np.sin(np.arange(48_000 * seconds) * 2 * np.pi * 440 / 48_000) / 2).astype(np.float32)
    file = io.BytesIO()
    with av.open(file, "w", container) as written:
        stream = written.add_stream(codec, rate, layout=layout)
        frame = av.AudioFrame.from_ndarray(np.stack([sine, sine]), "fltp", "stereo")
        frame.sample_rate, frame.pts = 48_000, 0
        written.mux(stream.encode(frame) + stream.encode(None))
    return file.getvalue()


@pytest.mark.parametrize(
    ("container", "codec"),
    [("wav", "pcm_s16le"), ("mp3", "mp3"), ("mp4", "aac"), ("flac", "flac"), ("ogg", "libopus"), ("webm", "libopus")],
)
def test_the_usual_formats_are_read(container: str, codec: str) -> None:
    samples = read_recording(tone(container, codec), go_on)
    assert len(samples) == pytest.approx(RATE, rel=0.05)
    assert np.abs(np.fft.rfft(samples, RATE)).argmax() == 440


@pytest.mark.parametrize(("container", "codec"), [("mp3", "mp3"), ("adts", "aac")])
def test_joined_and_slightly_damaged_files_are_read_to_their_end(container: str, codec: str) -> None:
    whole = tone(container, codec, 4)
    middle, noise = len(whole) // 2, np.random.default_rng(1).bytes(300)
    for name, (file, least_s, most_s) in {
        "joined": (whole + whole, 7.9, 8.2),
        "joined with another rate": (whole + tone(container, codec, 4, 24_000, "mono"), 7.9, 8.3),
        "padded": (whole + bytes(2000), 3.9, 4.1),
        "tagged": (whole + b"TAG" + bytes(125), 3.9, 4.1),
        "overwritten": (whole[:middle] + noise + whole[middle + 300 :], 3.8, 4.1),
        "cut off": (whole[: middle + 99], 1.9, 2.2),
    }.items():
        samples = read_recording(file, go_on)
        assert least_s < len(samples) / RATE < most_s, name
        assert np.abs(np.fft.rfft(samples[-RATE:], RATE)).argmax() == pytest.approx(440, abs=1), name


def test_metadata_that_is_no_utf_8_does_no_harm() -> None:
    file = tone("wav", "pcm_s16le")
    assert b"Lavf" in file
    assert len(read_recording(file.replace(b"Lavf", b"L\xff\xfef"), go_on)) == RATE


def test_a_file_of_which_much_cannot_be_read_is_refused() -> None:
    with pytest.raises(UsageError, match="is damaged"):  # FFmpeg cannot follow such a change in Ogg
        read_recording(tone("ogg", "libopus") + tone("ogg", "libopus", 1, 24_000, "mono"), go_on)
    file = bytearray(tone("mp4", "aac", 4))
    first, last = file.index(b"mdat") + 2000, file.index(b"moov") - 4
    file[first:last] = b"\xff" * (last - first)
    with pytest.raises(UsageError, match="is damaged"):
        read_recording(bytes(file), go_on)


def test_other_files_and_endless_recordings_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    for file in (b"", b"Hello", b"RIFF" + bytes(99), tone("wv", "wavpack")):
        with pytest.raises(UsageError, match="is no recording"):
            read_recording(file, go_on)
    monkeypatch.setattr(recordings, "RECORDING_S_MAX", 1)
    with pytest.raises(UsageError, match="longer than 1 s"):
        read_recording(tone("flac", "flac", 2), go_on)


def test_a_single_frame_that_lasts_too_long_is_refused_before_it_takes_memory(monkeypatch) -> None:
    monkeypatch.setattr(recordings, "RECORDING_S_MAX", 1)
    with wave.open(file := io.BytesIO(), "w") as written:
        written.setparams((1, 2, 10, 0, "NONE", ""))
        written.writeframes(bytes(2000))
    tracemalloc.start()
    try:
        with pytest.raises(UsageError, match="longer than 1 s"):
            read_recording(file.getvalue(), go_on)
        assert tracemalloc.get_traced_memory()[1] < 2 * RATE * 4
    finally:
        tracemalloc.stop()


def test_the_spectrogram_of_a_long_recording_is_that_of_transformers() -> None:
    samples = np.random.default_rng(7).normal(0, 0.1, 31 * RATE + 77).astype(np.float32)
    samples[RATE : 2 * RATE] = 0
    theirs = WhisperFeatureExtractor()
    wanted = theirs(samples, sampling_rate=RATE, truncation=False, padding="longest")
    found = spectrogram(samples, theirs.mel_filters.T, go_on)
    np.testing.assert_allclose(found, wanted["input_features"][0], atol=1e-4)
