"""Converted encoders give the vectors and scores of sentence-transformers, and the comparison notices if not."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from sentence_transformers import CrossEncoder, SentenceTransformer
from sentence_transformers.base.modules import Dense, Normalize, Transformer
from sentence_transformers.sentence_transformer.modules import Dropout, Pooling
from transformers import (
    AutoConfig,
    AutoModel,
    AutoModelForSequenceClassification,
    BertTokenizer,
    MPNetTokenizer,
    XLMRobertaTokenizer,
)

from agent.features.language.cli.encoder_conversion import converted_encoder, encoder_task
from agent.features.language.cli.encoder_settings import encoder_settings, named_prompts, read_modules
from agent.features.language.cli.tokenizer_files import read_tokenizer
from agent.features.language.logic.encoder_request import PROMPTS_NOTE
from agent.features.language.workers.comparison import encoder_comparison
from agent.features.language.workers.comparison.conversion_findings import ComparisonRequest, NotCompared, Wrong
from agent.features.language.workers.comparison.encoder_comparison import compare_encoder
from agent.features.language.workers.convert.encoder_export import export
from agent.features.language.workers.encoders.encoder import NOTE, POOLING, Encoder, read_settings
from agent.features.language.workers.encoders.tokenizer import NOTE as TOKENIZER
from agent.features.language.workers.encoders.tokenizer import EncoderTokenizer
from agent.foundation.errors import UsageError
from agent.workers.runtime.session import ModelSession
from tests.effort import only_first

# PyTorch's exporter warns about its own code.
pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning", "ignore::DeprecationWarning"),
]

LETTERS = "abcdefghijklmnopqrstuvwxyzTW:?"
TEXTS = ["The truck brings parcels", "a", "Where [SEP] is it?"]
SIZES = {
    "vocab_size": 128,
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "max_position_embeddings": 258,
    "initializer_range": 0.5,
}


def tokenizer_of(kind: str):
    pieces = [*LETTERS, *(f"##{letter}" for letter in LETTERS)]
    if kind == "xlm-roberta":
        words = ["<s>", "<pad>", "</s>", "<unk>", "▁", "▁t", *LETTERS, "<mask>"]
        return XLMRobertaTokenizer(vocab=[(word, -1.0) for word in words])
    if kind == "mpnet":
        words = ["<s>", "<pad>", "</s>", "[UNK]", *pieces, "<mask>"]
        return MPNetTokenizer(vocab={word: at for at, word in enumerate(words)})
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *pieces]
    return BertTokenizer(vocab={word: at for at, word in enumerate(words)}, do_lower_case=False)


def exported(folder: Path, kind: str, task: str) -> Path:
    """Save a random model with transformers, and with the ONNX file that a push would make."""
    torch.manual_seed(1)
    auto = AutoModelForSequenceClassification if task == "rerank" else AutoModel
    auto.from_config(AutoConfig.for_model(kind, **SIZES, num_labels=1)).save_pretrained(folder)
    tokenizer_of(kind).save_pretrained(folder)
    (folder / "onnx").mkdir()
    export(task, folder, folder / "onnx/model.onnx")
    return folder


@pytest.fixture(scope="module")
def bert(tmp_path_factory) -> Path:
    return exported(tmp_path_factory.mktemp("bert"), "bert", "embedding")


@pytest.fixture(scope="module")
def rater(tmp_path_factory) -> Path:
    return exported(tmp_path_factory.mktemp("rater"), "bert", "rerank")


def saved(model, original: Path, folder: Path) -> Path:
    model.save(str(folder), create_model_card=False)
    shutil.copytree(original / "onnx", folder / "onnx")
    return folder


def change(file: Path, **values) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | values))


def order_of(folder: Path, tokenizer: str = "") -> ComparisonRequest:
    settings = encoder_settings(folder, encoder_task(folder), read_modules(folder))
    notes = {NOTE: json.dumps(settings), TOKENIZER: tokenizer or (folder / "tokenizer.json").read_text()}
    return ComparisonRequest(str(folder), str(folder / "onnx/model.onnx"), notes)


def check(folder: Path, tokenizer: str = "") -> Encoder:
    """Compare texts that run together, and let the push's comparison agree."""
    order = order_of(folder, tokenizer)
    settings = read_settings(order.notes)
    encoder = Encoder(ModelSession(Path(order.graph).read_bytes(), "", "", ()), settings)
    tokens = EncoderTokenizer(order.notes, settings)
    if settings.task == "embedding":
        found, expected = encoder.run(tokens.texts(TEXTS)), SentenceTransformer(str(folder)).encode(TEXTS)
    else:
        found = encoder.run(tokens.pairs("What?", TEXTS))
        expected = CrossEncoder(str(folder)).predict([("What?", text) for text in TEXTS])[:, None]
    np.testing.assert_allclose([encoder.finished(output, None) for output in found], expected, atol=1e-4)
    assert compare_encoder(order).startswith("compared with sentence-transformers")
    return encoder


