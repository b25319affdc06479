"""An exported decoder gives the scores that transformers gives."""

import json
import mmap
from pathlib import Path

import numpy as np
import pytest

from agent.features.language.cli import language_conversion
from agent.features.language.logic.attention_window import BEYOND_WINDOW
from agent.features.language.logic.decoder_architectures import ARCHITECTURES
from agent.features.language.workers.comparison.decoder_comparison import distance, in_float32
from agent.features.language.workers.convert.decoder_export import main, write_decoder
from agent.features.language.workers.convert.decoder_shape import NotSupported
from agent.features.language.workers.convert.decoder_weights import read_gguf
from agent.features.language.workers.convert.weight_rounding import BITS
from agent.features.language.workers.generation.decoder import ATTENTION, Decoder
from agent.features.language.workers.generation.text_generation import TextGeneration
from agent.foundation.errors import UsageError
from agent.logic.serving.onnx.graph import read_graph
from agent.logic.serving.onnx.half_attention import with_half_attention
from agent.logic.serving.onnx.metadata_props import encoded_notes
from agent.workers.runtime.exceptions import RunFailed
from tests.unit.workers.memory_of_a_gpu import HostMemory
from tests.unit.workers.small_gguf import small_gguf
from tests.unit.workers.tiny_generators import (
    add_tokenizer,
    as_gguf,
    change_config,
    change_tensors,
    scores_of,
    tiny_generator,
)

pytestmark = pytest.mark.slow

WINDOW = {"sliding_window": 20}
SLIDING, FULL = "sliding_attention", "full_attention"
SHORTER = {"original_max_position_embeddings": 64, "rope_theta": 500.0}
LLAMA3 = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0, **SHORTER}
YARN = {"rope_type": "yarn", "factor": 16.0, **SHORTER}
LONGROPE = {"rope_type": "longrope", "short_factor": [1 + at / 4 for at in range(8)], "long_factor": [9.0] * 8}
GEMMA = {**WINDOW, "head_dim": 32, "query_pre_attn_scalar": 24}
MODELS = {
    "llama": ("llama", {}),
    "llama, tied, with biases": ("llama", {"tie_word_embeddings": True, "attention_bias": True, "mlp_bias": True}),
    "llama 3": ("llama", {"rope_parameters": LLAMA3, "head_dim": 32}),
    "llama, linear, gelu": ("llama", {"rope_parameters": {"rope_type": "linear", "factor": 4.0}, "hidden_act": "gelu"}),
    "llama, dynamic, relu": (
        "llama",
        {"rope_parameters": {"rope_type": "dynamic", "factor": 4.0}, "hidden_act": "relu"},
    ),
    "mistral": ("mistral", WINDOW),
    "ministral": ("ministral", {**WINDOW, "head_dim": 16, "layer_types": [FULL, SLIDING, FULL]}),
    "qwen2": ("qwen2", {**WINDOW, "use_sliding_window": True, "max_window_layers": 2}),
    "qwen2, yarn": ("qwen2", {"rope_parameters": YARN}),
    "qwen3": ("qwen3", {"head_dim": 32, "tie_word_embeddings": True}),
    "qwen3, yarn": (
        "qwen3",
        {
            "head_dim": 16,
            "rope_parameters": YARN | {"mscale": 2.0, "mscale_all_dim": 1.0, "beta_fast": 4.0, "truncate": False},
        },
    ),
    "phi3": ("phi3", {**WINDOW, "original_max_position_embeddings": 1024}),
    "phi4": (
        "phi3",
        {
            "hidden_size": 128,
            "partial_rotary_factor": 0.5,
            "original_max_position_embeddings": 512,
            "rope_parameters": LONGROPE,
        },
    ),
    "gemma2": ("gemma2", {**GEMMA, "attn_logit_softcapping": 3.0, "final_logit_softcapping": 4.0}),
    "gemma3": ("gemma3_text", {**GEMMA, "layer_types": [SLIDING, FULL, SLIDING]}),
}
TOKENS = np.random.default_rng(2).integers(3, 288, 150).tolist()


def load(folder: Path, *, is_exact: bool = True, **more) -> Decoder:
    config = json.loads((folder / "genai_config.json").read_text())["model"]
    with (folder / "model.onnx.data").open("rb") as file:
        data = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    graph = (folder / "model.onnx").read_bytes() + encoded_notes({BEYOND_WINDOW: "yes"})
    return Decoder(
        in_float32(graph) if is_exact else graph,
        data,
        context_max=config["context_length"],
        head_size=config["decoder"]["head_size"],
        rows=3,
        threads=1,
        cache_bytes=8 << 20,
        **more,
    )


