"""The parts of a long text are those that ``tokenizers`` cuts an encoding into, and cover all of it."""

import pytest

from agent.features.pipelines.workers.texts import Token, windows
from tests.unit.workers.small_encoder import small_tokenizer


@pytest.mark.parametrize("count", [0, 1, 3, 7, 8, 11, 12, 50])
def test_windows_cover_the_text(count: int) -> None:
    tokenizer = small_tokenizer()
    tokenizer.no_truncation()
    text = tokenizer.encode("the " * count, add_special_tokens=False)
    around = [Token(2, 0, None, None, (0, 0)), Token(5, 0, 0, 0, (0, 5))]
    tokens = [*around, *(Token(4, 1, 1, 0, span) for span in text.offsets), around[0]]
    found = windows(tokens, 1, 10, 3)
    text.truncate(7, 3)
    assert [[token.span for token in part[2:-1]] for part in found] == [
        part.offsets for part in (text, *text.overflowing)
    ]
    assert found[-1][-2:] == tokens[-2:]
    assert all(part[:2] == around for part in found)
