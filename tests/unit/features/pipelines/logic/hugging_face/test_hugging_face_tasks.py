"""Which bodies are in Hugging Face's form, and what becomes of them."""

import json

import pytest
from huggingface_hub import InferenceClient

from agent.features.pipelines.logic.hugging_face.tasks import translate
from agent.foundation.errors import UsageError
from agent.logic.serving.language_interface import UPSTREAM, language_signature
from agent.logic.serving.plain_output_conversion import JSON, Converted
from tests.unit.logic.serving.named.test_input_conversion import TABLE, TEXTS, model
from tests.unit.logic.serving.test_plain_input_conversion import JPEG, classifier, code, converted, onnx

OF_A_SERVER = language_signature("m", "1", [(UPSTREAM, "vllm")])


def translated(signature, **content):
    return translate(json.dumps(content).encode(), "", "curl", signature)


@pytest.mark.parametrize("signature", [code(inputs="text"), code(order="json"), onnx(x=("FP32", (1,)))])
def test_a_model_that_may_mean_the_key_itself_gets_the_body_unchanged(signature):
    assert translated(signature, inputs="a") is None


@pytest.mark.parametrize("signature", [code(document="text"), code(document="file"), classifier()])
@pytest.mark.parametrize(
    "content",
    [
        {"table": 4, "items": ["tea"]},
        {"table": "A4"},
        {"inputs": [1, 2]},
        {"inputs": "flour", "outputs": "bread"},
        {"parameters": 3, "inputs": "a"},
    ],
)
def test_a_document_with_the_clients_keys_is_a_text(signature, content):
    assert translated(signature, **content) is None


@pytest.mark.parametrize("headers", [(JSON, "curl"), ("", "hf_hub/1.0")])
def test_a_mistake_in_a_declared_request_is_refused(headers):
    with pytest.raises(UsageError, match="parameters is not a JSON object"):
        translate(b'{"inputs": "a", "parameters": 3}', *headers, classifier())


def test_a_model_that_takes_any_object_gets_the_clients_options_inside_it():
    assert translate(b'{"inputs": "a", "parameters": {"top_k": 1}}', JSON, "hf_hub/1.0", code(data="json")) is None


def test_the_order_of_the_keys_does_not_matter():
    for content in {"inputs": "a", "language": "de"}, {"language": "de", "inputs": "a"}:
        assert json.loads(translated(classifier(), **content).body) == {"text": "a", "language": "de"}


def test_a_complete_request_in_the_models_own_names_is_not_translated():
    assert translated(model(TEXTS), table=4, text="a") is None
    assert translated(OF_A_SERVER, messages=[], inputs={}) is None


def test_too_long_a_list_does_not_become_one_text():
    with pytest.raises(UsageError, match="several requests"):
        converted(classifier(), translated(classifier(), inputs=["a"] * 10_000).body)


def test_a_trained_classifier_answers_with_its_best_labels():
    translation = translated(model(TEXTS), inputs="a", parameters={"top_k": 1})
    assert json.loads(translation.body) == [{"text": "a"}]
    answer = {"class": "yes", "probabilities": {"no": 0.2, "yes": 0.8}}
    assert translation.convert([answer]) == [[{"label": "yes", "score": 0.8}]]


def test_texts_in_a_table_become_numbers_only_in_columns_of_numbers():
    translation = translated(model(TABLE), table={"age": ["61"], "bmi": [""], "ward": ["01"]})
    assert json.loads(translation.body) == [{"age": 61, "bmi": None, "ward": "01"}]
    assert translation.convert([{"price": 2.5}]) == [2.5]
    with pytest.raises(UsageError, match="one length"):
        translated(model(TABLE), table={"age": [1], "bmi": []})


def test_an_upstream_gives_vectors_and_events_that_are_cut_anywhere():
    vectors = json.dumps({"data": [{"index": 0, "embedding": [3, 4]}]})
    assert translated(OF_A_SERVER, inputs="a", normalize=True).convert({"written": vectors}) == [0.6, 0.8]
    translation = translated(OF_A_SERVER, inputs="a", parameters={}, stream=True)
    stream = 'data: {"choices": [{"text": "b", "finish_reason": "stop"}]}\n\ndata: [DONE]\n\n'
    assert [event["generated_text"] for part in stream for event in translation.convert({"written": part})] == ["b"]


def client_of(signature, answer, inputs):
    """Return the real client without its connection; ``inputs`` gets what the model would."""

    def post(request):
        translation = translate(bytes(request.data), "", request.headers["user-agent"], signature)
        inputs.update(converted(signature, translation.body, translation.content_type))
        return translation.response(Converted(JSON, json.dumps(answer).encode())).body

    client = InferenceClient("http://127.0.0.1/v2/models/m/ask", token="none")
    client._inner_post = post
    return client


def test_the_client_sends_files_with_and_without_options():
    inputs = {}
    client = client_of(code(audio="file", num_beams="json", optional=("num_beams",)), "hello", inputs)
    for options in (None, {"generation_parameters": {"num_beams": 1}}):
        assert client.automatic_speech_recognition(b"OggS", extra_body=options).text == "hello"
    assert inputs == {"audio": ([1], [b"OggS"]), "num_beams": ([1], [b"1"])}
    found = [{"label": "cat", "score": 0.9, "box": {"xmin": 1, "ymin": 2, "xmax": 3, "ymax": 4}}]
    client = client_of(code(image="image", threshold="json", optional=("threshold",)), found, inputs)
    assert [client.object_detection(JPEG, threshold=least)[0].box.xmax for least in (None, 0.5)] == [3, 3]
