"""The choice among the servers of an upstream."""

from agent.features.model_servers.logic.server_choice import ServerChoice
from agent.logic.serving.request_endings import Ending


def test_the_least_busy_server_is_chosen_unless_it_is_set_aside() -> None:
    choice = ServerChoice[str]()
    choice.configure("ab")
    assert choice.take((), 0) is None, "an unchecked server may have another model"
    for server in "ab":
        choice.checked(server, "")
    turns = [choice.take((), now) for now in (1, 2, 3)]
    assert [turn.host for turn in turns] == ["a", "b", "a"]
    choice.give_back(turns[1], Ending.FAILED, 4, "status 503", is_grave=True)
    choice.give_back(choice.take((turns[1],), 4), Ending.ANSWERED, 4)
    assert (choice.take((), 5).host, choice.down(5)) == ("a", {"b": "status 503"})
    ((trial, _),) = choice.take_trials(turns[0], 6)
    choice.give_back(trial, Ending.ANSWERED, 6)
    assert (choice.take((), 7).host, choice.down(7)) == ("b", {})


def test_the_last_server_gets_requests_although_it_fails():
    choice = ServerChoice()
    choice.configure("ab")
    choice.checked("a", "")
    for now in range(10):
        turn = choice.take((), now)
        choice.give_back(turn, Ending.FAILED, now, "status 500")
        assert choice.take((turn,), now) is None
    assert choice.down(10) == {"a": "status 500"}


def test_a_removed_server_is_forgotten_when_its_last_request_ends():
    choice = ServerChoice()
    choice.configure(["old"])
    turns = [choice.take((), 0.0) for _ in range(2)]
    choice.configure(["new"])
    choice.give_back(turns[0], Ending.ANSWERED, 1.0)
    assert "old" in choice.states
    choice.give_back(turns[1], Ending.ANSWERED, 1.0)
    assert [*choice.states] == ["new"], "the pool keeps calling every server that has a state"


def test_a_server_that_may_have_been_loading_gets_time_to_finish():
    choice = ServerChoice()
    choice.configure("ab")
    for server in "ab":
        choice.checked(server, "")
    late = choice.take((), 0)
    second = choice.take_hedge(late, 60, 10)
    choice.give_back(second, Ending.ANSWERED, 11)
    choice.give_back(late, Ending.STOPPED, 11)
    assert [(trial.host, allowed_s) for trial, allowed_s in choice.take_trials(second, 11)] == [("a", 180)]
