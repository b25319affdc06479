"""Writes the tiny models with random weights that ``atoll doctor --gpu`` serves.

They are part of the package, because sites that only serve lack the libraries that write or convert models.

Run: python packaging/gpu_check_models.py
"""

import shutil
from importlib import import_module
from pathlib import Path

import numpy as np
import onnx
from gguf import GGUFWriter
from tokenizers import pre_tokenizers

from agent.features.language.workers.convert import decoder_export

FOLDER = Path(__file__).parents[1] / "agent" / "cli" / "doctor" / "gpu" / "models"
WIDTH, LAYERS = 64, 2
"""One head of a size for which GPUs have their fast kernels."""
IMAGES = """
<ir_version: 9, opset_import: ["" : 17]>
images (float[rows, 3, height, width] x) => (float[rows, 10] y) {
    wide = Conv <pads = [1, 1, 1, 1]> (x, first)
    active = Relu (wide)
    narrow = Conv <strides = [2, 2]> (active, second)
    pooled = GlobalMaxPool (narrow)
    flat = Flatten (pooled)
    y = MatMul (flat, last)
}
"""


def write_images(path: Path, random: np.random.Generator) -> None:
    """Write a convolutional network for images of any size."""
    model = onnx.parser.parse_model(IMAGES)
    for name, shape in {"first": (WIDTH, 3, 3, 3), "second": (8, WIDTH, 3, 3), "last": (8, 10)}.items():
        model.graph.initializer.append(onnx.numpy_helper.from_array(random.normal(0, 0.2, shape).astype("f4"), name))
    onnx.save(model, path)


def write_text(path: Path, random: np.random.Generator) -> None:
    """Write a Llama that reads bytes and writes small letters."""
    tokens = ["<s>", "</s>", *sorted(pre_tokenizers.ByteLevel.alphabet()), "##"]
    writer = GGUFWriter(path, "llama")
    writer.add_block_count(LAYERS)
    writer.add_context_length(512)
    writer.add_embedding_length(WIDTH)
    writer.add_feed_forward_length(WIDTH)
    writer.add_head_count(1)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_rope_freq_base(10_000.0)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list(tokens)
    writer.add_token_types([3, 3, *[1] * (len(tokens) - 2)])
    writer.add_token_merges(["# #"])
    writer.add_bos_token_id(0)
    writer.add_eos_token_id(1)
    writer.add_add_bos_token(value=False)
    writer.add_chat_template("{% for one in messages %}{{ one.content }}{% endfor %}")
    is_letter = np.array([["a" <= token <= "z"] for token in tokens])
    matrices = {"token_embd": random.normal(0, 1, (len(tokens), WIDTH))}
    matrices["output"] = random.normal(0, 0.3, (len(tokens), WIDTH)) * is_letter
    norms = ["output_norm"]
    for layer in range(LAYERS):
        norms += [f"blk.{layer}.attn_norm", f"blk.{layer}.ffn_norm"]
        for name in ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"):
            matrices[f"blk.{layer}.{name}"] = random.normal(0, 0.15, (WIDTH, WIDTH))
    for name, values in matrices.items():
        writer.add_tensor(f"{name}.weight", values.astype(np.float16))
    for name in norms:
        writer.add_tensor(f"{name}.weight", np.ones(WIDTH, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def write_pipeline(folder: Path) -> None:
    """Write a BERT that knows a few letters."""
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefgh"]
    transformers = import_module("transformers")  # type checks run without it
    transformers.set_seed(1)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.AutoConfig.for_model("bert", vocab_size=len(words), max_position_embeddings=32, **sizes)
    transformers.AutoModel.from_config(config).save_pretrained(folder)
    transformers.BertTokenizer(vocab={word: number for number, word in enumerate(words)}).save_pretrained(folder)


def main() -> None:
    """Replace the models."""
    shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir()
    random = np.random.default_rng(1)
    write_images(FOLDER / "images.onnx", random)
    write_text(FOLDER / "text.gguf", random)
    decoder_export.main(FOLDER / "text.gguf", FOLDER / "text")
    write_pipeline(FOLDER / "pipeline")


if __name__ == "__main__":
    main()
