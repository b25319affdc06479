"""Reads requests of OpenAI's API for transcriptions and translations.

They are for pipelines and Python models that turn a sound file into text.

Source: OpenAI API reference, "Create transcription" and "Create translation".
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

import orjson

from agent.features.language.logic.api_limits import FORMATS
from agent.features.language.logic.translation.answer_blocks import server_sent_event
from agent.foundation.errors import AtollError, UsageError
from agent.logic.serving.form_data import MULTIPART, FormField, read_multipart
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.plain_output_conversion import JSON, Converted
from agent.logic.serving.python_function_signature import kinds_of
from agent.logic.serving.transcribers import audio_input, is_transcriber

VERBOSE: Final = "verbose_json"
"""A model with a parameter of this name gets ``true`` and answers in this format, from which the other formats are
derived.
"""
OPTIONS: Final = ("language", "prompt", "temperature")
"""Fields that a model's code gets if it has a parameter of that name."""
_NEUTRAL: Final = {
    "temperature": (b"0", b"0.0"),
    "timestamp_granularities[]": (b"segment",),
    "timestamp_granularities": (b"segment",),
    "chunking_strategy": (b"auto",),
}
"""Values that clients send although they want nothing."""
_TEXT: Final = "text/plain; charset=utf-8"
_EVENTS: Final = "text/event-stream"


@dataclass(frozen=True, slots=True)
class TranscriptionRequest:
    """A sound file to be transcribed."""

    model: str
    format: str
    """One of ``FORMATS``."""
    file: bytes
    options: Mapping[str, bytes]
    is_translation: bool = False
    """Whether the text is wanted in English."""
    is_stream: bool = False
    """Whether the client reads events. They come when the whole text is known."""

    def fields(self, signature: Signature) -> list[FormField]:
        """Return the fields under the names that the model has for them.

        Raises:
            UsageError: the model does not transcribe, or does not take an option.
        """
        kinds = kinds_of(signature)
        if not is_transcriber(signature):
            raise UsageError(
                f"model {signature.name!r} does not turn sound into text",
                why="its code must take one file, and return a text or an object with one",
                mend="such as def answer(file: bytes, models) -> str",
            )
        options = {**self.options, **({"task": b"translate"} if self.is_translation else {})}
        if self.is_translation and "task" not in kinds.inputs:
            raise UsageError(
                f"model {signature.name!r} does not translate",
                why="its code has no parameter task",
                mend="use /v1/audio/transcriptions",
            )
        if "temperature" not in kinds.inputs:  # the model's likeliest text is right at any temperature
            options.pop("temperature", None)
        if missing := options.keys() - kinds.inputs.keys():
            raise UsageError(f"model {signature.name!r} does not take {min(missing)}", mend="leave it out")
        fields = [FormField(audio_input(signature), self.file)]
        if kinds.inputs.get(VERBOSE) == "json":
            fields.append(FormField(VERBOSE, b"true"))
        return fields + [FormField(name, value) for name, value in options.items()]

    def response(self, answer: Converted) -> tuple[str, bytes]:
        """Return Content-Type and body for what the model has answered."""
        if answer.content_type == JSON:
            try:
                content: dict[str, Any] = orjson.loads(answer.body)
                text = str(content["text"])
            except (orjson.JSONDecodeError, LookupError, TypeError):
                raise AtollError("the model's answer has no text") from None
        else:
            text = answer.body.decode()
            content = {"text": text}
        if self.is_translation and "language" in content:
            content["language"] = "english"  # for a translation, OpenAI's API names the text's language
        if self.is_stream:
            delta = server_sent_event({"type": "transcript.text.delta", "delta": text})
            return _EVENTS, delta + server_sent_event({"type": "transcript.text.done", "text": text})
        if self.format == "text":
            return _TEXT, f"{text}\n".encode()
        if self.format in ("srt", "vtt"):
            return _TEXT, _subtitles(content, is_srt=self.format == "srt").encode()
        return JSON, orjson.dumps(content if self.format == VERBOSE else {"text": text})


def _subtitles(content: Mapping[str, Any], *, is_srt: bool) -> str:
    """Return the segments of an answer as SubRip or WebVTT.

    Raises:
        UsageError: it has none.
    """

    def clock(seconds: float) -> str:
        whole, part = divmod(round(seconds * 1000), 1000)
        return f"{whole // 3600:02}:{whole // 60 % 60:02}:{whole % 60:02}{',' if is_srt else '.'}{part:03}"

    try:
        cues = [
            f"{clock(segment['start'])} --> {clock(segment['end'])}\n"
            f"{' '.join(segment['text'].split()).replace('-->', '->')}\n\n"
            for segment in content["segments"]
        ]
    except (LookupError, TypeError, AttributeError):
        raise UsageError(
            "the model's answer has no segments with start, end and text",
            mend="ask for the response_format json or text",
        ) from None
    if is_srt:
        return "".join(f"{number}\n{cue}" for number, cue in enumerate(cues, 1))
    return "WEBVTT\n\n" + "".join(cues)


def read_transcription(body: bytes, content_type: str, *, is_translation: bool = False) -> TranscriptionRequest:
    """Check the form and return what it asks for.

    Raises:
        UsageError: the text names the field.
    """
    if content_type.partition(";")[0].strip().lower() != MULTIPART:
        raise UsageError(f"the request is not {MULTIPART}", mend="curl -F file=@speech.wav -F model=NAME sends it")
    given = {
        field.name: field.content
        for field in read_multipart(body, content_type)
        if field.content not in _NEUTRAL.get(field.name, ())
    }
    for name in ("file", "model"):
        if name not in given:
            raise UsageError(f"the form has no field {name}")
    file, model = given.pop("file"), given.pop("model").decode("utf-8", "replace")
    wanted = given.pop("response_format", b"json").decode("utf-8", "replace")
    if wanted not in FORMATS:
        raise UsageError(f"response_format is none of {', '.join(FORMATS)}", why=f"given {wanted!r:.40}")
    is_stream = given.pop("stream", b"").lower() in (b"true", b"1")
    if is_stream and wanted not in ("json", "text"):
        raise UsageError(f"a stream has no response_format {wanted}", mend="leave out one of them")
    options = {name: value for name, value in given.items() if value}
    if others := options.keys() - {*OPTIONS}:
        raise UsageError(f"{min(others)!r:.80} is not supported", mend="leave it out")
    return TranscriptionRequest(model, wanted, file, options, is_translation, is_stream)
