"""The choice among the servers of an upstream."""

from agent.serving.server_choice import DOUBT_S, REST_S, ServerChoice


def test_the_least_busy_server_is_chosen_unless_it_has_just_failed() -> None:
    choice = ServerChoice[str]()
    choice.configure("ab")
    assert choice.take((), 0) is None, "an unchecked server may have another model"
    for one in "ab":
        choice.checked(one, "")
    assert [choice.take((), now) for now in (1, 2, 3)] == ["a", "b", "a"]
    choice.give_back("b", "status 503", 4)
    assert (choice.take((), 5), choice.take((), 4 + REST_S)) == ("a", "b")
    assert (choice.down(5), choice.down(4 + DOUBT_S)) == ({"b": "status 503"}, {})
    choice.configure("b")
    choice.give_back("a", "", 20)
    assert (choice.take((), 21), choice.take("b", 22)) == ("b", None)


def test_a_removed_server_is_forgotten_when_its_last_request_ends():
    choice = ServerChoice()
    choice.configure(["old"])
    for _ in range(2):
        choice.take((), 0.0)
    choice.configure(["new"])
    choice.give_back("old", "", 1.0)
    assert "old" in choice.states
    choice.give_back("old", "", 1.0)
    assert [*choice.states] == ["new"], "the pool keeps calling every server that has a state"
