from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.isolation import Isolation
from agent.logic.membership.settings import Settings

SETTINGS = Settings.lan()


def test_a_site_that_knows_nobody_is_not_isolated() -> None:
    isolation = Isolation(SETTINGS, 0.0)
    assert isolation.wake_at == NEVER
    assert not isolation.became_isolated(100.0)


def test_silence_makes_it_ask_and_then_say_isolated_once() -> None:
    isolation = Isolation(SETTINGS, 0.0)
    isolation.expect(10.0, somebody=True)
    assert not isolation.must_ask(11.9)
    assert isolation.must_ask(12.0)
    assert not isolation.must_ask(12.5)
    assert isolation.must_ask(13.0)
    assert not isolation.became_isolated(13.9)
    assert isolation.became_isolated(14.0)
    assert isolation.is_isolated
    assert not isolation.became_isolated(15.0)


def test_an_answer_ends_the_isolation() -> None:
    isolation = Isolation(SETTINGS, 0.0)
    isolation.expect(0.0, somebody=True)
    assert isolation.became_isolated(4.0)
    isolation.heard(5.0)
    assert not isolation.is_isolated
    assert not isolation.is_silent(7.9)
    assert isolation.is_silent(8.0)


def test_our_own_stall_is_not_the_silence_of_others() -> None:
    isolation = Isolation(SETTINGS, 0.0)
    isolation.expect(0.0, somebody=True)
    isolation.heard(10.0)
    isolation.lagged(4.0, 14.5)
    assert not isolation.became_isolated(14.5)
    assert not isolation.must_ask(14.5)
    assert isolation.became_isolated(18.1)
