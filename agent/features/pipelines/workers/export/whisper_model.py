"""Exports Whisper as two graphs.

One encodes a window of the recording, and the other scores the next token of several texts.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from transformers import AutoFeatureExtractor, AutoTokenizer, WhisperForConditionalGeneration
from transformers.models.whisper.tokenization_whisper import LANGUAGES

from agent.features.pipelines.workers.export.original import Original, Pair, Unsupported, load_model, traced
from agent.features.pipelines.workers.recordings import HOP, RATE, WINDOW
from agent.features.pipelines.workers.whisper import (
    BEAMS_MAX,
    FRAMES,
    FRAMES_PER_TIME,
    LOGPROB_MIN,
    NO_SPEECH_MAX,
    Decoder,
    Whisper,
)

BEAMS, TOKENS = 5, 256
"""Defaults of transformers' pipeline."""
_FEATURES: Final = {
    "sampling_rate": RATE,
    "n_fft": WINDOW,
    "hop_length": HOP,
    "nb_max_frames": FRAMES,
    "dither": 0,
    "padding_value": 0,
    "padding_side": "right",
}
_OBEYED: Final = frozenset(
    {
        "begin_suppress_tokens",
        "decoder_start_token_id",
        "eos_token_id",
        "forced_decoder_ids",
        "is_multilingual",
        "lang_to_id",
        "language",
        "max_initial_timestamp_index",
        "max_length",
        "max_new_tokens",
        "no_timestamps_token_id",
        "num_beams",
        "prev_sot_token_id",
        "return_timestamps",
        "suppress_tokens",
        "task",
        "task_to_id",
    }
)
"""Settings of ``generation_config.json``."""
_WITHOUT_EFFECT: Final = re.compile(
    r"alignment_heads|(bos|pad)_token_id|transformers_version|_from_model_config|output_\w+|return_dict_in_generate"
    r"|use_(cache|scan)|cache_\w+|max_cache_len|\w*compile\w*|low_memory|remove_invalid_values"
    r"|(num_)?assistant_\w+|target_lookbehind|top_[kph]|min_p|typical_p|(epsilon|eta)_cutoff"
)
"""Settings that concern speed, further outputs, a second model, or the sampling that only ``do_sample`` turns on."""
_NEUTRAL: Final = {
    "length_penalty": 1,
    "repetition_penalty": 1,
    "encoder_repetition_penalty": 1,
    "guidance_scale": 1,
    "num_beam_groups": 1,
    "num_return_sequences": 1,
    "no_speech_threshold": NO_SPEECH_MAX,
    "logprob_threshold": LOGPROB_MIN,
}
"""The values with which these settings change nothing; for all other settings, that value is 0 or empty."""
_UNSET_LENGTH: Final = 20
"""The ``max_length`` that transformers' trainer writes if there is none."""


def _changes_text(name: str, value: Any) -> bool:
    if value is None or name in _OBEYED or _WITHOUT_EFFECT.fullmatch(name):
        return False
    if name == "temperature":  # Whisper samples with any other, also without do_sample
        return value not in (0, 1)
    return bool(value != _NEUTRAL[name] if name in _NEUTRAL else value)


