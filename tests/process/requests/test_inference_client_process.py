"""Hugging Face's own client gets from a site what the libraries compute with the same small models.

Its text generation is tested with the other clients of language models, and speech with Whisper.
"""

import io
import json

import httpx
import numpy as np
import onnx
import pytest
import transformers
from daemon_cluster import found, running, scratch
from huggingface_hub import InferenceClient
from huggingface_hub.errors import BadRequestError
from PIL import Image

from agent.logic.serving.named.model_names import NOTE, Column, ModelNames, Prediction, Term
from tests.unit.workers.phone_photo import HEIC
from tests.unit.workers.small_encoder import encoder_folder
from tests.unit.workers.small_pipelines import SIZES, TEXT, image_folder, labels, like, photograph, text_folder

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def site():
    with scratch() as folder, running(made := found(folder, "new")):
        made.start().wait_ready()
        yield made


def pushed(site, path, name, *options):
    site.cli("model", "push", str(path), "--name", name, "--no-check", *options, timeout_s=300)
    return InferenceClient(f"http://{site.http}/v2/models/{name}/ask", token="hf_of_a_login")


def post(site, path, **content):
    return httpx.post(f"http://{site.http}{path}", json=content, timeout=60, trust_env=False)


def fields(answers, *names):
    return [[answer[name] for name in (*names, "score")] for answer in answers]


def png(image):
    image.save(file := io.BytesIO(), "PNG", compress_level=1)
    return file.getvalue()


def test_vectors_with_prefixes_and_similarities(site, tmp_path):
    (tmp_path / "config_sentence_transformers.json").write_text(json.dumps({"prompts": {"passage": "the "}}))
    client, texts = pushed(site, encoder_folder(tmp_path), "vectors"), ["truck", "the truck"]
    answer = post(site, "/v1/embeddings", model="vectors", input=texts).json()
    vectors = np.array([item["embedding"] for item in answer["data"]])
    assert client.feature_extraction(texts, normalize=True, truncate=True) == pytest.approx(vectors, abs=1e-6)
    assert client.feature_extraction("truck", prompt_name="passage") == pytest.approx(vectors[1], abs=1e-6)
    assert client.sentence_similarity("truck", texts) == pytest.approx(vectors @ vectors[0], abs=1e-6)
    for kind, vector in zip(("query", "search_document"), vectors, strict=True):
        answer = post(site, "/v1/embeddings", model="vectors", input="truck", input_type=kind).json()
        assert answer["data"][0]["embedding"] == pytest.approx(vector, abs=1e-6)
    with pytest.raises(BadRequestError, match="no prefix 'qeury'; it takes the names query, document, passage"):
        client.feature_extraction("truck", prompt_name="qeury")


def test_a_reranker_answers_at_both_paths_and_rates_similarity(site, tmp_path):
    client, texts = pushed(site, encoder_folder(tmp_path, "rerank"), "rater"), ["truck", "the"]
    old, new = (post(site, f"/v{n}/rerank", model="rater", query="the", documents=texts).json() for n in (1, 2))
    assert new == old
    scores = {result["index"]: result["relevance_score"] for result in new["results"]}
    assert dict(enumerate(client.sentence_similarity("the", texts))) == scores


def test_rows_of_a_table_are_classified(site, tmp_path):
    graph = '<ir_version: 8, opset_import: ["": 17]> sign (float[n, 1] x) => (float[n, 1] y) { y = Identity(x) }'
    names = ModelNames(
        (Column("heat", "number"),), Prediction(0, ("no", "yes"), is_logits=True), {"x": (Term("heat"),)}
    )
    onnx.helper.set_model_props(model := onnx.parser.parse_model(graph), {NOTE: names.written()})
    onnx.save(model, file := tmp_path / "sign.onnx")
    assert pushed(site, file, "sign").tabular_classification({"Heat": ["-1.5", "2", 3]}) == ["no", "yes", "yes"]


