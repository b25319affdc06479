"""Turns speech into text with Whisper.

The model hears 30 s at once. It writes a time before and after each segment, and the next window of a longer recording
begins where the last complete segment has ended. Silent windows are skipped, since the model would invent words for
them.

Source: Radford et al. 2022, "Robust speech recognition via large-scale weak supervision"; huggingface/transformers
``models/whisper/generation_whisper.py`` and ``generation/logits_process.py``.
"""

import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any, Final

import numpy as np
from tokenizers import Tokenizer

from agent.features.pipelines.workers.beam_search import best_tokens, drawn_tokens
from agent.features.pipelines.workers.pipeline import TOKENIZER, Pipeline, check_choice, check_range, for_each
from agent.features.pipelines.workers.recordings import (
    HOP,
    LOUDNESS_FRAMES,
    RATE,
    loudness,
    read_recording,
    spectrogram,
)
from agent.foundation.errors import UsageError
from agent.workers.runtime.session import ModelSession
from agent.workers.runtime.tensors import Array

FRAMES: Final = 3000
"""The frames of the spectrogram in one window."""
FRAMES_PER_TIME: Final = 2
"""The frames between one time token and the next."""
BEAMS_MAX: Final = 8
"""Each has its own cache, and more hardly improve the text."""
PROMPT_CHARS_MAX: Final = 10_000
"""The end of a prompt that is tokenized; the model takes some 200 tokens."""
NO_SPEECH_MAX, LOGPROB_MIN = 0.6, -1.0
"""A window is silent if ``no_speech_prob`` is above the first and ``avg_logprob`` below the second (section 4.5 of the
paper).
"""
COMPRESSION_MAX: Final = 2.4
"""A text that shrinks more repeats itself. OpenAI's code rejects it too, however sure the model is."""
INAUDIBLE, FAINT, STEADY_RATIO = 1e-4, 1e-3, 2
"""Loudness of -80 and -60 dB, and by how much speech at least stands out from its pauses."""
_OTHER_CODES: Final = {"nb": "no", "iw": "he", "jv": "jw", "fil": "tl", "cmn": "zh", "auto": ""}
"""Whisper's codes for those that locales and clients have."""


class Decoder:
    """Scores the next tokens of some texts for one window."""

    def __init__(self, pipeline: Pipeline, features: Array) -> None:
        """Run the encoder, which gives keys and values of the window for each layer."""
        self._pipeline = pipeline
        heard = pipeline.run({"features": np.ascontiguousarray(features[None])})
        self._heads, _, self._width = heard[1].shape
        self._heard = [pipeline.sessions[1].on_device(tensor) for tensor in heard]
        """Every step reads them, and they take half a gigabyte in the largest model."""
        self._written: list[Array] = []

    def begin(self, tokens: list[int]) -> Array:
        """Begin one new text with these tokens; return the log-probabilities of the next one."""
        self._written = [np.zeros((1, self._heads, 0, self._width), np.float32)] * len(self._heard)
        return self.extend(tokens)

    def extend(self, tokens: list[int]) -> Array:
        """Continue the only text with these tokens; return as ``begin``."""
        for token in tokens[:-1]:
            self.step([token], [0])
        return self.step(tokens[-1:], [0])

    def step(self, tokens: list[int], rows: list[int]) -> Array:
        """Continue the texts of these rows, each with its token."""
        feeds = {
            "tokens": np.array(tokens, np.int64),
            "position": np.array([self._written[0].shape[2]], np.int64),
            **{f"heard_{at}": tensor for at, tensor in enumerate(self._heard)},
            **{f"written_{at}": tensor[rows] for at, tensor in enumerate(self._written)},
        }
        scores, *self._written = self._pipeline.run(feeds, graph=1)
        return scores


class _Choices:
    """Restricts the scores at each step of a search, and notes how likely each sequence is among the allowed tokens."""

    def __init__(self, restrict: Callable[[Array, list[int]], None], end: int) -> None:
        self._restrict, self._end = restrict, end
        self._rows: dict[tuple[int, ...], tuple[float, Array]] = {}
        """Of the sequences of the last two steps: their log-probability, and those of the next token."""
        self._ended: dict[tuple[int, ...], float] = {}
        """The log-probability of each sequence with its end."""

    def __call__(self, scores: Array, tokens: list[int]) -> None:
        self._restrict(scores, tokens)
        total, top = self._total(tokens), scores.max()
        row = scores - (top + np.log(np.exp(scores - top).sum()))
        self._rows = {key: cached for key, cached in self._rows.items() if len(key) >= len(tokens) - 1}
        self._rows[*tokens,] = total, row
        self._ended[*tokens,] = total + float(row[self._end])

    def mean_logprob(self, tokens: list[int]) -> float:
        """Return the mean for the result of the search. One that was cut off has no end."""
        total = self._ended[*tokens,] if (*tokens,) in self._ended else self._total(tokens)
        return total / (len(tokens) + 1)

    def _total(self, tokens: list[int]) -> float:
        if not tokens:
            return 0.0
        before, row = self._rows[*tokens[:-1],]
        return before + float(row[tokens[-1]])


