"""A step that blocks still shows how far it is."""

import io
import threading
from unittest.mock import Mock

from agent.cli.shared import step_progress
from agent.cli.shared.reporting import reporting_to
from agent.cli.shared.step_progress import ReadCounter, showing


def test_a_long_step_reports_what_it_has_read_and_a_short_one_nothing(monkeypatch):
    counter, is_shown = ReadCounter("hashing", 4096), threading.Event()
    reporter = Mock(progress=Mock(side_effect=lambda text: text and is_shown.set()))
    with reporting_to(reporter):
        with showing(counter.describe):
            counter.watch(io.BytesIO(bytes(4096))).read(1024)
        assert not is_shown.is_set()
        monkeypatch.setattr(step_progress, "QUIET_S", 0.01)
        with showing(counter.describe):
            assert is_shown.wait(10)
    assert counter.describe(2.0) == "hashing: 1.0 KiB of 4.0 KiB (25 %), 512 B/s, 6 s left"
    reporter.progress.assert_called_with("")