def test_a_text_is_classified(site, tmp_path):
    client = pushed(site, text_folder(tmp_path, "BertForSequenceClassification", **labels(*"abc")), "mood")
    theirs = transformers.pipeline("text-classification", str(tmp_path))
    for options in ({}, {"top_k": 3}):
        wanted = like(fields(theirs(TEXT, **options), "label"))
        assert fields(client.text_classification(TEXT, **options), "label") == wanted
    answer = post(site, "/v2/models/mood/ask", inputs=[TEXT, "who"], parameters={"truncation": None})
    assert answer.json() == like([theirs(TEXT), theirs("who")])


@pytest.mark.prove
def test_labels_of_the_request_are_rated(site, tmp_path):
    task = "zero-shot-classification"
    text_folder(tmp_path, "BertForSequenceClassification", **labels("contradiction", "entailment"))
    answer = pushed(site, tmp_path, "topics", "--task", task).zero_shot_classification("who", ["truck", "parcel"])
    wanted = transformers.pipeline(task, str(tmp_path))("who", ["truck", "parcel"])
    assert fields(answer, "label") == like([*zip(wanted["labels"], wanted["scores"], strict=True)])


@pytest.mark.prove
def test_entities_are_found(site, tmp_path):
    client = pushed(site, text_folder(tmp_path, "BertForTokenClassification", **labels("B-PER", "I-PER")), "names")
    wanted = transformers.pipeline("token-classification", str(tmp_path))(TEXT, aggregation_strategy="simple")
    answer = client.token_classification(TEXT, aggregation_strategy="simple")
    assert fields(answer, "word", "entity_group") == like(fields(wanted, "word", "entity_group"))


@pytest.mark.prove
def test_a_question_is_answered(site, tmp_path):
    client = pushed(site, text_folder(tmp_path, "BertForQuestionAnswering"), "reader")
    wanted = post(site, "/v2/models/reader/ask", question="who?", context=TEXT, top_k=2).json()
    assert fields(client.question_answering("who?", TEXT, top_k=2), "answer") == fields(wanted, "answer")
    assert client.question_answering("who?", TEXT).answer in TEXT


@pytest.mark.prove
def test_photos_are_classified_up_to_the_limit_of_pixels(site, tmp_path):
    processor = transformers.ViTImageProcessorPil(size={"height": 32, "width": 32})
    image_folder(tmp_path, "ViTForImageClassification", processor, image_size=32, **SIZES, **labels(*"abc"))
    client, theirs = pushed(site, tmp_path, "vit"), transformers.pipeline("image-classification", str(tmp_path))
    for options in ({}, {"top_k": 2}):
        wanted = like(fields(theirs(photograph(), **options), "label"))
        assert fields(client.image_classification(png(photograph()), **options), "label") == wanted
    for file in (HEIC, png(Image.new("RGBA", (9280, 6944)))):
        assert len(client.image_classification(file)) == 3
    with pytest.raises(BadRequestError, match="too large; the limit is 64,500,000 pixels"):
        client.image_classification(png(Image.new("1", (8125, 8000))))


@pytest.mark.prove
def test_objects_are_found(site, tmp_path):
    processor = transformers.YolosImageProcessorPil(size={"shortest_edge": 64, "longest_edge": 100})
    image_folder(tmp_path, "YolosForObjectDetection", processor, image_size=[64, 96], num_detection_tokens=4, **SIZES)
    answer = pushed(site, tmp_path, "yolos").object_detection(png(photograph()), threshold=0.0)
    wanted = transformers.pipeline("object-detection", str(tmp_path))(photograph(), threshold=0.0)
    assert fields(answer, "label") == like(fields(wanted, "label"))
    assert answer[0].box.xmax == pytest.approx(wanted[0]["box"]["xmax"], abs=1)


@pytest.mark.prove
def test_a_python_model_may_import_transformers(site, tmp_path):
    code = "from transformers import pipeline\ndef answer(text: str) -> list:\n    return [{'summary_text': text[:9]}]"
    (tmp_path / "serve.py").write_text(code)
    assert pushed(site, tmp_path / "serve.py", "short").summarization(TEXT).summary_text == "The truck"
