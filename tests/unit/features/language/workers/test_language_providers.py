"""A language model runs on the GPU only if that gives the same scores; here the GPU's memory is this machine's."""

import random
from types import SimpleNamespace

import onnxruntime
import pytest

from agent.features.language.workers.encoders.encoder import Encoder, EncoderSettings
from agent.features.language.workers.generation.decoder import Decoder
from agent.features.language.workers.generation.gpu_cache import GpuCache
from agent.features.language.workers.generation.text_generation import TextGeneration
from agent.features.language.workers.gpu_memory import GpuMemory
from agent.features.language.workers.providers import decoders_differ, encoders_differ, open_model
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.session import CPU_PROVIDER, CUDA_PROVIDER, ModelSession
from tests.unit.workers.memory_of_a_gpu import HostMemory
from tests.unit.workers.small_decoder import SIZE, TOKENS, small_decoder
from tests.unit.workers.small_encoder import small_encoder

MODEL = small_decoder()


def build(gpu: GpuMemory | None, model: bytes = MODEL, rows: int = 3) -> Decoder:
    return Decoder(model, None, context_max=1024, head_size=SIZE, rows=rows, threads=1, cache_bytes=16 << 20, gpu=gpu)


def open_decoder(build, wanted, gpu):
    return open_model(build, decoders_differ, wanted, gpu)


def texts(model: Decoder) -> list[list[int]]:
    """Answer prompts of which some come later, and one goes on after its end."""
    seeded = random.Random(4)
    prompts = [[seeded.randrange(TOKENS) for _ in range(length)] for length in (50, 3, 130, 70, 9)]
    generation, under_way, found = TextGeneration(model), {}, []
    while prompts or under_way:
        if prompts and generation.has_room(len(prompts[0])):
            sequence = generation.join(prompts.pop(0))
            under_way[sequence] = len(sequence.tokens) + 12
        for sequence, scores in generation.step():
            sequence.tokens.append(int(scores.argmax()))
            if len(sequence.tokens) == under_way[sequence]:
                found.append(sequence.tokens)
                generation.leave(sequence)
                del under_way[sequence]
                if len(found) == 1:
                    prompts.append([*sequence.tokens, 7])
    return found


def test_a_model_says_the_same_on_the_gpu_as_on_the_cpu() -> None:
    for rows in (3, 1):
        model, skipped = open_decoder(lambda gpu, r=rows: build(gpu, rows=r), [CPU_PROVIDER], HostMemory())
        assert (type(model.cache), skipped, model.rows) == (GpuCache, (), rows)
        assert texts(model) == texts(build(None))


class Wrong(HostMemory):
    """Forgets what texts had when they change places."""

    def copy(self, *_: int) -> None:
        pass


@pytest.mark.parametrize(
    ("gpu", "reason"),
    [(Wrong(), "its scores differ from the CPU's by"), (HostMemory(1 << 20), "the model leaves 1 MiB")],
)
def test_a_gpu_that_errs_or_is_full_is_not_used(gpu: HostMemory, reason: str) -> None:
    model, (skipped,) = open_decoder(build, [CPU_PROVIDER], gpu)
    assert not isinstance(model.cache, GpuCache)
    assert skipped.startswith(f"{CPU_PROVIDER}: {reason}")


def test_the_faster_way_is_used_only_if_its_scores_are_right() -> None:
    faster = build(HostMemory())
    for candidate, is_used in ((faster, True), (build(Wrong()), False)):
        model, skipped = open_model(build, decoders_differ, [CPU_PROVIDER], HostMemory(), lambda _, c=candidate: c)
        assert (model is candidate, type(model.cache), skipped) == (is_used, GpuCache, ())


def test_without_a_gpu_the_model_runs_on_the_cpu_and_says_why(monkeypatch) -> None:
    model, skipped = open_decoder(build, [CPU_PROVIDER], GpuMemory())
    assert (model.provider, skipped) == (CPU_PROVIDER, ())
    wanted = [CUDA_PROVIDER, CPU_PROVIDER]
    monkeypatch.setattr(onnxruntime, "get_available_providers", lambda: [CPU_PROVIDER])
    model, (skipped,) = open_decoder(build, wanted, GpuMemory())
    assert (model.provider, skipped) == (CPU_PROVIDER, f"{CUDA_PROVIDER}: this build of ONNX Runtime has none")
    monkeypatch.setattr(onnxruntime, "get_available_providers", lambda: wanted)
    model, (skipped,) = open_decoder(build, wanted, GpuMemory())
    assert model.provider == CPU_PROVIDER
    assert skipped.startswith(CUDA_PROVIDER)


def test_a_gpu_without_the_models_operators_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    gpu = HostMemory()
    part = SimpleNamespace(ep_name="other", get_nodes=lambda: [SimpleNamespace(op_type="MatMul")])
    monkeypatch.setattr(onnxruntime.InferenceSession, "get_provider_graph_assignment_info", lambda _: [part])
    with pytest.raises(LoadRefused, match="it has no MatMul for this model"):
        build(gpu)
    monkeypatch.delattr(onnxruntime.InferenceSession.__base__, "create_ortvalue_from_shape_and_type")
    with pytest.raises(LoadRefused, match="is too old; install"):
        build(gpu)
    gpu.provider = CUDA_PROVIDER
    with pytest.raises(LoadRefused, match="fell back to CPUExecutionProvider silently"):
        build(gpu)


def test_an_encoder_runs_on_the_gpu_if_its_answers_are_right() -> None:
    def build(gpu: GpuMemory | None, pooling: str = "mean") -> Encoder:
        session = ModelSession(small_encoder(), "small", "1", () if gpu is None else (gpu.provider,))
        return Encoder(session, EncoderSettings("embedding", 12, 0, pooling=(pooling,)), gpu)

    gpu, built = HostMemory(), []
    found, skipped = open_model(lambda g: built.append(build(g)) or built[-1], encoders_differ, [CPU_PROVIDER], gpu)
    assert (found, skipped) == (built[1], ())
    _, (skipped,) = open_model(lambda g: build(g, "max" if g else "mean"), encoders_differ, [CPU_PROVIDER], gpu)
    assert "its predictions differ from the CPU's by" in skipped
    gpu.provider = CUDA_PROVIDER
    with pytest.raises(LoadRefused, match="fell back to CPUExecutionProvider silently"):
        build(gpu)