def generation_settings(model: Any) -> dict[str, Any]:
    """Return how the model's tokens are chosen.

    Raises:
        Unsupported: it has a setting that sites would ignore.
    """
    given = model.generation_config.to_diff_dict()
    for name, value in given.items():
        if _changes_text(name, value):
            raise Unsupported(f"its generation_config.json sets {name} to {value!r:.40}, which sites would ignore")
    if given.get("max_length") == _UNSET_LENGTH:
        del given["max_length"]
    languages = {name.strip("<|>"): token for name, token in given.get("lang_to_id", {}).items()}
    if "no_timestamps_token_id" not in given or (given.get("is_multilingual") and not languages):
        raise Unsupported(
            "its generation_config.json is missing or outdated; copy that of the model that it was trained from"
        )
    if (beams := given.get("num_beams") or BEAMS) > BEAMS_MAX:
        raise Unsupported(f"its num_beams is above {BEAMS_MAX}")
    tasks = given.get("task_to_id", {}) if languages else {}
    language, task = _language_and_task(model, given, languages, tasks)
    end, first_time = given["eos_token_id"], given.get("max_initial_timestamp_index")
    return {
        "start": given["decoder_start_token_id"],
        "end": end[0] if isinstance(end, list) else end,
        "no_timestamps": given["no_timestamps_token_id"],
        "return_timestamps": bool(given.get("return_timestamps")),
        "languages": languages,
        "language_names": {code: LANGUAGES.get(code, code) for code in languages},
        "tasks": tasks,
        "language": language,
        "usual_task": task,
        "beams": beams,
        "suppressed": given.get("suppress_tokens") or [],
        "suppressed_first": given.get("begin_suppress_tokens") or [],
        "first_time_max": FRAMES if first_time is None else first_time,
        "positions": model.config.max_target_positions,
        "tokens_max": given.get("max_new_tokens") or given.get("max_length") or TOKENS,
    }


def _language_and_task(
    model: Any, given: dict[str, Any], languages: dict[str, int], tasks: dict[str, int]
) -> tuple[str, str]:
    """Return the language and the task that the model is set to, by name or else by its forced tokens."""
    language = (given.get("language") or "").lower().strip("<|>")
    task = given.get("task") or ""
    if language or task:
        return language, task
    forced = given.get("forced_decoder_ids") or getattr(model.config, "forced_decoder_ids", None)
    tokens = {token for _, token in forced or ()}
    language = next((code for code, token in languages.items() if token in tokens), "")
    task = next((name for name, token in tasks.items() if token in tokens), "")
    return language, task


def _heads(attention: Any, rows: Tensor) -> Tensor:
    """Split the last dimension of a matrix by the heads."""
    return rows.reshape(-1, attention.num_heads, attention.head_dim)


