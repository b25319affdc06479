"""The comparison at a push tells a wrong conversion from the loss of rounding."""

import json
import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import torch

from agent.features.language.cli.language_conversion import converted
from agent.features.language.logic.attention_window import BEYOND_WINDOW
from agent.features.language.workers.comparison.conversion_check import verdict
from agent.features.language.workers.comparison.conversion_findings import ComparisonRequest
from agent.features.language.workers.convert.decoder_export import main
from agent.features.language.workers.convert.weight_rounding import BITS
from agent.logic.serving.onnx.metadata_props import read_notes
from tests.unit.workers.tiny_generators import TEMPLATE, add_tokenizer, change_config, tiny_generator

pytestmark = pytest.mark.slow


def order_of(folder: Path, precision: str = "int4", **notes: str) -> ComparisonRequest:
    """Convert the folder as it is now."""
    add_tokenizer(folder)
    main(folder, folder / "made", precision)
    special = {"bos_token": "<s>", "eos_token": "</s>"}
    given = {
        "settings": json.dumps({"context": 1024, "head_size": 16, "eos": [2], "special": special}),
        "tokenizer": (folder / "tokenizer.json").read_text(),
        "chat_template": TEMPLATE,
        **notes,
    }
    named = {f"atoll.language.{name}": text for name, text in given.items()}
    return ComparisonRequest(
        str(folder), str(folder / "made/model.onnx"), named | {BEYOND_WINDOW: "yes"}, precision=precision
    )


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("kind", ["llama", "gemma3_text"])
def test_a_model_that_loses_much_by_rounding_is_right(tmp_path: Path, kind: str, dtype) -> None:
    model = tiny_generator(
        tmp_path, kind, is_rounded=False, hidden_size=160, head_dim=16, sliding_window=20, tie_word_embeddings=False
    )
    model.to(dtype).save_pretrained(tmp_path)
    change_config(tmp_path, dtype="float16")  # which must not round the original
    order = order_of(tmp_path)
    for case in (order, replace(order, is_own_rounding=False)):
        word, text = verdict(case)
        assert word == "right", text
        assert all(20 < int(share) < 90 for share in re.findall(r"(\d+) %", text)), text


@pytest.mark.parametrize("precision", BITS)
def test_each_precision_is_compared_with_its_own_rounding(tmp_path: Path, precision: str) -> None:
    tiny_generator(tmp_path, is_rounded=False, tie_word_embeddings=True)
    order = order_of(tmp_path, precision)
    word, text = verdict(order)
    assert (word, f"to {BITS[precision]} bits" in text) == ("right", precision != "fp32"), text
    assert verdict(replace(order, precision="fp32" if precision == "int8" else "int8"))[0] == "wrong"


@pytest.mark.parametrize(
    ("original", "is_gross"),
    [
        ({"rope_parameters": {"rope_type": "default", "rope_theta": 20_000.0}}, False),
        ({"sliding_window": 21}, False),
        ({"hidden_act": "gelu"}, False),
        ({"sliding_window": 2}, True),
    ],
)
def test_a_conversion_that_has_misread_a_setting_is_wrong(tmp_path: Path, original: dict, *, is_gross: bool) -> None:
    tiny_generator(tmp_path, "mistral", is_rounded=False, sliding_window=20)
    order = order_of(tmp_path)
    change_config(tmp_path, **original)
    word, text = verdict(replace(order, is_own_rounding=not is_gross))
    assert (word, text[:22]) == ("wrong", "its scores differ from")


def test_other_tokens_of_a_text_or_a_conversation_are_wrong(tmp_path: Path) -> None:
    tiny_generator(tmp_path)
    order = order_of(tmp_path, chat_template=f"{TEMPLATE} ")
    assert re.match(r"wrong .*messages.* has the tokens", " ".join(verdict(order)))
    add_tokenizer(tmp_path, is_sentencepiece=True)
    assert re.match(r"wrong .*prompt.* has the tokens", " ".join(verdict(order)))


def test_a_checkpoint_without_any_bias_is_read_as_transformers_reads_it(tmp_path: Path) -> None:
    tiny_generator(tmp_path)
    change_config(tmp_path, attention_bias=True)
    order = order_of(tmp_path)
    word, text = verdict(order)
    assert word == "right", text
    change_config(tmp_path, num_key_value_heads=4)
    assert re.match(r"unknown .*another shape of .*k_proj", " ".join(verdict(order)))


def test_the_original_is_not_loaded_if_memory_is_short(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tiny_generator(tmp_path)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=200 << 20))
    assert verdict(order_of(tmp_path)) == ("unknown", "that takes 0.8 GiB of memory, and 0.2 GiB are free")


def test_a_push_compares_in_a_process_that_runs_no_code_of_the_folder(tmp_path: Path) -> None:
    tiny_generator(tmp_path, "mistral", is_rounded=False, sliding_window=20)
    add_tokenizer(tmp_path, is_sentencepiece=True)
    (tmp_path / "own.py").write_text("raise SystemExit('it ran')")
    (tmp_path / "pytorch_model.bin").write_text("no weights")
    change_config(tmp_path, auto_map={"AutoConfig": "own.Config", "AutoModelForCausalLM": "own.Model"})
    said = []
    with converted(tmp_path, said.append) as (graph, _):
        notes = read_notes(graph.content.read())
    assert BEYOND_WINDOW in notes
    older = json.loads(notes["atoll.language.settings"])["head_size"]
    assert "needs a newer Atoll" in older, "older sites would drop the blank before the first word"
    (line,) = said
    assert line.startswith("compared with transformers: the same token ids, and the same next token")