def check(decoder: Decoder, expected, distance_max: float = 1e-4) -> None:
    """Compare every answer's scores: prompts in pieces, three texts at once, a kept prefix longer than a window."""
    generation, under_way, found = TextGeneration(decoder), {}, []
    prompts = [TOKENS[:100], TOKENS[100:103], TOKENS[103:120], [*TOKENS[:70], *TOKENS[120:]]]
    while prompts or under_way:
        while len(prompts) > 1 or (prompts and not under_way):
            last = generation.join(prompts.pop(0))
            under_way[last], cached = [], last.cached
        for sequence, scores in generation.step():
            under_way[sequence].append(scores.copy())
            if len(under_way[sequence]) < 8:
                sequence.tokens.append(TOKENS[len(sequence.tokens)])
            else:
                found.append(distance(np.stack(under_way.pop(sequence)), expected(sequence.tokens)[-8:]))
                generation.leave(sequence)
    assert (len(found), cached) == (4, 70)
    assert all(found_distance < distance_max for found_distance in found), found


def check_folder(folder: Path) -> None:
    main(folder, folder / "made")
    check(load(folder / "made"), scores_of(folder))


def test_every_architecture_is_compared() -> None:
    assert {kind for kind, _ in MODELS.values()} == {*ARCHITECTURES.values()}


@pytest.mark.parametrize("name", MODELS)
def test_scores_are_those_of_transformers(tmp_path: Path, name: str) -> None:
    kind, settings = MODELS[name]
    tiny_generator(tmp_path, kind, **settings)
    check_folder(tmp_path)
    check(load(tmp_path / "made", is_exact=False), scores_of(tmp_path), 0.15)
    nodes = read_graph((tmp_path / "made/model.onnx").read_bytes()).nodes
    factors = {node.attributes["scale"] for node in nodes if node.operator == ATTENTION}
    assert factors == {1.0}, "ONNX Runtime is slower with one"


@pytest.mark.parametrize("name", ["llama, tied, with biases", "gemma3", "phi3"])
def test_each_precision_is_larger_and_closer_to_the_original_than_the_one_before(tmp_path: Path, name: str) -> None:
    kind, settings = MODELS[name]
    tiny_generator(tmp_path, kind, is_rounded=False, **settings)
    expected, sizes, distances = scores_of(tmp_path)(TOKENS[:60])[2::3], [], []
    for precision in BITS:
        main(tmp_path, tmp_path / precision, precision)
        decoder = load(tmp_path / precision, is_exact=False)
        found = [decoder.run(np.array([TOKENS[at : at + 3]]), 0, [at]).copy() for at in range(0, 60, 3)]
        distances.append(distance(np.concatenate(found), expected))
        sizes.append((tmp_path / precision / "model.onnx.data").stat().st_size)
    assert (np.array(distances) < [0.7, 0.1, 0.004, 1e-4]).all(), distances
    assert distances == sorted(distances, reverse=True)
    assert np.divide(sizes, sizes[-1] / 32) == pytest.approx([6.4, 8.7, 16.2, 32], abs=0.6)


@pytest.mark.parametrize(
    ("name", "older"),
    [
        ("llama", {**WINDOW, "partial_rotary_factor": 0.5}),
        (
            "llama 3",
            {"rope_theta": 300.0, "rope_scaling": {name: LLAMA3[name] for name in LLAMA3 if name != "rope_theta"}},
        ),
        ("mistral", {"layer_types": [SLIDING, FULL, FULL]}),
        ("qwen2", {"use_sliding_window": True, "max_window_layers": 1}),
        ("qwen2, yarn", {**WINDOW, "max_window_layers": 0, "rope_scaling": {"type": "yarn", "factor": 4.0}}),
        (
            "phi4",
            {
                "partial_rotary_factor": 0.5,
                "rope_scaling": {
                    "type": "su",
                    "short_factor": [2.0] * 8,
                    "long_factor": [9.0] * 8,
                    "original_max_position_embeddings": 512,
                },
            },
        ),
        ("gemma2", {}),
        (
            "gemma3",
            {
                "sliding_window_pattern": 2,
                "rope_local_base_freq": 50.0,
                "rope_scaling": {"rope_type": "linear", "factor": 8.0},
            },
        ),
    ],
)
def test_older_configurations_are_read_as_transformers_reads_them(tmp_path: Path, name: str, older: dict) -> None:
    kind, settings = MODELS[name]
    tiny_generator(tmp_path, kind, **settings)
    left_out = (
        "rope_parameters",
        "layer_types",
        "rms_norm_eps",
        "hidden_act",
        "hidden_activation",
        "tie_word_embeddings",
        "use_sliding_window",
        "attn_logit_softcapping",
        "final_logit_softcapping",
        "query_pre_attn_scalar",
    )
    change_config(tmp_path, *left_out, **older)
    check_folder(tmp_path)


