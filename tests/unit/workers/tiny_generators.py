"""Text generators with random weights, made and saved by transformers."""

import json
from pathlib import Path

import gguf
import numpy as np
import torch
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors
from transformers import AutoConfig

from agent.features.language.workers.comparison.decoder_comparison import model_class

SIZES = {
    "vocab_size": 288,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 1024,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
TEMPLATE = "{{ bos_token }}{% for one in messages %}{{ one.content }}{{ eos_token }}{% endfor %}"


def tiny_generator(folder: Path, kind: str = "llama", *, is_rounded: bool = True, **settings):
    """Save a model and return it. Weights that llama.cpp's Q8_0 has rounded lose nothing in the conversion."""
    torch.manual_seed(1)
    model = model_class(config := AutoConfig.for_model(kind, **SIZES | settings)).from_config(config)
    for weight in model.parameters():
        # Large enough for attention to prefer some tokens.
        found = torch.randn(weight.shape).numpy() * 0.2
        if weight.dim() == 1:
            found += weight.detach().numpy()
        elif is_rounded:
            found = gguf.dequantize(gguf.quantize(found, Q8), Q8)
        weight.data = torch.from_numpy(found)
    model.save_pretrained(folder)
    return model


Q8 = gguf.GGMLQuantizationType.Q8_0


def scores_of(folder: Path):
    """Return a function that gives transformers' scores after each token."""
    model = model_class(AutoConfig.from_pretrained(folder)).from_pretrained(
        folder, attn_implementation="eager", dtype=torch.float32
    )
    return torch.no_grad()(lambda tokens: model(torch.tensor([tokens])).logits[0].numpy())


def change_config(folder: Path, *left_out: str, **values) -> None:
    config = json.loads((folder / "config.json").read_text())
    kept = {name: value for name, value in config.items() if name not in left_out}
    (folder / "config.json").write_text(json.dumps(kept | values))


def change_tensors(folder: Path, change) -> None:
    tensors = {name: tensor.clone() for name, tensor in load_file(folder / "model.safetensors").items()}
    change(tensors)
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})


def add_tokenizer(folder: Path, *, is_sentencepiece: bool = False) -> None:
    """Add one like that of Llama 2, or of Llama 3."""
    special = ["<unk>", "<s>", "</s>"]
    if is_sentencepiece:
        pieces, merges = [*(f"<0x{at:02X}>" for at in range(256)), "▁", "t", "▁t"], [("▁", "t")]
    else:
        pieces, merges = [*sorted(pre_tokenizers.ByteLevel.alphabet()), "Ġt"], [("Ġ", "t")]
    vocabulary = {token: at for at, token in enumerate([*special, *pieces])}
    found = Tokenizer(models.BPE(vocabulary, merges, byte_fallback=is_sentencepiece))
    if is_sentencepiece:
        found.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
        found.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()])
    else:
        found.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        found.decoder = decoders.ByteLevel()
    found.add_special_tokens(special)
    found.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 1)])
    found.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(
        json.dumps(
            {
                "tokenizer_class": "LlamaTokenizer" if is_sentencepiece else "PreTrainedTokenizerFast",
                "bos_token": "<s>",
                "eos_token": "</s>",
                "chat_template": TEMPLATE,
            }
        )
    )


def as_gguf(folder: Path, file: Path, settings: dict, tensors: dict) -> gguf.GGUFReader:
    """Write the model with the names and the order of rows that llama.cpp wants, and further settings and tensors."""
    config = json.loads((folder / "config.json").read_text())
    kind, size = config["model_type"], config.get("head_dim", 16)
    writer = gguf.GGUFWriter(file, kind)
    given = {
        "block_count": 3,
        "context_length": 1024,
        "embedding_length": 64,
        "feed_forward_length": 96,
        "attention.head_count": 4,
        "attention.head_count_kv": 2,
        "attention.key_length": size,
        "attention.value_length": size,
        "attention.layer_norm_rms_epsilon": config["rms_norm_eps"],
        **settings,
    }
    for name, value in given.items():
        key = name if name.startswith(("general.", "split.", "tokenizer.")) else f"{kind}.{name}"
        {
            int: writer.add_uint32,
            float: writer.add_float32,
            str: writer.add_string,
            bool: writer.add_bool,
            list: writer.add_array,
        }[type(value)](key, value)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH[kind.upper()], 3)
    for name, tensor in load_file(folder / "model.safetensors").items():
        found = tensor.numpy()
        if kind == "llama" and (".q_proj." in name or ".k_proj." in name):
            found = found.reshape(-1, 2, size // 2, *found.shape[1:]).swapaxes(1, 2).reshape(found.shape)
        writer.add_tensor(names.get_name(name, (".weight", ".bias")), found)
    for name, found in tensors.items():
        writer.add_tensor(name, np.asarray(found, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return gguf.GGUFReader(file)
