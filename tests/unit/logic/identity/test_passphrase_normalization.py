"""Line ends and marks that editors add do not belong to a passphrase; keys locked with them still open."""

import unicodedata

import pytest

from agent.logic.identity.passphrase_normalization import PASSPHRASE_CHARS_MAX, candidates, normalized

TEXT = "größer als acht"


@pytest.mark.parametrize(
    "given", [TEXT, f"\ufeff{TEXT}", f"{TEXT} \t", f" {TEXT}\r", unicodedata.normalize("NFD", TEXT)]
)
def test_one_passphrase_has_one_plain_form(given: str) -> None:
    assert normalized(given) == TEXT


@pytest.mark.parametrize(
    "locked",
    [
        f"\ufeff{TEXT}",
        f"{TEXT} ",
        f"{TEXT}  ",
        f"{TEXT}\t",
        f"\ufeff{TEXT} ",
        unicodedata.normalize("NFD", TEXT),
        "".join(f"{char}\0" for char in TEXT),
    ],
)
def test_a_key_locked_with_what_stood_in_a_file_opens_with_the_passphrase_itself(locked: str) -> None:
    assert locked in candidates(TEXT)
    assert candidates(locked)[0] == normalized(locked)


def test_any_text_opens_what_it_has_locked() -> None:
    for odd in ("  two before", "x" * 2000, "\N{NO-BREAK SPACE}padded\N{NO-BREAK SPACE}"):
        assert odd[:PASSPHRASE_CHARS_MAX] in candidates(odd)


def test_a_wrong_passphrase_is_refused_within_two_seconds() -> None:
    assert len(candidates(TEXT)) <= 12  # 0.1 s each