@pytest.mark.usefixtures("forks")
def test_a_model_that_is_too_large_with_the_default_gets_four_bits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tiny_generator(tmp_path, "llama")
    add_tokenizer(tmp_path)
    main(tmp_path, tmp_path / "small", "int4")
    length = (tmp_path / "small/model.onnx.data").stat().st_size
    monkeypatch.setattr(language_conversion, "DEFAULT_PRECISION_BYTES_MAX", length)
    monkeypatch.setattr(language_conversion, "BLOB_BYTES_MAX", length)
    with language_conversion.converted(tmp_path) as (_, weights):
        assert weights.bytes == length
    with pytest.raises(UsageError, match="too large with int8"), language_conversion.converted(tmp_path, None, "int8"):
        pass


def test_a_trained_head_is_used_although_the_configuration_ties_it(tmp_path: Path) -> None:
    tiny_generator(tmp_path)
    change_config(tmp_path, tie_word_embeddings=True)
    check_folder(tmp_path)


def test_tied_embeddings_may_be_stored_as_the_head(tmp_path: Path) -> None:
    tiny_generator(tmp_path)
    change_config(tmp_path, tie_word_embeddings=True)
    change_tensors(tmp_path, lambda tensors: tensors.pop("model.embed_tokens.weight"))
    check_folder(tmp_path)


def test_only_the_shards_that_the_index_names_are_read(tmp_path: Path) -> None:
    tiny_generator(tmp_path / "earlier", is_rounded=False)
    tiny_generator(tmp_path / "whole").save_pretrained(tmp_path, max_shard_size="100KB")
    (tmp_path / "earlier/model.safetensors").rename(tmp_path / "model-9-of-9.safetensors")
    check_folder(tmp_path)


@pytest.mark.parametrize(
    ("saved", "claimed", "told"),
    [
        ({"attention_bias": True}, {"attention_bias": False}, r"has a tensor .*k_proj\.bias, for which"),
        ({"attention_bias": True}, {"mlp_bias": True}, r"has no .*gate_proj\.bias"),
        ({"tie_word_embeddings": True}, {"tie_word_embeddings": False}, r"has no lm_head\.weight"),
        ({}, {"num_attention_heads": 5}, "does not have 5 heads of 16 numbers"),
    ],
)
def test_weights_that_do_not_fit_the_configuration_are_refused(
    tmp_path: Path, saved: dict, claimed: dict, told: str
) -> None:
    tiny_generator(tmp_path, **saved)
    change_config(tmp_path, **claimed)
    with pytest.raises(NotSupported, match=told):
        main(tmp_path, tmp_path / "made")


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("llama, tied, with biases", {"attention.sliding_window": 20}),
        ("llama 3", {"rope.freq_base": 500.0}),
        ("llama", {"rope.scaling.type": "none", "rope.scaling.factor": 4.0}),
        ("qwen3", {}),
        (
            "qwen2, yarn",
            {
                "rope.freq_base": 500.0,
                "rope.scaling.type": "yarn",
                "rope.scaling.factor": 16.0,
                "rope.scaling.original_context_length": 64,
            },
        ),
    ],
)
def test_a_gguf_file_gives_the_scores_of_its_original(tmp_path: Path, name: str, settings: dict) -> None:
    kind, original = MODELS[name]
    frequencies = tiny_generator(tmp_path, kind, **original).model.rotary_emb.inv_freq.numpy()
    divisors = 500.0 ** -(np.arange(16) / 16) / frequencies if name == "llama 3" else None
    tensors = {} if divisors is None else {"rope_freqs.weight": divisors}
    write_decoder(read_gguf(as_gguf(tmp_path, tmp_path / "m.gguf", settings, tensors)), tmp_path)
    check(load(tmp_path), scores_of(tmp_path))