@dataclass(frozen=True, slots=True)
class _Segment:
    start: float
    end: float
    """Seconds from the beginning of the recording."""
    tokens: list[int]
    window: Mapping[str, float]
    """What OpenAI's API tells about the window in which it was heard."""


class Whisper(Pipeline):
    """Transcribes a recording, or translates it into English."""

    lists = ("audio",)

    def __init__(self, notes: Mapping[str, str], sessions: list[ModelSession]) -> None:
        super().__init__(notes, sessions)
        self._tokenizer = Tokenizer.from_str(notes[TOKENIZER])
        self._filters = np.array(self.settings["filters"])
        self._end: int = self.settings["end"]
        """The tokens of text are below it."""
        self._zero: int = self.settings["no_timestamps"] + 1
        """The token for the beginning of the window; later times follow it."""

    def answer(
        self,
        audio: bytes,
        *,
        return_timestamps: bool = False,
        language: str = "",
        task: str = "",
        prompt: str = "",
        num_beams: int | None = None,
        verbose_json: bool = False,
        temperature: float = 0.0,
    ) -> dict[str, Any]:
        """Return ``text``, and ``chunks`` with their times if they are wanted.

        With ``verbose_json``, return the answer of OpenAI's API.
        """
        beams = self.settings["beams"] if num_beams is None else num_beams
        check_range("num_beams", beams, 1, BEAMS_MAX)
        check_range("temperature", temperature, 0, 1)
        if task:
            check_choice("task", task, (*self.settings["tasks"],) or ("transcribe",))
        language = self._language(language)
        samples = read_recording(audio, self.request.check)
        duration, frames = len(samples) / RATE, max(len(samples) // HOP, 1)
        features, levels = self.features(samples), loudness(samples)
        del samples
        return_timestamps = return_timestamps or self.settings["return_timestamps"]
        has_times = return_timestamps or verbose_json or frames > FRAMES
        segments: list[_Segment] = []
        before, spoken, start = self._prompt(prompt), language, list[int]()
        at = 0
        while at < frames:
            window = features[:, at : at + FRAMES]
            decoder = Decoder(self, np.pad(window, ((0, 0), (0, FRAMES - window.shape[1]))))
            if not segments:  # silence has no language to be detected
                spoken, start = self._start(decoder, language, task, has_times=has_times)
            first = min(at // LOUDNESS_FRAMES, len(levels) - 1)
            own = levels[first : first + FRAMES // LOUDNESS_FRAMES]
            tokens, sure = self._listen(decoder, before + start, own, beams, temperature, has_times=has_times)
            cuts, heard = self._cuts(tokens) if has_times else ([0, len(tokens)], FRAMES)
            segments += self._segments(tokens, cuts, at, min(at + FRAMES, frames), {"seek": at, **sure})
            at += heard
        if verbose_json:
            name = self.settings["language_names"].get(spoken, "english")
            task = task or self.settings["usual_task"] or "transcribe"
            return {"task": task, "language": name, "duration": duration, **self._verbose(segments)}
        chunks = [{"timestamp": [segment.start, segment.end], "text": self._text(segment)} for segment in segments]
        text = "".join(map(self._text, segments))
        return {"text": text, "chunks": chunks} if return_timestamps else {"text": text}

    def answer_list(self, items: Iterable[dict[str, Any]]) -> list[Any]:
        """Check all recordings first, which takes little time beside transcribing one."""
        items = [*for_each(dict, items)]
        list(for_each(lambda audio, **_: len(read_recording(audio, self.request.check)), items))
        return super().answer_list(items)

    def features(self, samples: Array) -> Array:
        """Return the spectrogram of at least one window."""
        if len(samples) < FRAMES * HOP:
            samples = np.pad(samples, (0, FRAMES * HOP - len(samples)))
        return spectrogram(samples, self._filters, self.request.check)

    def _language(self, given: str) -> str:
        """Return the code of the language that a request or the model names; empty if it is to be detected."""
        names: dict[str, str] = self.settings["language_names"]
        given = re.sub(r"[-_].*", "", given.lower())  # the region of en-US or pt_BR
        given = _OTHER_CODES.get(given, given) or self.settings["language"]
        code = next((code for code, name in names.items() if name == given), given)
        if code:
            check_choice("language", code, (*names,) or ("en", "english"))
        return code if names else ""

    def _start(self, decoder: Decoder, language: str, task: str, *, has_times: bool) -> tuple[str, list[int]]:
        """Return the language, and the tokens that tell the model what to do."""
        settings = self.settings
        tokens = [settings["start"]]
        if languages := settings["languages"]:
            task = task or settings["usual_task"] or ("transcribe" if language else "")
            if not language:
                scores = decoder.begin(tokens)[0]
                language = max(languages, key=lambda code: scores[languages[code]])
            tokens += [languages[language], *([settings["tasks"][task]] if task else [])]
        return language, tokens if has_times else [*tokens, settings["no_timestamps"]]

    def _prompt(self, text: str) -> list[int]:
        """Return the tokens that present a text as what was said before."""
        if not (text := text.strip()[-PROMPT_CHARS_MAX:]):
            return []
        tokens = self._tokenizer.encode(f" {text}", add_special_tokens=False).ids
        if max(tokens) >= self._end:
            raise UsageError("the prompt has a special token", mend="leave out <|...|>")
        return [self.settings["previous"], *tokens[1 - self.settings["positions"] // 2 :]]

    def _listen(
        self, decoder: Decoder, start: list[int], levels: Array, beams: int, temperature: float, *, has_times: bool
    ) -> tuple[list[int], dict[str, float]]:
        """Return the tokens of a window that follow ``start``, and how sure the model is of them; nothing for silence.

        OpenAI's rule alone transcribes digital silence as "you", and a hum as "Thank you.". So the window's loudness
        counts too.
        """
        cut = start.index(self.settings["start"]) + 1
        first = decoder.begin(start[:cut])
        no_speech = float(np.exp(first[0, self.settings["no_timestamps"] - 1]))
        background = max(FAINT, float(np.quantile(levels, 0.1)))
        is_steady = levels.max() < STEADY_RATIO * background
        if levels.max() < INAUDIBLE or (no_speech > NO_SPEECH_MAX and is_steady):
            return [], {}
        first = decoder.extend(start[cut:]) if start[cut:] else first
        choices = _Choices(partial(self._restrict, has_times=has_times), self._end)
        limits = {"end": self._end, "tokens_max": self._tokens_max(len(start))}
        if temperature:
            tokens = drawn_tokens(
                first, decoder.step, choices, temperature=temperature, random=np.random.default_rng(), **limits
            )
        else:
            tokens = best_tokens(first, decoder.step, choices, beams=beams, **limits)
        text = self._tokenizer.decode([token for token in tokens if token < self._end]).strip().encode()
        logprob, compression = choices.mean_logprob(tokens), len(text) / len(zlib.compress(text))
        if no_speech > NO_SPEECH_MAX and (logprob < LOGPROB_MIN or compression > COMPRESSION_MAX):
            return [], {}
        return tokens, {
            "temperature": temperature,
            "avg_logprob": logprob,
            "compression_ratio": compression,
            "no_speech_prob": no_speech,
        }

    def _tokens_max(self, given: int) -> int:
        return int(min(self.settings["tokens_max"], self.settings["positions"] - given))

    def _restrict(self, scores: Array, tokens: list[int], *, has_times: bool) -> None:
        """Rule out what may not follow the tokens."""
        scores[self.settings["suppressed"]] = -np.inf
        if not tokens:
            scores[self.settings["suppressed_first"]] = -np.inf
        if not has_times:
            return
        zero = self._zero
        scores[self.settings["no_timestamps"]] = -np.inf
        if not tokens:
            scores[:zero] = scores[zero + self.settings["first_time_max"] + 1 :] = -np.inf
            return
        last = max(tokens)  # times never go back, and the first token is one
        if tokens[-1] < zero:
            scores[zero : last + 1] = -np.inf
        elif len(tokens) == 1 or tokens[-2] >= zero:  # a segment has begun
            scores[zero:] = -np.inf
        else:  # it has ended
            scores[: self._end] = scores[zero:last] = -np.inf
        if np.logaddexp.reduce(scores[zero:]) > scores[:zero].max():
            scores[:zero] = -np.inf

    def _cuts(self, tokens: list[int]) -> tuple[list[int], int]:
        """Return the bounds of the complete segments among the tokens, and the number of frames that they cover."""
        is_time = [token >= self._zero for token in tokens]
        cuts = [at for at in range(1, len(tokens)) if is_time[at - 1] and is_time[at]]
        if not cuts or is_time[-2:] == [False, True]:  # nothing more is said in this window
            return [0, *cuts, len(tokens)], FRAMES
        return [0, *cuts], (tokens[cuts[-1] - 1] - self._zero) * FRAMES_PER_TIME

    def _segments(
        self, tokens: list[int], cuts: list[int], first: int, last: int, window: Mapping[str, float]
    ) -> Iterator[_Segment]:
        """Yield the segments of the window from the frame ``first`` to ``last``."""
        for begin, stop in pairwise(cuts):
            part = tokens[begin:stop]
            start, end = (
                first + (edge[0] - self._zero) * FRAMES_PER_TIME if edge and edge[0] >= self._zero else usual
                for edge, usual in ((part[:1], first), (part[-1:], last))
            )
            if text := [token for token in part if token < self._end]:
                yield _Segment(start * HOP / RATE, max(start, end) * HOP / RATE, text, window)

    def _text(self, segment: _Segment) -> str:
        return str(self._tokenizer.decode(segment.tokens))

    def _verbose(self, segments: list[_Segment]) -> dict[str, Any]:
        listed = [
            {
                "id": at,
                "start": segment.start,
                "end": segment.end,
                "text": self._text(segment),
                "tokens": segment.tokens,
                **segment.window,
            }
            for at, segment in enumerate(segments)
        ]
        return {"text": "".join(map(self._text, segments)).strip(), "segments": listed}
