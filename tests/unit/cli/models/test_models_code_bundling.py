"""The bundle of a model that is Python code."""

import pytest

from agent.cli.models.code_bundling import bundled, is_code
from agent.foundation.errors import UsageError

SOURCE = "def answer(text: str) -> str:\n    return text\n"


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "serve.py").write_text(SOURCE)
    (tmp_path / "tools.py").write_text("WIDTH = 3\n")
    return tmp_path


def refused(path):
    with pytest.raises(UsageError) as caught:
        bundled(path)
    return str(caught.value)


def test_a_folder_is_a_bundle_with_the_packages_that_it_needs(folder):
    (folder / "requirements.txt").write_text("# for arrays\nnumpy>=2  # new\n\npillow==12.0.0\n")
    found = bundled(folder)
    assert (found.main, found.needs) == ("serve.py", ("numpy>=2", "pillow==12.0.0"))
    assert [file.path for file in found.files] == ["requirements.txt", "serve.py", "tools.py"]
    alone = bundled(folder / "serve.py")
    assert [file.path for file in alone.files] == ["serve.py"]


def test_what_does_not_belong_there_is_refused_with_advice(folder):
    (folder / "requirements.txt").write_text("numpy\n-r more.txt\n")
    assert "requirements.txt, line 2" in refused(folder)
    (folder / "requirements.txt").unlink()
    (folder / "det-v2.onnx").write_bytes(b"\x08\x09")
    assert "the code calls it as models.det_v2(...)" in refused(folder)
    (folder / "det-v2.onnx").rename(folder / "det.pt")
    assert "call it in the code as models.NAME" in refused(folder)
    (folder / "det.pt").unlink()
    (folder / "serve.py").write_text("def run(): ...\n")
    assert "defines no function answer" in refused(folder)
    (folder / "serve.py").write_text("def answer(:\n")
    assert "serve.py, line 1" in refused(folder)


def test_data_beside_the_code_is_refused_but_a_saved_model_is_not(folder):
    (folder / "trees.json").write_text('{"learner": {}}')
    (folder / "customers.json").write_text('[{"name": "Erika"}]')
    assert "files that are no code: customers.json;" in refused(folder)
    (folder / "MANIFEST.in").write_text("exclude customers.json")
    assert [file.path for file in bundled(folder).files] == ["serve.py", "tools.py", "trees.json"]


def test_an_exported_model_with_a_script_beside_it_is_no_code(folder):
    assert is_code(folder)
    assert is_code(folder / "serve.py")
    (folder / "m.onnx").write_bytes(b"\x08\x09")
    assert is_code(folder), "it defines answer"
    (folder / "serve.py").write_text("import torch\n")
    assert not is_code(folder)
    assert not is_code(folder / "m.onnx")
