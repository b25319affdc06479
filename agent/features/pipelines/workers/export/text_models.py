"""Exports models that classify texts or their tokens, or answer questions."""

import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import torch
import transformers

from agent.features.language.workers.convert import tokenizer_export
from agent.features.pipelines.logic.pipeline_tasks import TASKS
from agent.features.pipelines.workers.export.original import (
    NamedOutputs,
    Original,
    Pair,
    Unsupported,
    label_settings,
    load_model,
    traced,
)
from agent.features.pipelines.workers.export.packed_texts import can_pack, packed_graph
from agent.features.pipelines.workers.texts import TextPipeline

TRIED_TOKENS_MAX: Final = 512
"""Of the long text in the comparison."""
_TEXT: Final = "Zoë's  truck brings 12 PARCELS to São Paulo,\nand 東京 🙂 (unbelievably) on Thursday. "
_SENTENCES: Final = (
    "Maria Silva of Siemens thanked the night shift in Lisbon for their excellent work.",
    "The pump broke again, and nobody answers the phone.",
    "When does the pharmacy open on Sunday?",
    "Prices rose by three percent after the Bank of England met in March.",
    "I would gladly order here again!",
)


class TextModel(Original):
    """A model with a tokenizer."""

    def __init__(self, task: str, folder: Path) -> None:
        """Load it.

        Raises:
            Unsupported: its tokenizer does more than sites do.
        """
        with tempfile.TemporaryDirectory() as made:
            tokenizer_export.export(folder, Path(made))
            self.tokenizer = Path(made, "tokenizer.json").read_text("utf-8")
        self._tokenizer = tokenizer = transformers.AutoTokenizer.from_pretrained(
            folder, local_files_only=True, trust_remote_code=False
        )
        self._inputs = [name for name in tokenizer.model_input_names if name != "attention_mask"]
        if others := {*self._inputs} - {"input_ids", "token_type_ids"}:
            raise Unsupported(f"its tokenizer also makes {min(others)}")
        is_question = task == "question-answering"
        if is_question and (tokenizer.padding_side, tokenizer.truncation_side) != ("right", "right"):
            raise Unsupported("its tokenizer pads or truncates on the left")
        self._outputs = ["start_logits", "end_logits"] if is_question else ["logits"]
        self._model = load_model(getattr(transformers, TASKS[task].model_class), folder)
        self.settings = {
            "context": self._context(),
            "truncation_side": tokenizer.truncation_side,
            "unknown": tokenizer.unk_token_id,
            "class_token": tokenizer.cls_token_id,
            **label_settings(self._model.config),
        }
        if can_pack(self._model.config):
            is_classifier = "ForSequenceClassification" in TASKS[task].architectures
            self.settings["packed"] = "texts" if is_classifier else "tokens"  # what the outputs are for

    def _context(self) -> int:
        positions = getattr(self._model.config, "max_position_embeddings", None) or 0
        embeddings = getattr(self._model.base_model, "embeddings", None)
        padding = getattr(getattr(embeddings, "position_embeddings", None), "padding_idx", None)
        if padding is not None:  # RoBERTa counts from the one after it
            positions -= padding + 1
        # Tokenizers without a limit have 10**30.
        limits = [limit for limit in (positions, self._tokenizer.model_max_length) if 0 < limit < 1 << 32]
        if not limits:
            raise Unsupported("its tokenizer_config.json has no model_max_length")
        return int(min(limits))

    def graphs(self) -> list[Any]:
        """Export it for one row of any length, which needs no mask."""
        given = self._tokenizer(_TEXT, truncation=True, max_length=16, return_tensors="pt")
        inputs = {name: given[name] for name in self._inputs}
        if packed := self.settings.get("packed"):
            return [packed_graph(self._model, inputs, self._outputs, is_classifier=packed == "texts")]
        module = NamedOutputs(self._model, self._inputs, self._outputs)
        return [traced(module, inputs, self._outputs, {name: {1: "tokens"} for name in inputs})]

    def pairs(self, pipeline: TextPipeline) -> Iterator[Pair]:
        """Compare a word, a pair with a special token, sentences and a text as long as the model takes, as a list."""
        length = min(pipeline.context, TRIED_TOKENS_MAX)
        special = self._tokenizer.unk_token or ""
        tried = [
            ("Yes",),
            (f"Who {special}?", _TEXT),
            *((sentence,) for sentence in _SENTENCES),
            (_TEXT * (length // 10),),
        ]
        inputs = [pipeline.feeds(pipeline.truncated(pipeline.tokens(*texts), length)) for texts in tried]
        for texts, feeds, outputs in zip(tried, inputs, pipeline.run_texts(inputs), strict=True):
            given = self._tokenizer(*texts, truncation=True, max_length=length, return_tensors="pt")
            for name in self._inputs:
                yield "token ids", feeds[name], given[name]
            with torch.inference_mode():
                wanted = self._model(**given)
            for name, found in zip(self._outputs, outputs, strict=True):
                yield "scores", found, wanted[name]
