"""Models as converters write them by default, with the values of the libraries that they come from."""

import json
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
import pytest
from onnx import parser

from agent.logic.serving.onnx.map_and_sequence_rewriting import with_tensors_only

RECORDED = Path(__file__).parents[4] / "recorded/converted-models"
NAMES = np.array(["setosa", "versicolor", "virginica"])
THREE = np.array([[5.1, 3.5, 1.4, 0.2], [5.0, 2.0, 3.5, 1.0], [6.9, 3.2, 5.7, 2.3]], np.float32)
"""One flower of each kind."""


@pytest.fixture(scope="module")
def made():
    """The libraries that make and convert the models; they take seconds to import."""
    from tests.unit.logic.serving.onnx import converters  # noqa: PLC0415

    return converters


def run(content, **inputs):
    """Return the outputs by name, and the notes; they come from a session that has only tensors."""
    session = onnxruntime.InferenceSession(with_tensors_only(content), providers=["CPUExecutionProvider"])
    ends = [*session.get_inputs(), *session.get_outputs()]
    assert all(end.type.startswith("tensor(") for end in ends)
    names = [output.name for output in session.get_outputs()]
    notes = session.get_modelmeta().custom_metadata_map
    return dict(zip(names, session.run(None, inputs), strict=True)), notes


@pytest.mark.slow
def test_a_classifier_of_scikit_learn_gives_a_table_of_probabilities(made):
    model = made.LogisticRegression(max_iter=500).fit(made.FLOWERS, NAMES[made.KINDS])
    found, notes = run(made.skl2onnx.to_onnx(model, made.FLOWERS[:1]).SerializeToString(), X=THREE)
    assert found["output_label"].tolist() == model.predict(THREE).tolist()
    np.testing.assert_allclose(found["output_probability"], model.predict_proba(THREE), atol=1e-5)
    assert json.loads(notes["labels"]) == model.classes_.tolist()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Option zipmap is ignored")
def test_several_classifiers_in_one_model_have_an_output_each(made):
    both = np.stack([made.KINDS, made.KINDS == 1], axis=1)
    model = made.MultiOutputClassifier(made.LogisticRegression(max_iter=500)).fit(made.FLOWERS, both)
    found, _ = run(made.skl2onnx.to_onnx(model, made.FLOWERS[:1]).SerializeToString(), X=THREE)
    for number, expected in enumerate(model.predict_proba(THREE)):
        np.testing.assert_allclose(found[f"probabilities_{number}"], expected, atol=1e-5)


@pytest.mark.slow
def test_a_text_classifier_works_without_english_locales(made):
    texts = ["school closed", "museum open", "closed", "open"]
    model = made.make_pipeline(made.CountVectorizer(), made.LogisticRegression()).fit(texts, ["no", "yes"] * 2)
    types = [("text", made.data_types.StringTensorType([None, 1]))]
    content = made.skl2onnx.convert_sklearn(model, initial_types=types).SerializeToString()
    asked = ["SCHOOL Closed", "Museum"]
    found, _ = run(content, text=np.array(asked, dtype=object).reshape(-1, 1))
    np.testing.assert_allclose(found["output_probability"], model.predict_proba(asked), atol=1e-5)


def test_all_letters_get_lower_case():
    content = onnx_text(
        'g (string[N] x) => (string[N] y) { y = StringNormalizer<case_change_action="LOWER", is_case_sensitive=0>(x) }'
    )
    found, _ = run(content, x=np.array(["ÉCOLE Ü", "ЖЩ"], dtype=object))
    assert found["y"].tolist() == ["école ü", "жщ"]


