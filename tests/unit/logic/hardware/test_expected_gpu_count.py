from agent.logic.hardware.expected_gpu_count import FORGOTTEN_S, KnownGpus


def test_a_gpu_is_missed_until_it_is_back_or_for_a_week() -> None:
    known = KnownGpus().seen(2, 1.0)
    assert known == KnownGpus(2)
    missing = known.seen(1, 5.0)
    assert missing == KnownGpus(2, 5.0)
    assert missing.seen(1, 9.0) == missing
    assert missing.seen(2, 9.0) == known
    assert missing.seen(1, 6.0 + FORGOTTEN_S) == KnownGpus(1)
