"""Makes ``transformers serve`` sample as a request asks.

By itself it samples only if the model's ``generation_config.json`` says so, whatever the temperature of a request. With
continuous batching, a request can also change only the settings to which that file gives an effect.

Source: transformers 5.27.1, ``cli/serving/utils.py`` and ``generation/continuous_batching``.
"""

import json
from collections.abc import Mapping
from typing import Any, Final

from agent.features.language.logic.text_request import read_number
from agent.features.model_servers.logic.engine_values import check_values
from agent.features.model_servers.logic.model_config import read_number as read_size
from agent.features.model_servers.logic.model_config import text_config

_DEFAULTS: Final = {"do_sample": False, "temperature": 1.0, "top_k": 50, "top_p": 1.0}
"""Those of transformers."""
_WITH_EFFECT: Final = {"do_sample": True, "temperature": 0.5, "top_k": 50, "top_p": 0.5}
"""They only make continuous batching apply these settings at all. Each request brings its own values."""
_TEMPERATURE_MIN: Final = 1e-5
"""A lower one is as good as greedy, and may overflow the logits, which ends the engine."""
_TOKENS: Final = ("bos_token_id", "eos_token_id", "pad_token_id", "decoder_start_token_id")


class TransformersSampling:
    """The sampling of one model."""

    def __init__(self, config: Mapping[str, Any], generation_config: Mapping[str, Any]) -> None:
        """Take the content of the model's two files. Without the second, transformers takes tokens from the first."""
        self._vocabulary = read_size(text_config(config), "vocab_size")
        parts = config.get("text_config") or {}, config
        tokens = {name: part[name] for part in parts for name in _TOKENS if part.get(name) is not None}
        self._settings = dict(generation_config or tokens)

    def make_file_for_batching(self) -> str:
        """Return a ``generation_config.json`` with which continuous batching applies each request's settings."""
        return json.dumps(self._settings | _WITH_EFFECT)

    def correct_values(self, request: dict[str, Any]) -> None:
        """Raise ``UsageError`` for values at which the engine would fail, end, or write nonsense."""
        temperature = read_number(request, "temperature", 0, 2)
        if temperature is not None and temperature < _TEMPERATURE_MIN:
            request["temperature"] = 0
        read_number(request, "top_p", 0, 1)
        biases = request.pop("logit_bias", None) or {}
        check_values({"seed": request.get("seed"), "logit_bias": biases}, self._vocabulary)
        if biases:  # it takes no whole numbers
            request["logit_bias"] = {token: float(bias or 0) for token, bias in biases.items()}

    def make_generation_config(self, request: dict[str, Any]) -> str:
        """Return the request's ``generation_config``. The engine puts ``temperature`` and ``top_p`` on top of it."""
        own = {name: self._settings[name] for name in _DEFAULTS if self._settings.get(name) is not None}
        sampling = _DEFAULTS | own
        if request.get("temperature") is not None or request.get("top_p") is not None:
            sampling["do_sample"] = request.get("temperature") != 0
        if not sampling["temperature"]:  # a model that is greedy in this way
            sampling |= {"do_sample": bool(request.get("temperature")), "temperature": 1.0}
        return json.dumps(sampling)
