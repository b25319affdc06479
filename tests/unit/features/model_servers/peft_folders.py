"""Tiny Hugging Face folders and adapters, as transformers and peft save them."""

import json
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from tokenizers import Tokenizer, decoders, models
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel, PreTrainedTokenizerFast

from tests.unit.workers.tiny_gguf_models import HEADS, LAYERS, TOKENS, WIDTH

NAME = "acme/Tiny-1M-Instruct"


def make_model(architecture: str = "llama", **changes: Any) -> PreTrainedModel:
    """Return a model with the shapes of ``tiny_gguf_models.generator``."""
    sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": LAYERS, "vocab_size": len(TOKENS)}
    heads = {"num_attention_heads": HEADS, "num_key_value_heads": HEADS}
    tokens = {"bos_token_id": 0, "eos_token_id": 1, "pad_token_id": 1}
    return AutoModelForCausalLM.from_config(AutoConfig.for_model(architecture, **sizes | heads | tokens | changes))


def save_folder(folder: Path, shard_size: str = "300KB", **changes: Any) -> Path:
    make_model(**changes).save_pretrained(folder, max_shard_size=shard_size)
    tokenizer = Tokenizer(models.BPE({token: number for number, token in enumerate(TOKENS)}, []))
    tokenizer.decoder = decoders.Fuse()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    return folder


def save_adapter(folder: Path, model: PreTrainedModel | None = None, *, trained_on: str = NAME, **lora: Any) -> Path:
    settings = {"r": 4, "task_type": "CAUSAL_LM", "target_modules": "all-linear", "init_lora_weights": False} | lora
    adapter = get_peft_model(make_model() if model is None else model, LoraConfig(**settings))
    adapter.save_pretrained(folder)
    change_json(folder / "adapter_config.json", base_model_name_or_path=trained_on)  # peft would look it up
    return folder


def load_gguf(file: Path, **config: Any) -> PreTrainedModel:
    """Return a file of ``tiny_gguf_models`` as transformers reads it; ``config``: what it would guess otherwise."""
    model = AutoModelForCausalLM.from_pretrained(file.parent, gguf_file=file.name, dtype=torch.float32, **config)
    model.name_or_path = ""  # peft would look for a config.json there
    return model


def change_json(path: Path, **changes: Any) -> None:
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))
