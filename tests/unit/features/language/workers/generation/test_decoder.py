"""Which decoders can be run, and how long their texts may be."""

from types import SimpleNamespace

import numpy as np
import pytest

from agent.features.language.logic.attention_window import BEYOND_WINDOW
from agent.features.language.workers.generation.decoder import Decoder
from agent.workers.runtime.exceptions import LoadRefused
from tests.unit.workers.small_decoder import SIZE, small_decoder

MODEL = small_decoder()


def make(model: bytes = MODEL, cache_bytes: int = 16 << 20) -> Decoder:
    return Decoder(model, None, context_max=1024, head_size=SIZE, rows=3, threads=1, cache_bytes=cache_bytes)


def test_a_decoder_with_half_the_precision_gives_about_the_same_scores() -> None:
    tokens = np.arange(20)[None]
    half = make(small_decoder(dtype=np.float16)).run(tokens, 0, [0])
    assert half.dtype == np.float32
    np.testing.assert_allclose(half, make().run(tokens, 0, [0]), atol=0.1)


def test_only_a_model_of_the_release_before_is_limited_to_its_window() -> None:
    assert make(small_decoder(window=700)).context == 700
    assert make(small_decoder(window=64, notes={BEYOND_WINDOW: "yes"})).context == 1024


def test_a_damaged_decoder_is_refused_before_it_reaches_a_gpu() -> None:
    damaged = MODEL + b"\x72\x01\xff"  # a note that is cut off
    gpu = SimpleNamespace(provider="CUDAExecutionProvider")
    with pytest.raises(LoadRefused, match="graph cannot be read"):
        Decoder(damaged, None, context_max=1024, head_size=SIZE, rows=1, threads=1, cache_bytes=1 << 20, gpu=gpu)


def test_a_decoder_that_cannot_be_run_is_refused_with_the_reason() -> None:
    with pytest.raises(LoadRefused, match="its attention reaches 64 back"):
        make(small_decoder(window=64))
    with pytest.raises(LoadRefused, match="the memory for texts suffices for 64"):
        make(cache_bytes=50_000)
    with pytest.raises(LoadRefused, match=r"has an input 'recurrent_state.1.value'"):
        make(MODEL.replace(b"past_key_values.1.value", b"recurrent_state.1.value"))
