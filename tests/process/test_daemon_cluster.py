"""The cluster of ``daemon_cluster`` itself."""

import subprocess
from pathlib import Path

import psutil
import pytest
from daemon_cluster import Daemon, FinalFailure, has_finished, wait_for


def test_a_crash_passes_over_a_worker_that_ended_with_its_daemon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = Daemon(tmp_path, "berlin")
    site.process = subprocess.Popen(["sleep", "60"])
    early, late = subprocess.Popen(["sleep", "60"]), subprocess.Popen(["sleep", "60"])
    children = [psutil.Process(early.pid), psutil.Process(late.pid)]
    monkeypatch.setattr(site, "children", lambda: children)
    early.kill()
    early.wait()
    site.crash()
    assert late.wait(60) < 0


def test_a_wait_outlasts_errors_but_ends_when_its_job_has_failed():
    answers = iter([{}, {"state": "running"}, {"state": "failed", "reason": "no rows"}, {"state": "finished"}])
    with pytest.raises(FinalFailure, match="it trains; the job has failed: no rows"):
        wait_for(lambda: has_finished(next(answers)), 720, "it trains")


def test_the_wait_for_a_site_ends_when_the_site_has_ended(tmp_path):
    site = Daemon(tmp_path, "berlin")
    site.process = subprocess.Popen(["false"])
    with pytest.raises(FinalFailure, match="berlin has ended"):
        site.wait_ready(720)
