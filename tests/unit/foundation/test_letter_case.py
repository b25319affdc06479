"""Names in another letter case."""

from agent.foundation.letter_case import find_other_case, suggest_other_case


def test_only_a_name_that_differs_in_nothing_but_case_is_suggested():
    assert "did you mean 'minilm'?" in suggest_other_case("MiniLM", ["other", "minilm"])
    assert find_other_case("minilm", iter(["MiniLM"])) == "MiniLM"
    assert not suggest_other_case("MiniLM", ["minilm2", "minilx"])


def test_a_known_name_gets_no_suggestion():
    assert find_other_case("MiniLM", ["minilm", "MiniLM"]) is None
