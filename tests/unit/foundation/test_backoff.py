from agent.foundation.backoff import Backoff


def test_pauses_double_up_to_the_limit():
    backoff = Backoff(first_s=0.5, max_s=3.0)
    assert [backoff.pause_s(step) for step in range(5)] == [0.5, 1.0, 2.0, 3.0, 3.0]


def test_the_last_pause_leads_to_the_same_pauses_as_the_count():
    backoff = Backoff(first_s=0.1, max_s=8.0, factor=4.0)
    pause_s = 0.0
    for step, expected_s in enumerate([0.1, 0.4, 1.6, 6.4, 8.0, 8.0]):
        pause_s = backoff.next_s(pause_s)
        assert pause_s == backoff.pause_s(step) == expected_s


def test_a_limit_below_the_first_pause_holds():
    backoff = Backoff(first_s=2.0, max_s=1.0)
    assert backoff.pause_s(0) == backoff.next_s(0.0) == 1.0


def test_years_of_failures_do_not_overflow():
    assert Backoff(first_s=0.5, max_s=60.0).pause_s(10**7) == 60.0
