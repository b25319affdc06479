"""A small GGUF file with random weights, as llama.cpp's converter writes it."""

from pathlib import Path

import numpy as np
from gguf import GGUFReader, GGUFWriter

WIDTH, HEADS, LAYERS = 64, 2, 1
TOKENS = ["<|start|>", "<|end|>", *"abcĠ123", "12", "ab", "Ġab"]
MERGES = ["1 2", "a b", "Ġ ab"]


def small_gguf(
    path: Path,
    kind: str = "llama",
    split: str = "smollm",
    tokenizer: str = "gpt2",
    end: int | None = 1,
    *,
    begins: bool | None = True,
    more_tokens: tuple[str, ...] = (),
    numbers: dict[str, int] | None = None,
) -> GGUFReader:
    """Write a file and open it."""
    writer = GGUFWriter(path, kind)
    writer.add_block_count(LAYERS)
    writer.add_context_length(512)
    writer.add_embedding_length(WIDTH)
    writer.add_head_count(HEADS)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_rope_freq_base(100.0)
    writer.add_tokenizer_model(tokenizer)
    writer.add_tokenizer_pre(split)
    writer.add_token_list([*TOKENS, *more_tokens])
    writer.add_token_types([3, 3, *[1] * (len(TOKENS) + len(more_tokens) - 2)])
    for key, number in (numbers or {}).items():
        writer.add_uint32(key, number)
    writer.add_token_merges(MERGES)
    writer.add_bos_token_id(0)
    if end is not None:
        writer.add_eos_token_id(end)
    if begins is not None:
        writer.add_add_bos_token(value=begins)
    writer.add_chat_template("{{ messages }}")
    random = np.random.default_rng(3)
    square = (WIDTH, WIDTH)
    shapes = {
        "token_embd": (len(TOKENS), WIDTH),
        "output_norm": (WIDTH,),
        "blk.0.attn_norm": (WIDTH,),
        "blk.0.ffn_norm": (WIDTH,),
        **{
            f"blk.0.{name}": square
            for name in ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down")
        },
    }
    for name, shape in shapes.items():
        writer.add_tensor(f"{name}.weight", random.normal(0, 0.2, shape).astype(np.float16))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return GGUFReader(path)
