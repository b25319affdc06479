"""Conversations that have ended are found by their first tokens."""

from agent.features.language.workers.generation.prefix_cache import TOKENS_MIN, PrefixCache, common_length


def test_the_longest_known_beginning_is_found() -> None:
    kept = PrefixCache[str](1000)
    kept.keep(1, range(50), lambda: "long")
    kept.keep(1, [*range(30), *range(9)], lambda: "other")
    assert kept.find(1, [*range(40), 7]) == (40, "long")
    assert kept.find(1, [*range(30), 0, 1, 7]) == (32, "other")
    assert kept.find(1, range(TOKENS_MIN - 1)) == (0, None)
    assert kept.find(1, []) == (0, None)


def test_a_conversation_replaces_its_own_beginning_and_the_oldest_one_makes_room() -> None:
    kept = PrefixCache[str](100)
    kept.keep(1, range(40), lambda: "begun")
    kept.keep(1, range(60), lambda: "continued")
    kept.keep(1, range(20), lambda: "never read")
    assert kept.tokens == 60
    kept.keep(1, range(100, 140), lambda: "second")
    assert kept.find(1, range(40)) == (40, "continued")
    kept.keep(1, range(200, 240), lambda: "third")
    assert kept.tokens == 100
    assert kept.find(1, range(100, 140)) == (0, None)
    kept.keep(1, range(300, 401), lambda: "too long")
    assert kept.tokens == 100


def test_another_application_finds_nothing() -> None:
    kept = PrefixCache[str](1000)
    kept.keep(1, range(50), lambda: "secret")
    assert kept.find(2, range(50)) == (0, None)
    kept.keep(2, range(50), lambda: "its own")
    assert kept.find(2, range(50)) == (50, "its own")
    assert kept.find(1, range(50)) == (50, "secret")


def test_common_length() -> None:
    assert common_length([1, 2, 3], [1, 2, 4, 5]) == 2
    assert common_length([1, 2], [1, 2, 3]) == 2
    assert common_length([], [1]) == 0
