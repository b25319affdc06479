"""What a model needs of GPUs, by the settings of published models."""

import pytest

from agent.features.model_servers.logic.gpu_needs import add_adapter_needs, compute_gpu_needs
from agent.foundation.errors import UsageError
from agent.wire.catalog_documents import GpuNeeds

GIB = 1 << 30
LLAMA_70B = {
    "hidden_size": 8192,
    "num_hidden_layers": 80,
    "num_attention_heads": 64,
    "num_key_value_heads": 8,
    "max_position_embeddings": 131_072,
}
DEEPSEEK_V3 = {
    "hidden_size": 7168,
    "num_hidden_layers": 61,
    "num_attention_heads": 128,
    "num_key_value_heads": 128,
    "kv_lora_rank": 512,
    "qk_rope_head_dim": 64,
    "max_position_embeddings": 163_840,
    "quantization_config": {"quant_method": "fp8"},
}
QWEN_7B = {"hidden_size": 3584, "num_hidden_layers": 28, "num_attention_heads": 28, "num_key_value_heads": 4}
SMOL = {"hidden_size": 576, "num_hidden_layers": 30, "num_attention_heads": 9, "num_key_value_heads": 3}
GPT2 = {"n_embd": 768, "n_layer": 12, "n_head": 12, "n_positions": 1024}
QWEN_3_5_27B = {
    "num_hidden_layers": 64,
    "num_attention_heads": 24,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "layer_types": (["linear_attention"] * 3 + ["full_attention"]) * 16,
    "linear_num_value_heads": 48,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
}
FOUR_LAYERS = {"num_hidden_layers": 4, "hidden_size": 64, "num_attention_heads": 1}


@pytest.mark.parametrize(
    ("engine", "options", "config", "cache_bytes", "counts"),
    [
        ("vllm", {}, LLAMA_70B, 8192 * 327_680, (1, 2, 4, 8)),
        ("vllm", {"max-model-len": "131072", "tensor-parallel-size": "16"}, LLAMA_70B, 40 * GIB, (16,)),
        ("sglang", {"context-length": "1000"}, DEEPSEEK_V3, 1000 * 70_272, (1, 2, 4, 8)),
        ("vllm", {}, {"vision_config": {"hidden_size": 1}, "text_config": QWEN_7B}, 8192 * 57_344, (1, 2, 4)),
        ("vllm", {}, SMOL, 8192 * 23_040, (1,)),
        ("transformers", {}, GPT2, 1024 * 36_864, (1,)),
        ("vllm", {}, {"hidden_size": "wide", "num_attention_heads": [8]}, 0, (1,)),
    ],
)
def test_a_copy_needs_its_weights_and_the_cache_of_one_request(engine, options, config, cache_bytes, counts):
    needs = compute_gpu_needs(engine, options, config, GIB, is_float32=False)
    assert (needs.bytes - GIB, needs.counts, needs.share) == (cache_bytes, counts, 0)


@pytest.mark.parametrize(
    ("engine", "options", "is_float32", "gib"),
    [
        ("vllm", {}, True, 2),
        ("transformers", {}, True, 4),
        ("transformers", {"dtype": "bfloat16"}, True, 2),
        ("vllm", {"dtype": "float32"}, False, 8),
    ],
)
def test_the_weights_count_in_the_type_that_the_engine_gives_them(engine, options, is_float32, gib):
    assert compute_gpu_needs(engine, options, {}, 4 * GIB, is_float32=is_float32).bytes == gib * GIB


