"""``agent.drivers.model_files.non_onnx_file_detection``: files of other frameworks that people push by mistake."""

import io
import struct
import zipfile
import zlib

import numpy as np
import pytest
from onnx import TensorProto, helper

from agent.drivers.model_files.non_onnx_file_detection import advice, wrong_file_type, wrong_folder_type


def onnx_file():
    value = helper.make_tensor_value_info("x", TensorProto.FLOAT, [1])
    other = helper.make_tensor_value_info("y", TensorProto.FLOAT, [1])
    graph = helper.make_graph([helper.make_node("Relu", ["x"], ["y"])], "g", [value], [other])
    return helper.make_model(graph).SerializeToString()


def zipped(*names):
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        for name in names:
            archive.writestr(name, b"content")
    return file.getvalue()


def torch_file(**options):
    torch = pytest.importorskip("torch")
    file = io.BytesIO()
    torch.save({"weight": torch.zeros(3)}, file, **options)
    return file.getvalue()


def scikit_learn():
    import joblib  # noqa: PLC0415, TID251 - what a user might bring
    from sklearn.linear_model import LogisticRegression  # noqa: PLC0415

    file = io.BytesIO()
    joblib.dump(LogisticRegression(), file)
    return file.getvalue()


def arrays():
    file = io.BytesIO()
    np.savez(file, a=np.zeros(3))
    return file.getvalue()


GRAPH_DEF = b"\x0a\x1d\x0a\x01x\x12\x0bPlaceholder*\x0b\x0a\x05dtype\x12\x02\x30\x01"
SAVED_MODEL = b"\x08\x01\x12\x20\x0a\x1e\x22\x05serve2\x062.16.1"


@pytest.mark.parametrize(
    ("make", "kind"),
    [
        (torch_file, "a PyTorch file"),
        (lambda: torch_file(_use_new_zipfile_serialization=False), "a PyTorch file"),
        (lambda: torch_file()[:200], "the beginning of a ZIP or PyTorch file"),
        (lambda: zipped("m/data.pkl", "m/constants.pkl"), "a TorchScript file"),
        (lambda: zipped("a/readme.txt", "a/model.onnx"), "a ZIP file with a/model.onnx inside"),
        (lambda: zipped("m/data/weights/weight_0", "m/archive_format"), "a PyTorch program"),
        (lambda: zipped("notes.txt"), "a ZIP file"),
        (zipped, "a ZIP file"),
        (lambda: zipped("config.json", "model.weights.h5"), "a Keras file"),
        (arrays, "a file of NumPy arrays"),
        pytest.param(scikit_learn, "a scikit-learn model", marks=pytest.mark.slow),
        pytest.param(lambda: zlib.compress(scikit_learn()), "a scikit-learn model", marks=pytest.mark.slow),
        (lambda: b"\x80\x04]\x94K\x01a.", "a Python pickle"),
        (lambda: b"(dp0\nVa\np1\nI1\ns.", "a Python pickle"),
        (lambda: b"cpathlib\nPosixPath\np0\n(Va\np1\ntp2\nRp3\n.", "a Python pickle"),
        (lambda: b"version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 9\n", "a Git LFS"),
        (lambda: b"\x89HDF\r\n\x1a\n" + bytes(64), "an HDF5 file"),
        (lambda: struct.pack("<Q", 60) + b'{"w":{"dtype":"F32"}}' + bytes(9), "a safetensors file"),
        (lambda: b"GGUF\x03\0\0\0", "a GGUF file"),
        (lambda: b"\x1c\0\0\0TFL3" + bytes(64), "a TensorFlow Lite model"),
        (lambda: b"\n\n<!DOCTYPE html><html><body>Sign in</body></html>", "a web page"),
        (lambda: b'{"error": "not found"}', "a text that begins"),
        (lambda: b"import torch\n", "a text that begins 'import torch'"),
        ("größe\n".encode, "a text that begins"),
        (lambda: bytes(9000), "a file of zero bytes"),
        (lambda: b"\x1f\x8b" + zlib.compress(b"x"), "a gzip archive"),
        (lambda: GRAPH_DEF, "a frozen TensorFlow graph"),
        (lambda: SAVED_MODEL, "the graph of a TensorFlow SavedModel"),
    ],
)
def test_a_known_kind_is_named_with_a_way_out(make, kind):
    found = wrong_file_type(io.BytesIO(make()))
    assert found is not None
    assert found.kind.startswith(kind)
    assert found.mend


def test_an_onnx_file_whole_or_cut_off_and_bytes_of_no_known_kind_are_left_to_the_runtime():
    assert wrong_file_type(io.BytesIO(onnx_file())) is None
    assert wrong_file_type(io.BytesIO(onnx_file()[:20])) is None
    assert wrong_file_type(io.BytesIO(b"\xfe\x01\x02")) is None


def test_a_folder_is_named_by_what_is_in_it(tmp_path):
    assert wrong_folder_type(tmp_path) is None
    for file, kind in (
        ("config.json", "Hugging Face"),
        ("1/model.onnx", "an ONNX file"),
        ("b.onnx", "an ONNX file"),
        ("a.onnx", "2 ONNX files"),
        ("saved_model.pb", "SavedModel"),
    ):
        (tmp_path / file).parent.mkdir(exist_ok=True)
        (tmp_path / file).touch()
        found = wrong_folder_type(tmp_path)
        assert found is not None
        assert kind in found.kind


@pytest.mark.parametrize(
    ("architecture", "told"),
    [("LlamaForCausalLM", "without .safetensors files"), ("T5ForConditionalGeneration", "T5For")],
)
def test_a_language_model_that_cannot_be_converted_is_told_why(tmp_path, architecture, told):
    (tmp_path / "config.json").write_text(f'{{"architectures": ["{architecture}"]}}')
    assert told in wrong_folder_type(tmp_path).kind


@pytest.mark.parametrize(
    ("refusal", "told"),
    [
        ("Unsupported model IR version: 99, max supported IR version: 13", "model.ir_version = 13"),
        (
            "Opset 99 is under development and so on. Current official support for domain ai.onnx is till opset 26.",
            "opset_version=26",
        ),
        ("Fatal error: my.ops:MyOp(-1) is not a registered function/op", "custom operator"),
        ("Error No Op registered for Nope with domain_version of 17", "custom operator"),
        ("seq(tensor(float))", "ConcatFromSequence"),
        ("anything else", ""),
    ],
)
def test_a_refusal_comes_with_what_helps(refusal, told):
    found = advice(refusal)
    assert told in found
    assert bool(told) == bool(found)
