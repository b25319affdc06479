"""Decoding text files of the usual editors and shells."""

import codecs

import pytest

from agent.foundation.errors import ConfigError, UsageError
from agent.foundation.text_file_encoding import decode_text, first_line, plain_pem

TEXT = 'name = "Größe 日本"\nsecond = 2\n'


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        codecs.BOM_UTF8 + TEXT.replace("\n", "\r\n").encode(),  # Notepad, PowerShell 5 -Encoding utf8
        TEXT.replace("\n", "\r\n").encode("utf-16"),  # PowerShell 5: > and Out-File
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-32"),
        TEXT.replace("\n", "\r").encode(),
        TEXT.encode() + b"\x1a",
        b"",
    ],
)
def test_every_usual_encoding_gives_the_same_text(data: bytes) -> None:
    assert decode_text(data, "a.toml") == (TEXT if data else "")


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf_16_is_known_without_a_mark(encoding: str) -> None:
    assert decode_text("token = 1\r\n".encode(encoding), "a.toml") == "token = 1\n"


def test_an_old_code_page_is_refused_with_its_line_and_what_to_do() -> None:
    with pytest.raises(ConfigError) as caught:
        decode_text("a = 1\nb = 'Köln'\n".encode("cp1252"), "site.toml", ConfigError)
    assert caught.value.what == "site.toml line 2 has a character that cannot be read"
    assert "'ö'" in caught.value.why
    assert "UTF-8" in caught.value.mend


def test_utf_16_that_is_cut_off_is_refused() -> None:
    with pytest.raises(UsageError, match="line 1 has a character"):
        decode_text("ab".encode("utf-16")[:-1], "a.toml")


def test_the_first_line_that_is_not_blank_counts() -> None:
    assert first_line("\n  \n token \nrest") == " token "
    assert first_line("\n") == ""


def test_pem_is_changed_only_where_a_library_could_not_read_it() -> None:
    pem = b"subject=/CN=K\xf6ln\n-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    assert plain_pem(pem) == pem
    plain = pem.replace(b"\xf6", b"o")
    assert plain_pem(codecs.BOM_UTF8 + plain) == plain
    assert plain_pem(plain.decode().encode("utf-16")) == plain
