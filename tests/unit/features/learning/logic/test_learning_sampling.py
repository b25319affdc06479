from collections import Counter
from random import Random

import pytest

from agent.features.learning.logic.sampling import DAY_S, Sampler
from agent.logic.serving.model_answers import Detection, Result

PERSON = Result((Detection("person", 0.9, (0, 0, 9, 9)),), confidence=0.9)
NOBODY = Result((), confidence=0.0)


def test_a_days_samples_are_half_random_and_half_doubtful_and_spread_over_the_day():
    sampler, random, chosen = Sampler(Random(1)), Random(2), []
    for now in range(0, DAY_S, 5):
        confidence = 0.5 if random.random() < 0.1 else 0.99
        if reason := sampler.choose(Result(None, "a", confidence), now, 200):
            chosen.append((now // 3600, reason, confidence))
    assert Counter(reason for _, reason, _ in chosen) == pytest.approx({"random": 100, "doubt": 100}, abs=5)
    assert {confidence for _, reason, confidence in chosen if reason == "doubt"} == {0.5}
    assert len({hour for hour, _, _ in chosen}) == 24


def test_a_track_gives_one_sample_and_a_frame_without_a_box_needs_motion():
    sampler = Sampler(Random(1))
    kept = [now for now in range(100) if sampler.choose(PERSON, now, DAY_S, "door", new_track=now in (0, 50))]
    assert kept == [0, 50]
    assert sampler.choose(NOBODY, 200, DAY_S, "door", moved=False) is None
    assert sampler.choose(NOBODY, 201, DAY_S, "door") == "missed"


def test_a_busy_camera_leaves_samples_for_another():
    sampler = Sampler(Random(1))
    frames = ((now, "yard" if now % 50 == 0 else "door") for now in range(0, DAY_S, 2))
    kept = Counter(source for now, source in frames if sampler.choose(NOBODY, now, 200, source))
    assert kept["yard"] > 60


def test_weights_undo_the_preference_for_doubt():
    sampler, random, weights = Sampler(Random(1)), Random(2), Counter()
    for now in range(0, DAY_S, 10):
        confidence = 0.5 if random.random() < 0.1 else 0.9
        if sampler.choose(Result(None, "a", confidence), now, 200):
            weights[confidence] += sampler.weight
    assert 0.07 < weights[0.5] / weights.total() < 0.15


def test_recordings_that_are_read_at_once_give_samples_from_their_whole_length_in_any_order():
    sampler = Sampler(Random(1))
    for began_at in (90_000, 50_000):
        kept = [at for at in range(900) if sampler.choose(NOBODY, 7, 200, "door", recorded_at=began_at + at)]
        assert 3 <= len(kept) <= 5
        assert kept[-1] > 450


def test_at_least_half_of_a_recordings_samples_are_random_however_slowly_it_is_read():
    for frame_s in (0.01, 1, 100):
        sampler = Sampler(Random(0))
        reasons = [
            sampler.choose(Result((), confidence=0.0), frame * frame_s, 100_000, "door", recorded_at=1e9 + frame)
            for frame in range(20)
        ]
        assert reasons.count("random") >= 10
