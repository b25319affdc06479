"""A tiny BERT for embeddings. A text's vector is the mean of its tokens' vectors, with either kind of pooling.

For the mean, its layer changes nothing. For the first token, its attention gives the mean to each token.
"""

from pathlib import Path

import gguf
import numpy as np
from parrots import finish_gguf, write_json
from safetensors.numpy import save_file
from tokenizers import Tokenizer, models, pre_tokenizers, processors

CONTEXT, WIDTH = 64, 64
SPECIAL = ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]")
WORDS = ("query", "passage", "where", "is", "my", "parcel", "truck", *map(str, range(100)))
"""The converter traces a model with tokens up to 99."""
PROMPTS = {"query": "query ", "document": "passage "}
_NUMBERS = {token: number for number, token in enumerate((*SPECIAL, *WORDS))}


def _make_table() -> np.ndarray:
    """Each row has the mean 0 and the variance 1, so that the layer norms keep it."""
    table = np.random.default_rng(0).normal(size=(len(_NUMBERS), WIDTH))
    table -= table.mean(axis=1, keepdims=True)
    return np.float32(table / table.std(axis=1, keepdims=True))


def embed(text: str) -> np.ndarray:
    """Return the vector that every engine must give."""
    mean = _make_table()[[_NUMBERS[token] for token in ("[CLS]", *text.split(), "[SEP]")]].mean(axis=0)
    return mean / np.linalg.norm(mean)


def _make_weights(*, pools_mean: bool) -> dict[str, np.ndarray]:
    weights = {
        "embeddings.word_embeddings.weight": _make_table(),
        "embeddings.position_embeddings.weight": np.zeros((CONTEXT, WIDTH), np.float32),
        "embeddings.token_type_embeddings.weight": np.zeros((2, WIDTH), np.float32),
    }
    attention = [f"attention.{name}" for name in ("self.query", "self.key", "self.value", "output.dense")]
    for name in (*attention, "intermediate.dense", "output.dense"):
        weights[f"encoder.layer.0.{name}.weight"] = np.zeros((WIDTH, WIDTH), np.float32)
        weights[f"encoder.layer.0.{name}.bias"] = np.zeros(WIDTH, np.float32)
    if not pools_mean:  # beside that, a token's own vector hardly counts
        weights["encoder.layer.0.attention.self.value.weight"] = np.eye(WIDTH, dtype=np.float32)
        weights["encoder.layer.0.attention.output.dense.weight"] = 1000 * np.eye(WIDTH, dtype=np.float32)
    for name in ("embeddings", "encoder.layer.0.attention.output", "encoder.layer.0.output"):
        weights[f"{name}.LayerNorm.weight"] = np.ones(WIDTH, np.float32)
        weights[f"{name}.LayerNorm.bias"] = np.zeros(WIDTH, np.float32)
    return weights


def write_folder(folder: Path, *, pools_mean: bool = True) -> Path:
    """Write the encoder as sentence-transformers does."""
    config = {
        "architectures": ["BertModel"],
        "model_type": "bert",
        "vocab_size": len(_NUMBERS),
        "hidden_size": WIDTH,
        "intermediate_size": WIDTH,
        "num_hidden_layers": 1,
        "num_attention_heads": 1,
        "max_position_embeddings": CONTEXT,
        "position_embedding_type": "absolute",  # SGLang has no default
    }
    write_json(folder / "config.json", config)
    paths = {"Transformer": "", "Pooling": "1_Pooling", "Normalize": "2_Normalize"}
    modules = [
        {"idx": number, "name": str(number), "path": path, "type": f"sentence_transformers.models.{kind}"}
        for number, (kind, path) in enumerate(paths.items())
    ]
    write_json(folder / "modules.json", modules)
    pooling = {"pooling_mode_mean_tokens": pools_mean, "pooling_mode_cls_token": not pools_mean}
    write_json(folder / "1_Pooling/config.json", {"word_embedding_dimension": WIDTH, **pooling})
    write_json(folder / "sentence_bert_config.json", {"max_seq_length": CONTEXT, "do_lower_case": False})
    write_json(folder / "config_sentence_transformers.json", {"prompts": PROMPTS})
    write_json(folder / "tokenizer_config.json", {"tokenizer_class": "BertTokenizer", "model_max_length": CONTEXT})
    tokenizer = Tokenizer(models.WordPiece(_NUMBERS, unk_token="[UNK]"))
    tokenizer.add_special_tokens([*SPECIAL])
    tokenizer.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    tokenizer.post_processor = processors.BertProcessing(("[SEP]", _NUMBERS["[SEP]"]), ("[CLS]", _NUMBERS["[CLS]"]))
    tokenizer.save(str(folder / "tokenizer.json"))
    save_file(_make_weights(pools_mean=pools_mean), folder / "model.safetensors", {"format": "pt"})
    return folder


def write_gguf(path: Path, *, pools_mean: bool = True) -> Path:
    """Write the encoder as a GGUF file, which has no place for the prompts."""
    writer = gguf.GGUFWriter(path, "bert")
    writer.add_block_count(1)
    writer.add_context_length(CONTEXT)
    writer.add_embedding_length(WIDTH)
    writer.add_feed_forward_length(WIDTH)
    writer.add_head_count(1)
    writer.add_layer_norm_eps(1e-12)
    writer.add_causal_attention(value=False)
    writer.add_pooling_type(gguf.PoolingType.MEAN if pools_mean else gguf.PoolingType.CLS)
    writer.add_tokenizer_model("bert")
    writer.add_token_list([*SPECIAL, *(f"▁{word}" for word in WORDS)])
    writer.add_token_types([gguf.TokenType.CONTROL] * len(SPECIAL) + [gguf.TokenType.NORMAL] * len(WORDS))
    writer.add_token_type_count(2)
    writer.add_pad_token_id(_NUMBERS["[PAD]"])
    writer.add_unk_token_id(_NUMBERS["[UNK]"])
    writer.add_bos_token_id(_NUMBERS["[CLS]"])
    writer.add_sep_token_id(_NUMBERS["[SEP]"])
    writer.add_mask_token_id(_NUMBERS["[MASK]"])
    finish_gguf(writer, gguf.MODEL_ARCH.BERT, _make_weights(pools_mean=pools_mean))
    return path