def test_a_dictionary_as_input_becomes_a_table(made):
    rows = [{"age": 3.0, "size": 1.0}, {"size": 4.0, "weight": 2.0}]
    model = made.make_pipeline(made.DictVectorizer(sparse=False), made.LogisticRegression()).fit(rows, [7, 9])
    types = made.data_types.DictionaryType(made.data_types.StringTensorType([1]), made.data_types.FloatTensorType([1]))
    converted = made.skl2onnx.convert_sklearn(model, initial_types=[("x", types)])
    table = np.array([[3, 1, 0], [0, 4, 2]], dtype=np.float32)
    found, notes = run(converted.SerializeToString(), x=table)
    np.testing.assert_allclose(found["output_probability"], model.predict_proba(rows), atol=1e-5)
    assert json.loads(notes["columns of x"]) == ["age", "size", "weight"]
    assert json.loads(notes["labels"]) == [7, 9]


@pytest.mark.slow
def test_a_classifier_of_lightgbm_gives_a_table_of_probabilities(made):
    model = made.lightgbm.LGBMClassifier(n_estimators=3, verbose=-1, n_jobs=1).fit(made.FLOWERS, made.KINDS)
    types = [("x", made.onnxmltools_types.FloatTensorType([None, 4]))]
    converted = made.onnxmltools.convert_lightgbm(model, initial_types=types)
    found, notes = run(converted.SerializeToString(), x=THREE)
    np.testing.assert_allclose(found["probabilities"], model.predict_proba(THREE), atol=1e-5)
    assert found["label"].tolist() == [0, 1, 2]
    declared = onnx.load_model_from_string(with_tensors_only(converted.SerializeToString()))
    assert len(declared.graph.output[0].type.tensor_type.shape.dim) == 1
    assert not declared.graph.output[0].type.tensor_type.shape.dim[0].dim_value
    assert json.loads(notes["labels"]) == [0, 1, 2]


def test_a_classifier_of_catboost_gives_a_table_of_probabilities():
    found, notes = run((RECORDED / "catboost.onnx").read_bytes(), features=THREE)
    expected = [
        [0.8472261705176771, 0.08140726292700962, 0.07136656655531316],
        [0.18288661428415895, 0.7023304037400776, 0.11478298197576342],
        [0.07170316248101316, 0.10004063185226768, 0.8282562056667192],
    ]
    np.testing.assert_allclose(found["probabilities"], expected, atol=1e-6)
    assert found["label"].tolist() == json.loads(notes["labels"]) == NAMES.tolist()


def test_a_classifier_of_xgboost_needs_no_change():
    content = (RECORDED / "xgboost.onnx").read_bytes()
    assert with_tensors_only(content) is content
    expected = [
        [0.6092886924743652, 0.19630394876003265, 0.1944073885679245],
        [0.20346075296401978, 0.5929949879646301, 0.2035442292690277],
        [0.1962701827287674, 0.20999015867710114, 0.5937396287918091],
    ]
    np.testing.assert_allclose(run(content, x=THREE)[0]["probabilities"], expected, atol=1e-6)


def onnx_text(text):
    return parser.parse_model(f'<ir_version: 8, opset_import: ["" : 18]>\n{text}').SerializeToString()


def test_a_sequence_of_unknown_length_is_stacked():
    content = onnx_text("g (float[N, 2] x) => (seq(float[2]) y) { y = SplitToSequence<axis=0, keepdims=0>(x) }")
    given = np.arange(6, dtype=np.float32).reshape(3, 2)
    assert run(content, x=given)[0]["y"].tolist() == given.tolist()


def test_optional_values_are_unpacked():
    content = onnx_text(
        "g (optional(float[N]) x) => (optional(float[N]) y) { v = OptionalGetElement(x) w = Neg(v) y = Optional(w) }"
    )
    given = np.array([1.0, 2.0], dtype=np.float32)
    assert run(content, x=given)[0]["y"].tolist() == [-1.0, -2.0]


@pytest.mark.parametrize("content", [b"", b"no model", b"\x3a\x05graph"])
def test_what_is_no_onnx_file_stays_as_it_is(content):
    assert with_tensors_only(content) is content
