"""The sources of the root key's passphrase."""

import getpass
import sys
from pathlib import Path

import pytest

from agent.cli.shared.passphrase import known_passphrase, new_passphrase
from agent.foundation.errors import UsageError


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_new_one_is_the_first_line_of_its_file_without_blanks(encoding: str, tmp_path: Path) -> None:
    path = tmp_path / "pass"
    path.write_bytes("pässwörter \r\nsecond line\n".encode(encoding))
    assert new_passphrase(path) == "pässwörter"


def test_a_known_one_keeps_the_blanks_that_may_have_locked_its_key(tmp_path: Path) -> None:
    path = tmp_path / "pass"
    path.write_bytes(b" pass words \r\n")
    assert known_passphrase(path) == " pass words "


@pytest.mark.parametrize("content", [b"short      \n", b"", b"p\xe4ssw\xf6rter\n", b"\x1b[32mgreen words\n"])
def test_a_weak_or_unreadable_passphrase_is_told(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "pass"
    path.write_bytes(content)
    with pytest.raises(UsageError):
        new_passphrase(path)
    with pytest.raises(UsageError, match="cannot be read"):
        new_passphrase(tmp_path / "none")


def test_on_a_terminal_a_new_one_is_asked_for_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter(["long enough", "long enough ", "long enough", "differs"])
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True, raising=False)
    monkeypatch.setattr(getpass, "getpass", lambda _: next(answers))
    assert new_passphrase(None) == "long enough"
    with pytest.raises(UsageError, match="differ"):
        new_passphrase(None)


def test_what_a_terminal_sends_in_another_encoding_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True, raising=False)
    monkeypatch.setattr(getpass, "getpass", lambda _: b"l\xf6ng enough".decode("utf-8", "surrogateescape"))
    with pytest.raises(UsageError, match="cannot be read"):
        known_passphrase(None)


def test_without_a_terminal_a_file_is_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stdin, "isatty", lambda: False, raising=False)
    with pytest.raises(UsageError) as caught:
        new_passphrase(None)
    assert "--passphrase-file" in caught.value.mend
