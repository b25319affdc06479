"""Tiny models of real architectures with random weights, saved by transformers.

Their answers are compared with those of transformers.
"""

import json
import string
import warnings
from pathlib import Path
from typing import Any

import httpx
import pytest
import torch
import transformers
from PIL import Image
from sklearn.datasets import load_sample_image

from agent.features.learning.logic.labels import label_of
from agent.features.learning.logic.learning_messages import TappedRequest
from agent.features.learning.workers.observations import read_observations
from agent.features.pipelines.workers.export.conversion import compare, convert, load_converted
from agent.features.pipelines.workers.pipeline import Pipeline
from agent.features.pipelines.workers.request_loop import PipelineRequests
from agent.logic.serving.model_signature import signature_of_metadata
from agent.logic.serving.plain_input_conversion import infer_request
from agent.logic.serving.python_function_signature import with_lists
from agent.logic.serving.request import parse_request

CONTEXT = 48
WORDS = ("the", "truck", "brings", "parcel", "##s", "to", "who", "on", "thursday", ".", "?", ",")
TEXT = "The truck brings parcels to Zoe Miller, € on Thursday."
SIZES = {
    "hidden_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "intermediate_size": 32,
    "initializer_range": 0.4,
}


def labels(*names: str) -> dict[str, Any]:
    return {"id2label": dict(enumerate(names)), "label2id": {name: at for at, name in enumerate(names)}}


def text_folder(path: Path, architecture: str, **settings: Any) -> Path:
    """Save a BERT with WordPiece, or a RoBERTa with byte-level BPE."""
    letters = string.ascii_lowercase
    if architecture.startswith(("Bert", "DistilBert", "Electra", "Albert")):
        tokens = (
            "[PAD]",
            "[UNK]",
            "[CLS]",
            "[SEP]",
            "[MASK]",
            *WORDS,
            *letters,
            *(f"##{letter}" for letter in letters),
        )
        tokenizer = transformers.BertTokenizer(
            vocab={token: at for at, token in enumerate(dict.fromkeys(tokens))}, model_max_length=CONTEXT
        )
        positions = CONTEXT
    else:
        from tokenizers import ByteLevelBPETokenizer  # noqa: PLC0415

        learned = ByteLevelBPETokenizer()
        learned.train_from_iterator([TEXT], 290, 1, False, ["<s>", "<pad>", "</s>", "<unk>", "<mask>"])
        path.mkdir(exist_ok=True)
        learned.save_model(str(path))
        tokenizer = transformers.RobertaTokenizer.from_pretrained(path, model_max_length=CONTEXT)
        positions = CONTEXT + 2
    tokenizer.save_pretrained(path)
    return _saved(path, architecture, vocab_size=len(tokenizer), max_position_embeddings=positions, **SIZES | settings)


def image_folder(path: Path, architecture: str, processor: Any, **settings: Any) -> Path:
    processor.save_pretrained(path)
    return _saved(path, architecture, **settings)


def _saved(path: Path, architecture: str, **settings: Any) -> Path:
    torch.manual_seed(7)
    kind = getattr(transformers, architecture)
    model = kind(kind.config_class(**settings))
    for weights in model.parameters():
        if not weights.any():  # biases, and the tokens that tell YOLOS's boxes apart
            torch.nn.init.normal_(weights, std=0.2)
    model.save_pretrained(path)
    return path


def converted(task: str, folder: Path) -> Pipeline:
    """Convert and compare as a push does, and load the files as a site does."""
    (target := folder / "converted").mkdir()
    with warnings.catch_warnings(action="ignore"):  # the exporter warns about its own code
        original = convert(task, folder, target)
    pipeline = load_converted(target)
    assert compare(original, pipeline).startswith("compared with transformers: the same")
    return pipeline


def asked(pipeline: Pipeline, **request: Any) -> Any:
    """Answer the body that httpx makes of these arguments, converted as the gateway converts it for ``ask``."""
    model, sent = PipelineRequests(pipeline, "m", "1", "site"), httpx.Request("POST", "/", **request)
    signature = signature_of_metadata(model.signature.metadata().decode())
    body, json_bytes = infer_request(sent.read(), sent.headers["Content-Type"], signature)
    return model.result(parse_request(body, json_bytes, with_lists(model.signature)), memoryview(body))


def collected(pipeline: Pipeline, field: str = "", **request: Any) -> list[tuple[Any, Any]]:
    """Return each input of such a request with the model's label, as a data set that collects reads them."""
    sent, answer = httpx.Request("POST", "/", **request), json.dumps(asked(pipeline, **request)).encode()
    signature = signature_of_metadata(PipelineRequests(pipeline, "m", "1", "site").signature.metadata())
    tapped = TappedRequest("r", "app", "m", "1", sent.read(), answer, sent.headers["Content-Type"])
    return [(seen.input, label_of(seen.result)) for seen in read_observations(tapped, signature, 0, field)]


def photograph(name: str = "china.jpg") -> Image.Image:
    return Image.fromarray(load_sample_image(name))


def like(wanted: Any) -> Any:
    """Return what equals an answer of transformers as JSON, but for the last digits of scores."""
    if isinstance(wanted, dict):
        return {name: like(part) for name, part in wanted.items()}
    if isinstance(wanted, list | tuple):
        return [*map(like, wanted)]
    wanted = wanted.item() if hasattr(wanted, "item") else wanted
    return pytest.approx(wanted, abs=2e-4) if isinstance(wanted, float) else wanted