class _AudioEncoder(torch.nn.Module):
    """The encoder, and the keys and values that each layer of the decoder makes of its output."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self._model = model.model

    def forward(self, *inputs: Tensor) -> list[Tensor]:
        heard, found = self._model.encoder(inputs[0])[0][0], []
        for layer in self._model.decoder.layers:
            attention = layer.encoder_attn
            found.append(_heads(attention, attention.k_proj(heard)).permute(1, 2, 0))
            found.append(_heads(attention, attention.v_proj(heard)).transpose(0, 1))
        return found


class _DecoderStep(torch.nn.Module):
    """One step of the decoder. Unlike in transformers, all beams share the keys and values of the recording."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self._decoder, self._head = model.model.decoder, model.proj_out

    def forward(self, *inputs: Tensor) -> list[Tensor]:
        decoder, (tokens, position, *caches) = self._decoder, inputs
        heard, written = iter(caches[: len(caches) // 2]), iter(caches[len(caches) // 2 :])
        state, kept = decoder.embed_tokens(tokens) + decoder.embed_positions.weight[position], []
        for layer in decoder.layers:
            own, normal = layer.self_attn, layer.self_attn_layer_norm(state)
            query, key, value = (
                _heads(own, projection(normal))[:, :, None] for projection in (own.q_proj, own.k_proj, own.v_proj)
            )
            keys, values = torch.cat([next(written), key], 2), torch.cat([next(written), value], 2)
            kept += [keys, values]
            mixed = (query * own.scaling @ keys.transpose(2, 3)).softmax(-1) @ values
            state = state + own.out_proj(mixed.flatten(1))
            cross = layer.encoder_attn
            query = _heads(cross, cross.q_proj(layer.encoder_attn_layer_norm(state))).transpose(0, 1)
            mixed = (query * cross.scaling @ next(heard)).softmax(-1) @ next(heard)
            state = state + cross.out_proj(mixed.transpose(0, 1).flatten(1))
            state = state + layer.fc2(layer.activation_fn(layer.fc1(layer.final_layer_norm(state))))
        return [self._head(decoder.layer_norm(state)).log_softmax(-1), *kept]


class WhisperModel(Original):
    """A Whisper of any size."""

    def __init__(self, _task: str, folder: Path) -> None:
        """Load it.

        Raises:
            Unsupported: it hears or writes in a way that sites do not have.
        """
        local = {"local_files_only": True, "trust_remote_code": False}
        self._extractor = AutoFeatureExtractor.from_pretrained(folder, **local)
        for name, value in _FEATURES.items():
            if (found := getattr(self._extractor, name)) != value:
                raise Unsupported(f"its feature extractor has the {name} {found}, and not {value}")
        tokenizer = AutoTokenizer.from_pretrained(folder, **local)
        self._model = load_model(WhisperForConditionalGeneration, folder)
        if self._model.config.max_source_positions * FRAMES_PER_TIME != FRAMES:
            raise Unsupported("it does not hear 30 s at once")
        self.settings = generation_settings(self._model) | {
            "filters": self._extractor.mel_filters.T.tolist(),
            "previous": tokenizer.convert_tokens_to_ids("<|startofprev|>"),
        }
        if tokenizer.convert_ids_to_tokens(self.settings["no_timestamps"]) != "<|notimestamps|>":
            raise Unsupported("its tokenizer is missing, or is that of another model")
        self.tokenizer = tokenizer.backend_tokenizer.to_str()

    def graphs(self) -> list[Any]:
        """Export the two graphs, whose inputs are those of ``Decoder``."""
        config = self._model.config
        heads, count = config.decoder_attention_heads, 2 * config.decoder_layers
        width, places = config.d_model // heads, config.max_source_positions
        heard = {
            f"heard_{at}": torch.zeros((heads, places, width) if at % 2 else (heads, width, places))
            for at in range(count)
        }
        written = {f"written_{at}": torch.zeros(3, heads, 7, width) for at in range(count)}
        inputs = {"tokens": torch.tensor([1, 2, 3]), "position": torch.tensor([7]), **heard, **written}
        free = {"tokens": {0: "beams"}, **{name: {0: "beams", 2: "length"} for name in written}}
        features = {"features": torch.zeros(1, config.num_mel_bins, FRAMES)}
        return [
            traced(_AudioEncoder(self._model), features, [*heard], {}),
            traced(_DecoderStep(self._model), inputs, ["scores", *(f"kept_{at}" for at in range(count))], free),
        ]

    def pairs(self, pipeline: Whisper) -> Iterator[Pair]:
        """Compare a rising tone in noise, and the scores of two texts for it."""
        seconds = np.arange(5 * RATE) / RATE
        noise = np.random.default_rng(21).normal(0, 0.02, len(seconds))
        samples = (0.3 * np.sin(2000 * seconds**2) + noise).astype(np.float32)
        given = self._extractor(samples, sampling_rate=RATE, return_tensors="pt")["input_features"]
        features = pipeline.features(samples)
        yield "spectrograms", features, given[0]
        start, decoder = [self.settings["start"], self.settings["no_timestamps"]], Decoder(pipeline, features)
        with torch.inference_mode():
            texts = torch.tensor([[*start, 11, 12], [*start, 21, 22]])
            heard = self._model.model.encoder(given)[0].expand(2, -1, -1)
            wanted = self._model(encoder_outputs=(heard,), decoder_input_ids=texts).logits.log_softmax(-1)
        yield "scores", decoder.begin(start), wanted[:1, 1]
        yield "scores", decoder.step([21, 11], [0, 0]), wanted[[1, 0], 2]
        yield "scores", decoder.step([12, 22], [1, 0]), wanted[:, 3]