@pytest.mark.parametrize("key", ["rope.scaling.factor", "rope.scale_linear"])
def test_a_factor_in_a_gguf_file_scales_linearly_unless_it_names_another_way(tmp_path: Path, key: str) -> None:
    tiny_generator(tmp_path, rope_parameters={"rope_type": "linear", "factor": 4.0})
    write_decoder(read_gguf(as_gguf(tmp_path, tmp_path / "m.gguf", {key: 4.0}, {})), tmp_path)
    check(load(tmp_path), scores_of(tmp_path))


@pytest.mark.parametrize(
    ("settings", "tensors", "told"),
    [
        ({"split.count": 2}, {}, "one of 2 parts"),
        ({"general.type": "adapter"}, {}, "an adapter"),
        ({"pooling_type": 3}, {}, "for embeddings or reranking"),
        ({"attention.causal": False}, {}, "for embeddings or reranking"),
        ({"rope.dimension_count": 8}, {}, "differ in size"),
        ({"rope.scaling.attn_factor": 2.0}, {}, r"the setting llama\.rope\.scaling\.attn_factor"),
        ({"rope.scaling.type": "longrope"}, {}, "scaled by 'longrope'"),
        ({}, {"output.bias": [1] * 288}, r"has a tensor lm_head\.bias"),
    ],
)
def test_what_a_gguf_file_says_beyond_that_is_refused(tmp_path: Path, settings: dict, tensors: dict, told: str) -> None:
    tiny_generator(tmp_path)
    with pytest.raises(NotSupported, match=told):
        write_decoder(read_gguf(as_gguf(tmp_path, tmp_path / "m.gguf", settings, tensors)), tmp_path)


def test_a_gguf_file_is_converted_with_its_tokenizer(tmp_path: Path) -> None:
    small_gguf(tmp_path / "small.gguf")
    main(tmp_path / "small.gguf", tmp_path / "made")
    assert load(tmp_path / "made").run(np.array([[2, 3, 4]]), 0, [0]).shape == (1, 12)
    assert (tmp_path / "made/tokenizer.json").is_file()


@pytest.mark.parametrize(("name", "precision"), [("qwen2", "int8"), ("gemma3", "fp16")])
def test_the_graph_for_a_gpu_multiplies_in_float16_and_reads_longer_pieces(
    tmp_path: Path, name: str, precision: str
) -> None:
    kind, settings = MODELS[name]
    tiny_generator(tmp_path, kind, **settings)
    main(tmp_path, tmp_path / "made", precision)
    graph = (tmp_path / "made/model.onnx").read_bytes()
    nodes = read_graph(with_half_attention(graph, has_half_products=True)).nodes
    halves = {node.outputs[0] for node in nodes if node.attributes.get("to") == 10}
    products = [node for node in nodes if "MatMul" in node.operator]
    assert len(products) == 13
    assert all(
        {product.inputs[0], product.inputs[-1]} <= halves or "attention" in product.inputs[0] for product in products
    )
    decoder = load(tmp_path / "made", gpu=HostMemory(), has_half_products=True)
    check(decoder, scores_of(tmp_path), 0.02)
    for model, longest in ((decoder, 512), (load(tmp_path / "made"), 128)):
        assert model.piece_max == longest


def test_weights_in_float32_stay_so_on_a_gpu(tmp_path: Path) -> None:
    tiny_generator(tmp_path)
    main(tmp_path, tmp_path / "made", "fp32")
    graph = (tmp_path / "made/model.onnx").read_bytes()
    assert with_half_attention(graph, has_half_products=True) == with_half_attention(graph)


def test_numbers_beyond_float16_fail_the_request_on_a_gpu(tmp_path: Path) -> None:
    tiny_generator(tmp_path)
    change_tensors(tmp_path, lambda tensors: tensors["model.layers.1.mlp.up_proj.weight"].mul_(1e5))
    main(tmp_path, tmp_path / "made")
    tokens = np.array([TOKENS[:9]])
    assert np.isfinite(load(tmp_path / "made", gpu=HostMemory()).run(tokens, 0, [0])).all()
    with pytest.raises(RunFailed, match="range of float16"):
        load(tmp_path / "made", gpu=HostMemory(), has_half_products=True).run(tokens, 0, [0])