@pytest.mark.parametrize(
    ("config", "cached", "recurrent", "channels", "size"),
    [
        (QWEN_3_5_27B, 16, 48, 6144, 128),
        (QWEN_3_5_27B | {"layer_types": None, "full_attention_interval": 4}, 16, 48, 6144, 128),
        ({"linear_attn_config": {"full_attn_layers": [4], "num_heads": 2, "head_dim": 8}}, 1, 3, 16, 8),  # Kimi Linear
        (
            {"hybrid_override_pattern": "M*E-", "mamba_num_heads": 3, "mamba_head_dim": 8, "ssm_state_size": 16},
            1,
            1,
            24,
            16,
        ),
        (
            {"layer_types": ["mamba", "attention"], "mamba_n_heads": 3, "mamba_d_head": 8, "mamba_d_state": 16},
            1,
            1,
            24,
            16,
        ),
        ({"layer_types": ["linear_attention"], "linear_num_heads": 2, "linear_head_dim": 8}, 0, 1, 16, 8),
        ({"layer_types": ["linear_attention", "full_attention"]}, 1, 1, 64, 64),  # MiniMax-M1
        ({"attn_layer_period": 4, "mamba_expand": 2, "mamba_d_state": 16}, 1, 3, 128, 16),  # Jamba
        ({"mamba_n_heads": 3, "mamba_d_head": 8, "mamba_d_state": 16}, 4, 4, 24, 16),  # Falcon-H1
        ({"layer_types": ["sliding_attention", "full_attention"], "head_dim": 8}, 2, 0, 0, 0),
    ],
)
def test_a_hybrid_model_has_a_state_for_each_request(config, cached, recurrent, channels, size):
    config = FOUR_LAYERS | config
    needs = compute_gpu_needs("vllm", {}, config, 0, is_float32=False)
    assert needs.request_bytes == 2 * recurrent * channels * (size + 4) * 4
    cache_bytes = 8192 * cached * 2 * config.get("num_key_value_heads", 1) * config.get("head_dim", 64) * 2
    assert needs.bytes == cache_bytes + 4 * needs.request_bytes


def test_fewer_requests_need_fewer_states_and_drafted_tokens_need_more():
    def find(**options):
        named = {name.replace("_", "-"): value for name, value in options.items()}
        return compute_gpu_needs("vllm", named, QWEN_3_5_27B, 0, is_float32=False)

    usual, single = find(), find(max_num_seqs="1")
    assert (single.requests, usual.bytes - single.bytes) == (1, 3 * usual.request_bytes)
    assert find(spec_method="mtp", spec_tokens="2").request_bytes == 2 * usual.request_bytes


def test_the_publisher_chooses_a_share_and_only_a_number_that_divides_the_heads():
    assert compute_gpu_needs("sglang", {"mem-fraction-static": "0.4"}, SMOL, GIB, is_float32=False).share == 0.4
    with pytest.raises(UsageError, match=r"among 8 GPUs.*one of 1, 2, 4, 28,"):
        compute_gpu_needs("vllm", {"tensor-parallel-size": "8"}, QWEN_7B, GIB, is_float32=False)


@pytest.mark.parametrize(
    ("name", "dtype", "shape", "copied", "divided"),
    [
        ("model.layers.0.mlp.up_proj.weight", "BF16", (28672, 8192), 8192, 28672),
        ("model.layers.0.mlp.down_proj.weight", "BF16", (8192, 28672), 8192, 28672),
        ("model.layers.0.mlp.down_proj.qweight", "I32", (28672, 1024), 8192, 28672),
        ("model.layers.0.mlp.experts.7.up_proj.weight", "F8_E4M3", (768, 8192), 8192, 768),
        ("model.layers.0.mlp.experts.down_proj", "BF16", (4, 768, 8192), 4 * 8192, 4 * 768),
        ("model.layers.0.mlp.experts.down_proj_blocks", "U8", (4, 8192, 24, 16), 4 * 8192, 4 * 768),
        ("model.layers.0.mlp.experts.down_proj_scales", "U8", (4, 8192, 24), 0, 0),
        ("model.layers.0.input_layernorm.weight", "BF16", (8192,), 0, 0),
        ("model.visual.blocks.0.attn.proj.weight", "BF16", (1280, 1280), 0, 0),
        ("lm_head.weight", "BF16", (128256, 8192), 0, 0),
    ],
)
def test_an_adapter_takes_two_vectors_for_each_matrix_of_a_layer(name, dtype, shape, copied, divided):
    needs = add_adapter_needs(GpuNeeds(GIB), {}, LLAMA_70B, {name: (dtype, shape)})
    assert (needs.adapter_bytes_each, needs.adapter_bytes) == (2 * copied, 2 * divided)
