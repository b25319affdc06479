"""A folder is refused if it asks for something that sites cannot do, or lacks a file that it names."""

import json
from pathlib import Path

import pytest

from agent.features.language.cli.encoder_conversion import encoder_task
from agent.features.language.cli.encoder_settings import encoder_settings, read_modules
from agent.foundation.errors import UsageError
from tests.unit.workers.small_encoder import encoder_folder


def modules(*kinds: str) -> list[dict[str, str]]:
    return [
        {"type": kind if "." in kind else f"sentence_transformers.models.{kind}", "path": f"{at}_{kind}" if at else ""}
        for at, kind in enumerate(kinds)
    ]


def settings(folder: Path, files: dict[str, object]) -> dict:
    for name, content in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        if content is None:
            (folder / name).unlink()
        else:
            (folder / name).write_text(content if isinstance(content, str) else json.dumps(content))
    return encoder_settings(folder, encoder_task(folder), read_modules(folder))


DENSE = {"modules.json": modules("Transformer", "Pooling", "Dense")}


@pytest.mark.parametrize(
    ("files", "told"),
    [
        ({"1_Pooling/config.json": None}, r"1_Pooling/config\.json is missing"),
        ({"1_Pooling/config.json": '{"pooling_mode_cls'}, "is no JSON"),
        ({"1_Pooling/config.json": {"pooling_mode": "attention"}}, "its pooling is attention"),
        ({"1_Pooling/config.json": {"pooling_mode_new_tokens": True}}, "its pooling is pooling_mode_new_tokens"),
        ({"modules.json": "{}"}, "holds no JSON list"),
        ({"modules.json": [{"path": "../other", "type": "Pooling"}]}, "outside the directory"),
        ({"modules.json": modules("Transformer")}, "no module after its encoder"),
        ({"modules.json": modules("Transformer", "Dense")}, "a module Dense after its encoder, where Pooling"),
        ({"modules.json": modules("Transformer", "own.Pooling")}, r"own\.Pooling is code"),
        ({"modules.json": modules("StaticEmbedding")}, "begins with the module StaticEmbedding"),
        ({"modules.json": modules("Transformer", "Pooling", "LayerNorm")}, "a module LayerNorm"),
        (
            {**DENSE, "2_Dense/config.json": {"bias": True}, "2_Dense/pytorch_model.bin": "x"},
            r"model\.safetensors is missing",
        ),
        ({**DENSE, "2_Dense/config.json": {"module_input_name": "token_embeddings"}}, "works on something else"),
        ({"config_sentence_transformers.json": {"model_type": "SparseEncoder"}}, "it is a SparseEncoder"),
        ({"config_sentence_transformers.json": {"model_type": "CrossEncoder"}}, "a module Pooling after"),
        ({"config_sentence_transformers.json": {"default_prompt_name": "a"}}, "it has no prompt a"),
        ({"sentence_bert_config.json": {"transformer_task": "fill-mask"}}, "the task fill-mask"),
        ({"sentence_bert_config.json": {"config_args": {"num_hidden_layers": 2}}}, "the setting config_args"),
        ({"sentence_bert_config.json": {"modality_config": {"message": {}}}}, "not that of plain texts"),
    ],
)
def test_the_refusal_names_the_cause(tmp_path: Path, files: dict[str, object], told: str) -> None:
    with pytest.raises(UsageError, match=told):
        settings(encoder_folder(tmp_path), files)


def test_without_its_list_of_modules_a_folder_is_served_only_if_it_asks_for_the_mean(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = encoder_folder(tmp_path)
    files = {
        "modules.json": None,
        "1_Pooling/config.json": {"pooling_mode_mean_tokens": True},
        "config.json": {"model_type": "bert", "architectures": ["BertModel"], "max_position_embeddings": 512},
        "config_sentence_transformers.json": {"prompts": {}, "default_prompt_name": None},
    }
    assert settings(folder, files)["pooling"] == ["mean"]
    assert "has no modules.json" in capsys.readouterr().err
    with pytest.raises(UsageError, match=r"modules\.json is missing"):
        settings(folder, {"1_Pooling/config.json": {"pooling_mode_cls_token": True}})


def test_the_length_of_texts_is_found_where_each_version_writes_it(tmp_path: Path) -> None:
    folder = encoder_folder(tmp_path)
    for files, length in (
        ({"config.json": {"model_type": "roberta", "max_position_embeddings": 514}}, 512),
        ({"tokenizer_config.json": {"model_max_length": 300}}, 300),
        ({"sentence_roberta_config.json": {"max_seq_length": 128}}, 128),
        ({"sentence_bert_config.json": {"max_seq_length": 90, "tokenizer_args": {"model_max_length": 80}}}, 80),
    ):
        assert settings(folder, files)["context"] == length


def test_only_a_model_that_needs_new_settings_has_any_that_older_sites_refuse(tmp_path: Path) -> None:
    released = {"task", "context", "pad", "is_lowercase", "prompt", "pooling", "is_normalized", "dimensions"}
    folder = encoder_folder(tmp_path)
    assert settings(folder, {}).keys() == released
    files = {"config_sentence_transformers.json": {"truncate_dim": 4}}
    assert settings(folder, files).keys() - released == {"truncated"}