OTHERS = [("xlm-roberta", "rerank"), ("mpnet", "embedding")]
OTHERS += [(kind, "embedding") for kind in ("xlm-roberta", "distilbert", "electra", "albert")]


@pytest.mark.parametrize(("kind", "task"), only_first(1, OTHERS))
def test_other_architectures_and_tokenizers_agree(tmp_path: Path, kind: str, task: str) -> None:
    check(exported(tmp_path, kind, task))


def test_a_folder_of_transformers_alone_agrees(bert: Path, rater: Path) -> None:
    check(bert)
    check(rater)


@pytest.mark.parametrize("include_prompt", [True, False])
def test_all_ways_of_pooling_agree_with_and_without_the_prompt(
    bert: Path, tmp_path: Path, *, include_prompt: bool
) -> None:
    modules = [Transformer(str(bert)), Pooling(16, [*POOLING], include_prompt=include_prompt)]
    model = SentenceTransformer(modules=modules, prompts={"a": "find: "}, default_prompt_name="a")
    check(saved(model, bert, tmp_path))
    change(tmp_path / "sentence_bert_config.json", do_lower_case=True)
    check(tmp_path)


@pytest.mark.parametrize("include_prompt", [True, False])
def test_queries_and_documents_get_their_prefixes(bert, tmp_path, include_prompt):
    modules = [Transformer(str(bert)), Pooling(16, "mean", include_prompt=include_prompt)]
    model = SentenceTransformer(modules=modules, prompts={"query": "find: ", "document": "a: "})
    encoder = check(saved(model, bert, tmp_path))
    notes = {**order_of(tmp_path).notes, PROMPTS_NOTE: json.dumps(named_prompts(tmp_path, read_modules(tmp_path), {}))}
    tokenizer = EncoderTokenizer(notes, read_settings(notes))
    for name, encode in (("query", model.encode_query), ("passage", model.encode_document), (None, model.encode)):
        np.testing.assert_allclose(encoder.run(tokenizer.texts(TEXTS, None, name)), encode(TEXTS), atol=1e-4)


def test_dense_layers_and_truncation_agree(bert: Path, tmp_path: Path) -> None:
    layers = [
        Dense(16, 24),
        Dropout(0.5),
        Normalize(),
        Dense(24, 24, False, torch.nn.GELU(), use_residual=True),
        Dense(24, 20, activation_function=torch.nn.ReLU(), use_residual=True),
        Dense(20, 12, activation_function=None),
    ]
    modules = [Transformer(str(bert)), Pooling(16, "cls"), *layers, Normalize()]
    encoder = check(saved(SentenceTransformer(modules=modules, truncate_dim=5), bert, tmp_path))
    vector = np.arange(12, dtype=np.float32)
    assert encoder.width == 5
    np.testing.assert_array_equal(encoder.finished(vector, 5), encoder.finished(vector, None))


@pytest.mark.usefixtures("forks")
def test_a_cross_encoder_agrees_with_its_activation_and_prompt(rater: Path, tmp_path: Path) -> None:
    model = CrossEncoder(
        str(rater), activation_fn=torch.nn.Identity(), prompts={"a": "find: "}, default_prompt_name="a"
    )
    check(saved(model, rater, tmp_path))
    change(tmp_path / "tokenizer_config.json", model_input_names=["input_ids", "attention_mask"])
    with pytest.raises(Wrong, match="its scores differ"):
        compare_encoder(order_of(tmp_path))
    check(tmp_path, read_tokenizer(tmp_path).text)


def test_a_checkpoint_without_its_head_is_not_exported_with_a_random_one(bert: Path, tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match=r"it has no classifier\.bias"):
        export("rerank", bert, tmp_path / "model.onnx")


@pytest.mark.usefixtures("forks")
def test_a_push_refuses_an_onnx_file_of_other_weights(bert: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(bert, tmp_path / "tuned")
    tensors = load_file(bert / "model.safetensors")
    tensors["encoder.layer.0.output.LayerNorm.bias"] += 0.1
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    with (
        pytest.raises(UsageError, match=r"is wrong; its vectors differ .* remove it"),
        converted_encoder(folder, "embedding", print),
    ):
        pass
    change(folder / "config.json", auto_map={"AutoModel": "own.Model"})
    with pytest.raises(NotCompared, match="would run code from its directory"):
        compare_encoder(order_of(folder))


def test_other_tokens_are_noticed_also_with_transformers_alone(
    bert: Path, rater: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lower = (bert / "tokenizer.json").read_text().replace('"lowercase": false', '"lowercase": true')
    with pytest.raises(Wrong, match=r"has the tokens .* and sentence-transformers gives"):
        compare_encoder(order_of(bert, lower))
    monkeypatch.setattr(encoder_comparison, "find_spec", lambda _: None)
    for folder in (bert, rater):
        assert compare_encoder(order_of(folder)).startswith("compared with transformers")
        with pytest.raises(Wrong, match=r"has the tokens .* and transformers gives"):
            compare_encoder(order_of(folder, lower))
