"""Folders of tiny random models for transformers' pipelines."""

import string

import torch
import transformers as hf

SIZES = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}
VISION = SIZES | {"image_size": 32, "patch_size": 8}
TEXT = SIZES | {"vocab_size": 64, "bos_token_id": 2, "eos_token_id": 3, "pad_token_id": 0}
SQUARE = {"height": 32, "width": 32}
WORDS = [
    "[PAD]",
    "[UNK]",
    "[CLS]",
    "[SEP]",
    "[MASK]",
    *(mark + letter for mark in ("", "##") for letter in string.ascii_lowercase),
]


def tokenizer():
    vocabulary = {word: number for number, word in enumerate(WORDS)}
    return hf.BertTokenizer(vocab=vocabulary, model_input_names=["input_ids", "attention_mask"])


def saved(folder, architecture, config, *parts):
    torch.manual_seed(1)
    kind = getattr(hf, architecture)
    kind(kind.config_class(**config)).save_pretrained(folder, max_shard_size="1MB")
    for part in parts:
        part.save_pretrained(folder)
    return folder


def clip(folder):
    processor = hf.CLIPImageProcessorPil(size={"shortest_edge": 32}, crop_size=SQUARE)
    return saved(folder, "CLIPModel", {"text_config": TEXT, "vision_config": VISION}, processor, tokenizer())


def segformer(folder):
    processor = hf.SegformerImageProcessorPil(size={"height": 128, "width": 128})
    return saved(folder, "SegformerForSemanticSegmentation", {"depths": [1] * 4, "num_labels": 4}, processor)
