import pytest

from agent.drivers.blobs.fetch_progress import RECENT_S, ProgressMeter


def test_rates_are_recent_leave_out_what_was_here_and_fall_to_zero_in_silence():
    meter = ProgressMeter()
    meter.begin(10_000, 5000, 0.0)
    stored = 5000
    for tick in range(1, 201):
        source, size = ("hub", 1) if tick <= 100 else ("shop", 10)
        meter.note_received(source, size, tick / 10)
        meter.note_stored(stored := stored + 2 * size, tick / 10)
    progress = meter.read(20.0)
    assert (progress.stored_bytes, progress.total_bytes, progress.wire_bytes) == (7200, 10_000, 1100)
    assert (progress.bytes_per_s, progress.wire_bytes_per_s) == pytest.approx((200, 100), rel=0.05)
    assert progress.sources == ("shop",)
    silent = meter.read(21.0 + RECENT_S)
    assert (silent.bytes_per_s, silent.sources) == (0, ())
