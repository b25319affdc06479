"""Text goes out as soon as it is certain, and ends before a stop text."""

from agent.features.language.workers.generation.generated_text import GeneratedText


def test_a_character_of_several_tokens_comes_once_it_is_complete() -> None:
    text = GeneratedText(())
    smile = "😀".encode()
    assert [text.add(smile[:1]), text.add(smile[1:3]), text.add(smile[3:] + b"a")] == ["", "", "😀a"]
    assert text.add(smile[:2]) == ""
    assert text.finish() == "\ufffd"


def test_a_stop_text_over_several_tokens_is_never_sent() -> None:
    text = GeneratedText(["\nUser:", "END"])
    pieces = [text.add(piece) for piece in (b"Hi EN", b"Dor\nUs", b"e", b"r: more")]
    assert pieces == ["Hi ", "", "", ""]
    assert text.is_stopped
    assert text.finish() == ""


def test_what_only_looked_like_a_stop_text_is_sent_at_the_end() -> None:
    text = GeneratedText(["END"])
    assert [text.add(b"an EN"), text.add(b"GINE"), text.add(b" E")] == ["an ", "ENGIN", "E "]
    assert text.finish() == "E"
