"""A decoder on a GPU has the limits that it would have on the CPU, whatever was free when it was loaded."""

import random

import pytest

from agent.features.language.workers.generation import gpu_cache_pool
from agent.features.language.workers.generation.decoder import Decoder
from agent.features.language.workers.generation.text_generation import StepFailed, TextGeneration
from agent.logic.serving.error_responses import status_of
from agent.workers.runtime import gpu_duties
from tests.unit.workers.memory_of_a_gpu import HostMemory
from tests.unit.workers.small_decoder import SIZE, TOKENS, small_decoder

MODEL = small_decoder()
TOKEN_BYTES = 256
POOL_TOKENS = 1536


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    monkeypatch.setattr(gpu_cache_pool, "GROW_EVERY_S", 0)
    monkeypatch.setattr(gpu_duties, "MEMORY_RETURN_S", 0)


def load(gpu, host_bytes=16 << 20, context=1024, limit=0):
    return Decoder(
        MODEL,
        None,
        context_max=context,
        head_size=SIZE,
        rows=8,
        threads=1,
        cache_bytes=host_bytes,
        gpu=gpu,
        gpu_cache_bytes=limit,
    )


def small_gpu(free_tokens):
    gpu = HostMemory(free_tokens * TOKEN_BYTES)
    gpu.text_bytes = lambda _: POOL_TOKENS * TOKEN_BYTES
    return gpu


def write(model, lengths, after_step=lambda: None):
    """Continue prompts of these lengths; return the texts, and the most that were written in one run."""
    seeded = random.Random(4)
    prompts = [seeded.choices(range(TOKENS), k=length) for length in lengths]
    generation = TextGeneration(model)
    ends = {}
    texts = []
    most = 0
    while prompts or ends:
        if prompts and generation.has_room(len(prompts[0])):
            sequence = generation.join(prompts.pop(0))
            ends[sequence] = len(sequence.tokens) + 24
        written = generation.step()
        most = max(most, len(written))
        for sequence, scores in written:
            sequence.tokens.append(int(scores.argmax()))
            if len(sequence.tokens) == ends[sequence]:
                texts.append(sequence.tokens)
                generation.leave(sequence)
                del ends[sequence]
        after_step()
    return sorted(texts), most


@pytest.mark.parametrize("free_mib", [160, 70])
def test_context_and_requests_depend_neither_on_free_memory_nor_on_the_hosts(free_mib):
    gpu = HostMemory(160 << 20)
    gpu.free = free_mib << 20
    model = load(gpu, host_bytes=1 << 20, context=131_072)
    assert (model.rows, model.context, model.pool.is_full_size) == (8, 131_072, free_mib == 160)
    assert load(gpu, context=131_072, limit=1 << 20).context == 4096


@pytest.mark.parametrize("host_tokens", [10_000, 100])
def test_many_short_texts_and_a_few_long_ones_share_the_memory(host_tokens):
    lengths = (30, 375, 5, 900, 20, 3, 40, 9, 500, 60)
    model = load(small_gpu(10_000), host_tokens * TOKEN_BYTES)
    texts, most = write(model, lengths, model.shrink)
    assert texts == write(load(HostMemory()), lengths)[0]
    assert most == model.rows > POOL_TOKENS // model.context


def test_a_pool_that_began_small_grows_while_texts_are_under_way():
    gpu = small_gpu(1100)
    model = load(gpu)
    with pytest.raises(StepFailed, match="no room for a text of 900 tokens") as failed:
        write(model, [900])
    assert status_of(failed.value) == 503

    def free_memory():
        gpu.free += 100 * TOKEN_BYTES

    lengths = (30, 50, 900)
    assert write(model, lengths, free_memory)[0] == write(load(HostMemory()), lengths)[0]
    assert model.pool.is_full_size


def test_shrinking_runs_the_model():
    model = load(small_gpu(10_000))
    model.shrink()
    assert model.pool.scratch._owner.numpy().any()
