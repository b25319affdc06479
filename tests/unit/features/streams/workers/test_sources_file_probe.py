"""The length and the time of a video file, also where its metadata is broken or its timestamps are missing."""

import io

import av
import numpy as np
import pytest

from agent.features.streams.workers.sources.file_probe import probe_video
from agent.features.streams.workers.sources.messages import MESSAGES, FileFacts


def video(container: str, **metadata: str) -> bytes:
    """Return half a second."""
    with av.open(file := io.BytesIO(), "w", container) as written:
        written.metadata.update(metadata)
        stream = written.add_stream("h264", 10, {"preset": "ultrafast"}, width=64, height=64)
        for _ in range(5):
            written.mux(stream.encode(av.VideoFrame.from_ndarray(np.zeros((64, 64, 3), np.uint8))))
        written.mux(stream.encode())
    return file.getvalue()


@pytest.mark.parametrize("container", ["mp4", "matroska", "avi", "mpegts", "h264"])
def test_the_length_is_found_with_any_time_base_and_without_timestamps(container: str) -> None:
    assert probe_video(io.BytesIO(video(container)), {}, 10).duration_s == pytest.approx(0.5)


def test_bytes_that_are_no_utf_8_are_left_out_of_the_time() -> None:
    file = video("matroska", creation_tame="2026-03-01T08:00:00Z??")  # FFmpeg writes only a valid creation_time
    file = file.replace(b"CREATION_TAME", b"creation_time").replace(b"Z??", b"Z\xff\xfe")
    facts = probe_video(io.BytesIO(file), {}, 10)
    assert facts == FileFacts(pytest.approx(0.5), "2026-03-01T08:00:00Z")
    assert MESSAGES.pack(facts)
