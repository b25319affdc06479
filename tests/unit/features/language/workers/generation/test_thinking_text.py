"""Thoughts come apart from the answer, however the tokens are cut."""

import pytest

from agent.features.language.workers.generation.thinking_text import ThinkingText


@pytest.mark.parametrize("size", [1, 2, 7, 100])
@pytest.mark.parametrize(
    ("written", "has_begun", "expected"),
    [
        ("<think>\na < b</th.</think>\n\nYes </think>", False, ("\na < b</th.", "Yes </think>")),
        ("a</think>Yes", True, ("a", "Yes")),
        ("\n <thin air> <think>", False, ("", "\n <thin air> <think>")),
        ("<think>cut off </thi", False, ("cut off </thi", "")),
        ("<thi", False, ("", "<thi")),
        (" ", False, ("", " ")),
    ],
)
def test_thoughts_are_separated(written: str, size: int, expected: tuple[str, str], *, has_begun: bool) -> None:
    text = ThinkingText(b"<think>", b"</think>", "thoughts" if has_begun else "beginning")
    pieces = [text.add(written[at : at + size].encode()) for at in range(0, len(written), size)]
    pieces.append(text.add(b"", is_last=True))
    assert tuple(b"".join(parts).decode() for parts in zip(*pieces, strict=True)) == expected
