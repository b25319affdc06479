"""OpenAI's form for transcriptions fits any code that makes a text of a file."""

import json
from collections.abc import Callable
from typing import Any
from wave import Wave_read

import pytest

from agent.features.language.logic.transcription_request import read_transcription
from agent.foundation.errors import UsageError
from agent.logic.serving.form_data import FormField
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.plain_output_conversion import JSON, Converted
from agent.logic.serving.python_function_signature import read_signature
from agent.logic.serving.transcribers import is_transcriber

TYPE = "multipart/form-data; boundary=x"


def form(**fields: str) -> bytes:
    parts = (
        f'--x\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{value}\r\n' for name, value in fields.items()
    )
    return ("".join(parts) + "--x--\r\n").encode()


def signature(answer: Callable[..., Any]) -> Signature:
    return read_signature(answer, "m", "1").signature


def hears(audio: Wave_read, models, language: str = "") -> str: ...


def test_the_file_gets_the_name_that_the_code_has_for_it() -> None:
    asked = read_transcription(form(file="RIFF", model="m:1", language="de", temperature="0", stream="false"), TYPE)
    assert asked.model == "m:1"
    assert asked.fields(signature(hears)) == [FormField("audio", b"RIFF"), FormField("language", b"de")]
    asked = read_transcription(form(file="RIFF", model="m", prompt="Atoll"), TYPE)
    with pytest.raises(UsageError, match="does not take prompt"):
        asked.fields(signature(hears))


def test_code_translates_only_with_a_parameter_for_that_and_needs_none_for_temperature() -> None:
    def translates(audio: bytes, task: str = "", temperature: float = 0) -> str: ...

    body = form(file="a", model="m", temperature="0.2")
    assert read_transcription(body, TYPE).fields(signature(hears)) == [FormField("audio", b"a")]
    asked = read_transcription(body, TYPE, is_translation=True)
    assert asked.fields(signature(translates))[1:] == [
        FormField("temperature", b"0.2"),
        FormField("task", b"translate"),
    ]
    with pytest.raises(UsageError, match="does not translate"):
        asked.fields(signature(hears))


def test_only_code_that_makes_a_text_of_one_file_transcribes() -> None:
    def reports(sound: bytes) -> dict: ...
    def paints(sound: bytes) -> bytes: ...
    def mixes(one: bytes, other: bytes) -> str: ...
    def counts(numbers: list) -> str: ...

    found = [is_transcriber(signature(function)) for function in (hears, reports, paints, mixes, counts)]
    assert found == [True, True, False, False, False]
    with pytest.raises(UsageError, match="does not turn sound into text"):
        read_transcription(form(file="a", model="m"), TYPE).fields(signature(counts))


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [("json", {"text": "Hi"}), ("text", "Hi\n"), ("verbose_json", {"text": "Hi", "duration": 1.5})],
)
def test_answers_have_the_form_that_the_client_wants(wanted: str, expected: Any) -> None:
    asked = read_transcription(form(file="a", model="m", response_format=wanted), TYPE)
    answer = Converted(JSON, b'{"text": "Hi", "duration": 1.5}')
    kind, body = asked.response(answer)
    assert (json.loads(body) if kind == JSON else body.decode()) == expected
    plain = Converted("text/plain; charset=utf-8", b"Hi")
    assert asked.response(plain)[1] in (b'{"text":"Hi"}', b"Hi\n")


def test_subtitles_are_made_of_the_segments() -> None:
    def times(audio: bytes, *, verbose_json: bool = False) -> dict: ...

    srt, vtt = (read_transcription(form(file="a", model="m", response_format=kind), TYPE) for kind in ("srt", "vtt"))
    assert srt.fields(signature(times))[1:] == [FormField("verbose_json", b"true")]
    segments = [{"start": 0, "end": 1.5, "text": " Hi"}, {"start": 3599.9996, "end": 3661.02, "text": "a\n\n--> b"}]
    answer = Converted(JSON, json.dumps({"text": "", "segments": segments}).encode())
    assert srt.response(answer)[1] == (
        b"1\n00:00:00,000 --> 00:00:01,500\nHi\n\n2\n01:00:00,000 --> 01:01:01,020\na -> b\n\n"
    )
    assert vtt.response(answer)[1].startswith(b"WEBVTT\n\n00:00:00.000 --> 00:00:01.500\nHi\n\n01")
    with pytest.raises(UsageError, match="has no segments"):
        srt.response(Converted(JSON, b'{"text": "Hi"}'))


def test_times_of_segments_may_be_asked_for_and_those_of_words_not() -> None:
    word, segment = (
        form(file="a", model="m", **{"timestamp_granularities[]": granularity}) for granularity in ("word", "segment")
    )
    assert not read_transcription(segment, TYPE).options
    with pytest.raises(UsageError, match="timestamp_granularities"):
        read_transcription(word.removesuffix(b"--x--\r\n") + segment, TYPE)


@pytest.mark.parametrize(
    ("fields", "told"),
    [
        ({"model": "m"}, "has no field file"),
        ({"file": "a"}, "has no field model"),
        ({"file": "a", "model": "m", "response_format": "doc"}, "response_format is none of json"),
        ({"file": "a", "model": "m", "include[]": "logprobs"}, "is not supported"),
        ({"file": "a", "model": "m", "stream": "true", "response_format": "srt"}, "a stream has no"),
    ],
)
def test_what_is_wrong_with_a_form_is_named(fields: dict[str, str], told: str) -> None:
    with pytest.raises(UsageError, match=told):
        read_transcription(form(**fields), TYPE)
    with pytest.raises(UsageError, match="is not multipart/form-data"):
        read_transcription(b"{}", "application/json")
