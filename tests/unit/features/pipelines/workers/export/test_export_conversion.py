"""A model is refused if a site would answer differently than transformers."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import transformers

from agent.features.pipelines.workers.export.conversion import compare, compare_rounded, convert
from agent.features.pipelines.workers.export.original import Unsupported
from agent.features.pipelines.workers.export.text_models import TextModel
from agent.features.pipelines.workers.export.whisper_model import generation_settings
from tests.unit.workers.small_pipelines import CONTEXT, converted, text_folder

pytestmark = pytest.mark.slow

WHISPER = {
    "decoder_start_token_id": 10,
    "eos_token_id": 9,
    "no_timestamps_token_id": 20,
    "is_multilingual": True,
    "lang_to_id": {"<|en|>": 11, "<|de|>": 12},
    "task_to_id": {"transcribe": 13, "translate": 14},
}


def whisper_settings(**more: Any) -> dict[str, Any]:
    generation = transformers.GenerationConfig(**{**WHISPER, **more})
    return generation_settings(SimpleNamespace(generation_config=generation, config=transformers.WhisperConfig()))


def test_a_head_that_was_never_trained_is_refused(tmp_path: Path) -> None:
    with pytest.raises(Unsupported, match=r"it has no classifier\.bias"):
        convert("text-classification", text_folder(tmp_path, "BertModel"), tmp_path)


def test_robertas_first_two_positions_are_not_for_tokens(tmp_path: Path) -> None:
    file = text_folder(tmp_path, "RobertaForTokenClassification") / "tokenizer_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"model_max_length": 10**30}))
    assert TextModel("token-classification", tmp_path).settings["context"] == CONTEXT


def test_a_tokenizer_that_does_more_than_its_file_is_refused(tmp_path: Path) -> None:
    file = text_folder(tmp_path, "BertForSequenceClassification") / "tokenizer_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"split_special_tokens": True}))
    with pytest.raises(Unsupported, match="other token ids than transformers"):
        converted("text-classification", tmp_path)


@pytest.mark.parametrize("found", [[1.0, 3.0], [1.0, np.nan]])
def test_a_model_that_loses_too_much_with_int8_is_refused(found: list[float]) -> None:
    original = SimpleNamespace(pairs=lambda _: [("scores", [0.0], [0.0]), ("scores", found, [1.0, 2.0])])
    with pytest.raises(Unsupported, match="leave out --precision"):
        compare_rounded(original, None)


def test_a_detector_whose_boxes_move_with_int8_is_refused() -> None:
    original = SimpleNamespace(pairs=lambda _: [("scores", [1.0], [1.0]), ("boxes", [0.4] * 4, [0.5] * 4)])
    with pytest.raises(Unsupported, match=r"boxes differ by 10\.0% of the image"):
        compare_rounded(original, None)


@pytest.mark.parametrize("found", [[1.0, 2.01], [1.0, np.nan], [1.0]])
def test_other_scores_are_refused(found: list[float]) -> None:
    original = SimpleNamespace(pairs=lambda _: [("scores", found, [1.0, 2.0])])
    with pytest.raises(Unsupported, match="scores"):
        compare(original, None)


@pytest.mark.parametrize(
    ("given", "told"),
    [
        ({"no_repeat_ngram_size": 3}, "sets no_repeat_ngram_size"),
        ({"condition_on_prev_tokens": True}, "sets condition_on_prev_tokens"),
        ({"length_penalty": 0.0}, "sets length_penalty"),
        ({"do_sample": True}, "sets do_sample"),
        ({"num_beam_groups": 2}, "sets num_beam_groups"),
        ({"lang_to_id": {}}, "is missing or outdated"),
    ],
)
def test_ways_to_choose_tokens_that_sites_lack_are_refused(given: dict, told: str) -> None:
    with pytest.raises(Unsupported, match=told):
        whisper_settings(**given)


def test_the_defaults_that_the_trainer_saves_change_nothing() -> None:
    saved = transformers.GenerationConfig._get_default_generation_params()
    assert whisper_settings(**saved) == whisper_settings(num_beams=1)
    others = {"top_k": 5, "output_scores": True, "cache_implementation": "static"}
    assert whisper_settings(**others) == whisper_settings()


@pytest.mark.parametrize(
    ("given", "wanted"),
    [
        ({"forced_decoder_ids": [[1, None], [2, 13]]}, ("", "transcribe")),
        ({"forced_decoder_ids": [[1, 12], [2, 14]]}, ("de", "translate")),
        ({"forced_decoder_ids": [[1, 11], [2, 14]], "language": "<|de|>"}, ("de", "")),
    ],
)
def test_a_whisper_keeps_the_language_that_it_was_trained_for(given: dict, wanted: tuple) -> None:
    settings = whisper_settings(**given)
    assert (settings["language"], settings["usual_task"]) == wanted
