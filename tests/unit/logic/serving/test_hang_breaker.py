"""Requests do not all wait for a model that hangs."""

from agent.logic.serving.hang_breaker import HangBreaker


def test_after_three_hangs_only_some_requests_try_the_model_until_it_answers():
    breaker = HangBreaker()
    for _ in range(3):
        assert breaker.take_turn("shop", 0)
        breaker.note("shop", 0, has_hung=True)
    assert [now for now in range(12) if breaker.take_turn("shop", now)] == [5, 10]
    assert breaker.take_turn("bank", 12)
    breaker.note("shop", 12, has_hung=False)
    assert breaker.take_turn("shop", 12)
