"""Folders of sentence-transformers and Hugging Face become models that sites can serve."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from onnx import parser
from safetensors.numpy import save_file

from agent.features.language.cli import encoder_conversion
from agent.features.language.cli.encoder_conversion import converted_encoder, encoder_task, golden_of
from agent.features.language.workers.encoders.encoder import Encoder, EncoderSettings, read_settings
from agent.features.language.workers.encoders.request_loop import EncoderRequests
from agent.features.language.workers.encoders.tokenizer import EncoderTokenizer
from agent.foundation.errors import UsageError
from agent.logic.serving.language_interface import language_signature
from agent.logic.serving.onnx.metadata_props import read_notes
from agent.workers.runtime.session import ModelSession
from agent.workers.runtime.smoke_tests import check_golden
from tests.unit.workers.small_encoder import CONTEXT, encoder_folder, small_encoder


def change(file: Path, **values: Any) -> None:
    content = json.loads(file.read_text()) if file.exists() else {}
    file.write_text(json.dumps({**content, **values}))


def settings(folder: Path) -> EncoderSettings:
    with converted_encoder(folder, encoder_task(folder)) as (graph,):
        return read_settings(read_notes(graph.content.read()))


def requests(folder: Path, task: str, **prefixes: str) -> EncoderRequests:
    assert encoder_task(folder) == task
    with converted_encoder(folder, task, prefixes=prefixes) as (graph,):
        content = graph.content.read()
    notes = read_notes(content)
    found = read_settings(notes)
    encoder = Encoder(ModelSession(content, "small", "1", ()), found)
    signature = language_signature("small", "1", (), task)
    return EncoderRequests(encoder, EncoderTokenizer(notes, found), found, signature, "here")


def answer(model: EncoderRequests, **request: Any) -> dict[str, Any]:
    (found,) = model.run_plain({"request": np.array([json.dumps(request)], object)})
    return json.loads(found.item())


@pytest.mark.usefixtures("forks")
def test_a_folder_of_sentence_transformers_gives_its_vectors(tmp_path: Path) -> None:
    model = requests(encoder_folder(tmp_path / "small"), "embedding")
    check_golden(model, golden_of("embedding"))
    found = answer(model, task="embedding", input=["the truck", "invoice"])
    assert found["usage"] == {"prompt_tokens": 7, "total_tokens": 7}
    random = np.random.default_rng(7)
    words, types = random.normal(0, 1, (11, 8)), random.normal(0, 1, (2, 8))
    vector = 2 * (words[[2, 4, 5, 3]] + types[0]).mean(0)
    vector /= np.linalg.norm(vector)
    assert found["data"][0]["embedding"] == pytest.approx(vector, abs=1e-6)


@pytest.mark.usefixtures("forks")
def test_a_cross_encoder_rates_documents(tmp_path: Path) -> None:
    model = requests(encoder_folder(tmp_path / "small", "rerank"), "rerank")
    check_golden(model, golden_of("rerank"))
    documents = ["the truck", "invoice paid", "parcels"]
    asked = {"task": "rerank", "query": "invoice", "documents": documents}
    results = answer(model, **asked)["results"]
    scores = [result["relevance_score"] for result in results]
    assert scores == sorted(scores, reverse=True)
    assert sorted(result["index"] for result in results) == [0, 1, 2]
    (best,) = answer(model, **asked, top_n=1, return_documents=True)["results"]
    assert best == {**results[0], "document": {"text": documents[results[0]["index"]]}}


@pytest.mark.usefixtures("forks")
def test_what_the_files_of_a_folder_mean(tmp_path: Path) -> None:
    folder = encoder_folder(tmp_path / "small")
    assert settings(folder) == EncoderSettings("embedding", CONTEXT, 0, is_normalized=True)
    change(folder / "sentence_bert_config.json", max_seq_length=9, do_lower_case=True)
    change(folder / "1_Pooling/config.json", pooling_mode_cls_token=True)
    change(folder / "config.json", is_matryoshka=True)
    prompts = {"prompts": {"query": "query: "}, "default_prompt_name": "query"}
    change(folder / "config_sentence_transformers.json", **prompts)
    assert settings(folder) == EncoderSettings(
        "embedding", 9, 0, True, "query: ", ("cls", "mean"), True, dimensions=None
    )
    (folder / "modules.json").unlink()
    with pytest.raises(UsageError, match=r"modules\.json is missing"):
        settings(folder)
    change(folder / "config.json", architectures=["LlamaForCausalLM"], model_type="llama")
    assert encoder_task(folder) == ""
    rates = encoder_folder(tmp_path / "rates", "rerank")
    assert settings(rates).is_sigmoid
    change(rates / "config.json", sbert_ce_default_activation_function="torch.nn.Identity")
    assert not settings(rates).is_sigmoid
    change(rates / "config.json", id2label={"0": "bad", "1": "good"})
    assert encoder_task(rates) == ""


@pytest.mark.usefixtures("forks")
def test_what_cannot_be_served_is_refused_with_the_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = encoder_folder(tmp_path / "small")
    (folder / "onnx/model.onnx").unlink()
    with pytest.raises(UsageError, match=r"no onnx/model\.onnx, and it has no model\.safetensors"):
        settings(folder)
    save_file({"a": np.zeros(1)}, folder / "model.safetensors")
    monkeypatch.setattr(encoder_conversion, "PACKAGES", ("no_such_exporter",))
    with pytest.raises(UsageError, match="packages are missing: no_such_exporter"):
        settings(folder)
    monkeypatch.setattr(encoder_conversion, "PACKAGES", ())
    monkeypatch.setattr(encoder_conversion, "EXPORTER", "json.tool")  # ends with an error, too
    with pytest.raises(UsageError, match="cannot be converted; "):
        settings(folder)
    (folder / "tokenizer.json").unlink()
    with pytest.raises(UsageError, match=r"has no tokenizer\.json"):
        settings(folder)
    (folder / "model.onnx").write_bytes(small_encoder())
    assert encoder_task(folder) == "", "it is pushed as that file"


@pytest.mark.parametrize(
    ("task", "output"),
    [
        ("embedding", "float[texts, tokens, words] logits"),
        ("embedding", "float[texts, tokens, 11] output_0"),
        ("embedding", "float[texts, 8] sentence_embedding"),
        ("rerank", "float[texts, width] pooler_output"),
        ("rerank", "float[texts, 2] logits"),
    ],
)
def test_an_onnx_file_for_another_task_is_not_used(tmp_path: Path, task: str, output: str) -> None:
    folder, name = encoder_folder(tmp_path, task), output.rpartition(" ")[2]
    change(folder / "config.json", hidden_size=8)
    graph = f"g (int64[texts, tokens] input_ids) => ({output}) {{ {name} = Identity(input_ids) }}"
    (folder / "onnx/model.onnx").write_bytes(parser.parse_model(graph).SerializeToString())
    with pytest.raises(UsageError, match=f"gives {name}, and not"):
        settings(folder)


@pytest.mark.usefixtures("forks")
@pytest.mark.parametrize("own", [{}, {"passage": "invoice "}])
def test_prefixes_of_the_push_replace_those_of_the_folder(tmp_path, own):
    folder = encoder_folder(tmp_path / "small")
    change(folder / "config_sentence_transformers.json", prompts=own)
    plain, model = requests(folder, "embedding"), requests(folder, "embedding", query="the ", document="truck ")
    for input_type, text in (("query", "the invoice"), ("passage", "truck invoice"), (None, "invoice")):
        found = answer(model, task="embedding", input=["invoice"], input_type=input_type)
        assert found == answer(plain, task="embedding", input=[text])


@pytest.mark.parametrize("own", [{}, {"search_query": "the "}])
def test_the_push_says_if_a_model_has_no_prefixes(tmp_path, capsys, own):
    folder = encoder_folder(tmp_path / "small")
    change(folder / "config_sentence_transformers.json", prompts=own)
    settings(folder)
    assert ("--query-prefix" in capsys.readouterr().err) == (not own)
