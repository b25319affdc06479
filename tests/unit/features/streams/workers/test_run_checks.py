"""What a run says about its rate and its devices."""

import numpy as np
import pytest

from agent.features.streams.logic.events import event_machine
from agent.features.streams.workers.run_checks import RunChecks
from agent.features.streams.workers.sources.source import Frame
from agent.logic.serving.model_answers import Result
from agent.wire.documents.stream import Stream


def remedies(fps, allowed_fps, *, has_motion=True):
    checks, machine = RunChecks(), event_machine("tracks", lines={"door": [[0.5, 0], [0.5, 1]]})
    for at in range(0, 20, 4):
        checks.add(Frame(np.full((1, 1, 3), 80, np.uint8), at, at, has_motion), Result(()), machine)
    stream = Stream("stream", "s", "door", "m", fps)
    return [problem.remedy for problem in checks.problems(stream, "door", allowed_fps, {})]


@pytest.mark.parametrize(
    ("fps", "allowed", "text"), [(5, 5, "faster model"), (0.5, 0.25, "heat"), (0.25, 0.25, "raise")]
)
def test_a_low_rate_is_reported_with_its_cause_even_if_nobody_is_seen(fps, allowed, text):
    assert text in remedies(fps, allowed)[0]


def test_the_rare_frames_of_a_still_scene_are_no_problem():
    assert remedies(5, 5, has_motion=False) == []


def test_a_picture_that_stays_black_but_for_its_clock_is_reported_until_it_is_back():
    checks, machine = RunChecks(), event_machine("tracks", lines={"door": [[0.5, 0], [0.5, 1]]})
    codes = []
    for at, level in ((0, 5), (10, 5), (20, 5), (30, 40)):
        pixels = np.full((360, 640, 3), level, np.uint8)
        pixels[10:24, :200] = 255
        checks.add(Frame(pixels, at, at, has_motion=False), Result(()), machine)
        codes.append([problem.code for problem in checks.problems(Stream("stream", "s", "door", "m"), "door", 5, {})])
    assert codes == [[], [], ["stream-picture"], []]


@pytest.mark.parametrize(("noise", "wanted"), [(0, "frozen"), (1, "")])
def test_a_frozen_picture_with_a_running_clock_is_told_from_a_still_scene(noise, wanted):
    checks, machine = RunChecks(), event_machine("tracks", lines={"door": [[0.5, 0], [0.5, 1]]})
    for at in range(0, 320, 10):
        pixels = np.random.default_rng(at // 120).integers(90, 91 + noise, (180, 320, 3), np.uint8)
        pixels[10:24, :80] = at % 256
        checks.add(Frame(pixels, at, at), Result(()), machine)
    assert checks.picture_fault == wanted
    checks.add(Frame(pixels // 2, 320, 320), Result(()), machine)
    assert not checks.picture_fault


def test_only_the_operator_reads_the_name_of_a_silent_device():
    (problem,) = RunChecks().problems(Stream("stream", "s", "pumps", "m"), "pumps", 5, {"south": False, "north": True})
    assert "1 of 2: south;" in problem.private
    assert "south" not in problem.evidence + problem.remedy


@pytest.mark.parametrize(("difference", "wanted"), [(3, "frozen"), (60, "")])
def test_a_frozen_picture_that_each_video_encodes_anew_is_told_from_a_scene_that_repeats(difference, wanted):
    checks, machine = RunChecks(), event_machine("tracks", lines={"door": [[0.5, 0], [0.5, 1]]})
    for at in range(0, 370, 10):
        pixels = np.full((180, 320, 3), 90 if at % 60 else 90 + difference + at // 60, np.uint8)
        checks.add(Frame(pixels, at, at), Result(()), machine)
    assert checks.picture_fault == wanted


def test_a_freeze_is_dated_back_across_the_pauses_between_videos():
    checks, machine = RunChecks(), event_machine("tracks", lines={"door": [[0.5, 0], [0.5, 1]]})
    for at in (start + second for start in (1000, 2000, 3000) for second in range(0, 120, 10)):
        pixels = np.full((180, 320, 3), 200 if at < 1050 else 90, np.uint8)
        checks.add(Frame(pixels, at, at, happened_at=at), Result(()), machine)
    assert checks.picture_fault == "frozen"
    assert checks.frozen_spans() == [(3000, 3110), (2000, 2120), (1050, 1120)]
