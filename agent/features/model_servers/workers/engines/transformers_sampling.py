"""Makes ``transformers serve`` sample as a request asks.

By itself it samples only if the model's ``generation_config.json`` says so, whatever the temperature of a request. With
continuous batching, a request can also change only the settings to which that file gives an effect.

Source: transformers 5.27.1, ``cli/serving/utils.py`` and ``generation/continuous_batching``.
"""

import json
import math
from pathlib import Path
from typing import Any, Final

from agent.features.language.logic.text_request import read_biases, read_number
from agent.foundation.errors import Malformed, UsageError
from agent.foundation.text_file_encoding import decode_text

_GENERATION: Final = "generation_config.json"
_DEFAULTS: Final = {"do_sample": False, "temperature": 1.0, "top_k": 50, "top_p": 1.0}
"""Those of transformers."""
_WITH_EFFECT: Final = {"do_sample": True, "temperature": 0.5, "top_k": 50, "top_p": 0.5}
"""They only make continuous batching apply these settings at all. Each request brings its own values."""
_TEMPERATURE_MIN: Final = 1e-5
"""A lower one is as good as greedy, and may overflow the logits, which ends the engine."""
_TOKENS: Final = ("bos_token_id", "eos_token_id", "pad_token_id", "decoder_start_token_id")


class TransformersSampling:
    """The sampling of one model."""

    def __init__(self, folder: Path) -> None:
        """Read the model's defaults; raises ``Malformed``."""
        config = _read_object(folder / "config.json")
        parts = config.get("text_config") or {}, config
        self._vocabulary = next((part["vocab_size"] for part in parts if part.get("vocab_size")), math.inf)
        self._file = folder / _GENERATION
        if self._file.exists():
            self._settings = _read_object(self._file)
        else:  # transformers takes them from the model's configuration
            self._settings = {name: part[name] for part in parts for name in _TOKENS if part.get(name) is not None}

    def prepare_continuous_batching(self) -> None:
        """Rewrite the model's file, so that continuous batching applies each request's settings."""
        self._file.unlink(missing_ok=True)
        self._file.write_text(json.dumps(self._settings | _WITH_EFFECT))

    def correct_values(self, request: dict[str, Any]) -> None:
        """Raise ``UsageError`` for values at which the engine would fail, end, or write nonsense."""
        temperature = read_number(request, "temperature", 0, 2)
        if temperature is not None and temperature < _TEMPERATURE_MIN:
            request["temperature"] = 0
        read_number(request, "top_p", 0, 1)
        read_number(request, "seed", -(1 << 63), (1 << 63) - 1, is_integer=True)
        if biases := read_biases(request.pop("logit_bias", None) or {}):
            if (token := max(biases)[0]) >= self._vocabulary:
                raise UsageError(
                    f"logit_bias has the token {token}",
                    why=f"the model has {self._vocabulary} tokens",
                    mend="take the IDs from this model's tokenizer",
                )
            request["logit_bias"] = {str(token): float(bias) for token, bias in biases}  # it takes no whole numbers

    def make_generation_config(self, request: dict[str, Any]) -> str:
        """Return the request's ``generation_config``. The engine puts ``temperature`` and ``top_p`` on top of it."""
        own = {name: self._settings[name] for name in _DEFAULTS if self._settings.get(name) is not None}
        sampling = _DEFAULTS | own
        if request.get("temperature") is not None or request.get("top_p") is not None:
            sampling["do_sample"] = request.get("temperature") != 0
        if not sampling["temperature"]:  # a model that is greedy in this way
            sampling |= {"do_sample": bool(request.get("temperature")), "temperature": 1.0}
        return json.dumps(sampling)


def _read_object(file: Path) -> dict[str, Any]:
    try:
        # Not orjson: some configurations have Infinity.
        content = json.loads(decode_text(file.read_bytes(), file.name, Malformed))
    except (ValueError, RecursionError):
        content = None
    if not isinstance(content, dict):
        raise Malformed(f"its {file.name} is no JSON object", mend="correct it, and push the model as the next version")
    return content
