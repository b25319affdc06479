"""A function as a model, without its process."""

import json
import signal
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from agent.cli.models.typed_inputs import has_typed_inputs
from agent.foundation.errors import Busy, UsageError
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile, parse_bundle
from agent.logic.serving.error_responses import DeadlineExceeded
from agent.logic.serving.request import parse_request
from agent.workers.bundles.bundle_module import BundleModule
from agent.workers.python_models import code_model
from agent.workers.python_models.cancellation import Interruption
from agent.workers.python_models.code_model import CodeModel
from agent.workers.python_models.model_to_model_calls import ModelCallClient
from agent.workers.runtime.exceptions import LoadRefused, RunFailed
from agent.workers.runtime.smoke_tests import check_golden
from tests.tidy.examples import examples

Load = Callable[..., CodeModel]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    """Run a source; the timer signal is this process's own again afterwards."""
    before = signal.getsignal(signal.SIGALRM)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "own_code", raising=False)
    interruption = Interruption()

    def run(source: str, *, is_stored: bool = False) -> CodeModel:
        bundle = CodeBundle("serve.py", (SourceFile("serve.py", source.encode()),))
        bundle = parse_bundle(replace(bundle, has_typed_inputs=not is_stored and has_typed_inputs(bundle)).packed())
        module = BundleModule(bundle, tmp_path)
        return CodeModel(module, "m", "1", ModelCallClient(interruption.check), interruption)

    yield run
    signal.signal(signal.SIGALRM, before)


def ask(model: CodeModel, *outputs: dict[str, Any], **inputs: str) -> list[Any]:
    """Return the outputs, as they stand in JSON."""
    items = [{"name": name, "datatype": "BYTES", "shape": [1], "data": [text]} for name, text in inputs.items()]
    body = json.dumps({"inputs": items, "outputs": list(outputs)}).encode()
    request = parse_request(body, None, model.signature)
    (found,) = model.answers(model.arguments(request, memoryview(body)))
    return [output.tolist() for output in model.outputs(found, request.outputs)]


def test_classes_come_from_scores_by_label_or_in_rows(load: Load) -> None:
    """As ``ensemble_image_client.py`` of Triton's clients reads them: a row for each image."""
    wanted = {"name": "output", "parameters": {"classification": 2}}
    model = load("def answer(text: str) -> dict[str, float]: return dict(cat=0.2, dog=0.5, eel=0.3)")
    assert ask(model, wanted, text="a") == [[["0.500000:1:dog", "0.300000:2:eel"]]]
    assert json.loads(ask(model, text="a")[0][0])["cat"] == 0.2
    model = load("import numpy as np\ndef answer(text: str) -> np.ndarray: return np.float32([1, 3])")
    assert ask(model, wanted, text="a") == [[["3.000000:1", "1.000000:0"]]]
    with pytest.raises(UsageError, match="'output' has no classes"):
        ask(load("def answer(text: str) -> str: return text"), wanted, text="a")


def test_a_typed_dict_gives_several_outputs(load: Load) -> None:
    model = load("""
from typing import TypedDict

class Found(TypedDict):
    word: str
    size: int

def answer(text: str) -> Found:
    return {"word": text} if text == "short" else {"word": text, "size": len(text)}
""")
    assert ask(model, text="one") == [["one"], ["3"]]
    assert ask(model, {"name": "size"}, text="one") == [["3"]]
    with pytest.raises(RunFailed, match="returned something other than it declares; it lacks 'size'"):
        ask(model, text="short")


def test_arrays_may_be_kept_and_changed(load: Load) -> None:
    """The slot from which they come is used again."""
    model = load("""
import numpy as np
kept = []
def answer(x: np.ndarray) -> np.ndarray:
    kept.append(x)
    x += 1
    return kept[0]
""")
    for number, found in ((1.0, 2.0), (5.0, 2.0)):
        header = {"name": "x", "datatype": "FP32", "shape": [1], "parameters": {"binary_data_size": 4}}
        text = json.dumps({"inputs": [header]}).encode()
        text += b" " * (-len(text) % 4)
        body = text + np.float32(number).tobytes()
        request = parse_request(body, len(text), model.signature)
        (answer,) = model.answers(model.arguments(request, memoryview(body)))
        assert answer.tolist() == [found]


@pytest.mark.parametrize(
    ("source", "text"),
    [
        ("x = 1", r"serve.py defines no function answer; define it, such as def answer\("),
        ("def answer(*words): ...", r"serve.py: answer has a parameter \*words"),
        ("import nothing_there", "fails at serve.py:1; ModuleNotFoundError: No module named"),
        ("def answer(:", "fails at serve.py:1; SyntaxError"),
        ("raise SystemExit(3)", "fails at serve.py:1; SystemExit: 3"),
    ],
)
def test_code_that_cannot_serve_is_refused(load: Load, source: str, text: str) -> None:
    with pytest.raises(LoadRefused, match=text):
        load(source, is_stored=True)


def test_code_that_never_ends_loading_is_refused(load: Load, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(code_model, "LOAD_S_MAX", 0.1)
    with pytest.raises(LoadRefused, match=r"does not end within 0\.1 s"):
        load("while True: pass")


def test_code_that_catches_its_interruption_is_interrupted_again(load: Load, virtual_clock, monkeypatch) -> None:
    monkeypatch.setattr("builtins.pass_time", virtual_clock.advance, raising=False)
    model = load("""
import threading
caught = []
def answer(text: str) -> str:
    while len(caught) < 2:
        try:
            pass_time(1); threading.Event().wait(10)
        except BaseException as error:
            caught.append(error)
    while True: pass
""")
    model._interruption.begin(time.monotonic() + 0.05)
    with pytest.raises(DeadlineExceeded, match=r"code of model 'm' ran at serve\.py:10"):
        ask(model, text="a")


def test_golden_questions_compare_json_by_value(load: Load) -> None:
    model = load("def answer(text: str) -> dict: return {'score': 0.50001, 'all': [text, True]}")

    def golden(expected: str) -> str:
        tensor = {"datatype": "BYTES", "shape": [1]}
        given, wanted = {"name": "text", "data": ["a"]}, {"name": "output", "data": [expected]}
        return json.dumps({"inputs": [tensor | given], "outputs": [tensor | wanted]})

    check_golden(model, golden('{"all": ["a", true], "score": 0.5}'))
    assert model.service_us > 0
    failing = load("def answer(text: str) -> dict: raise OSError('no weights')")
    with pytest.raises(LoadRefused, match=r"failed at serve.py:1: OSError; no weights"):
        check_golden(failing, golden("{}"))
    refusing = load("def answer(text: str) -> dict: raise ValueError('too short')")
    with pytest.raises(LoadRefused, match=r"code of model 'm' refuses it; too short"):
        check_golden(refusing, golden("{}"))
    for wrong in ('{"all": ["a", 1], "score": 0.5}', '{"all": ["a", true], "score": 0.6}', "[]"):
        with pytest.raises(LoadRefused, match="output 'output' is "):
            check_golden(model, golden(wrong))


def test_code_refuses_inputs_by_raising_value_errors(load: Load) -> None:
    """One that a library or a built-in function raises is a fault of the code."""
    model = load("""
import base64
def answer(text: str) -> str:
    if text == "refused":
        raise ValueError("write something else")
    return str(int(text) if text == "int" else base64.b64decode(text, validate=True))
""")
    with pytest.raises(UsageError, match=r"^write something else$"):
        ask(model, text="refused")
    for text in ("int", "???"):
        with pytest.raises(RunFailed, match=r"failed at serve.py:6: \w*Error$"):
            ask(model, text=text)


TYPES = """
import datetime, decimal, enum
from collections.abc import Sequence
from typing import Annotated, Literal, TypedDict
Size = enum.Enum("Size", {"S": "small"})
Visit = TypedDict("Visit", {"day": datetime.date})
"""


def declare(annotation: str, head: str = TYPES) -> str:
    return f"{head}\ndef answer(x: {annotation}) -> str: return repr(x)"


@pytest.mark.parametrize(
    ("annotation", "sent", "received", "unfit"),
    [
        ("datetime.date", "2024-12-31", "datetime.date(2024, 12, 31)", ["31.12.2024", 3, None]),
        ("list[int]", [1, 2], "[1, 2]", [["1"], [1.5], [True], [None]]),
        ("Sequence[float | None]", [1.5, None], "[1.5, None]", ["12", ["1"]]),
        ("tuple[str, int]", ["a", 1], "('a', 1)", [["a"], [1, "a"]]),
        ("Annotated[set, 'tags']", [1, 1], "{1}", [[[1]]]),
        ("Literal['a', 1]", 1, "1", ["b", True]),
        ("dict[str, Size]", {"a": "small"}, "{'a': <Size.S: 'small'>}", [{"a": "S"}]),
        ("Visit", {"day": "2024-12-31"}, "{'day': datetime.date(2024, 12, 31)}", [{}]),
        ("Size | None", None, "None", [1]),
    ],
)
def test_a_parameter_gets_its_declared_type(load: Load, annotation: str, sent: Any, received: str, unfit: Any) -> None:
    model = load(declare(annotation))
    assert ask(model, x=json.dumps(sent)) == [[received]]
    for value in unfit:
        with pytest.raises(UsageError, match="input 'x'"):
            ask(model, x=json.dumps(value))


@pytest.mark.parametrize("annotation", ["decimal.Decimal", "list[bytes]", "dict[int, str]"])
def test_a_type_that_json_cannot_give_is_refused_except_in_a_stored_version(load: Load, annotation: str) -> None:
    with pytest.raises(LoadRefused, match=r"parameter x cannot get its type.*remove the annotation"):
        load(declare(annotation))
    assert ask(load(declare(annotation), is_stored=True), x="null") == [["None"]]


def test_plain_annotations_leave_a_bundle_as_older_sites_take_it() -> None:
    source = b"def answer(a, b: int | None, c: PIL.Image.Image, d: NDArray[np.uint8], models: Models) -> Table: ..."
    assert not has_typed_inputs(CodeBundle("serve.py", (SourceFile("serve.py", source),)))
    assert has_typed_inputs(CodeBundle("serve.py", (SourceFile("serve.py", b"from other import answer"),)))


@pytest.mark.system
def test_pandas_types_keep_long_integers_and_a_stored_version_gets_json(load: Load) -> None:
    head = "import pandas as pd\ndef answer(rows: pd.DataFrame, weights: pd.Series):\n"
    inputs = {"rows": json.dumps([{"a": 2**53 + 1}, {"b": 2}]), "weights": "[1, 2]"}
    (found,) = ask(load(f"{head}    return [len(rows.columns), rows.a[0], weights * 2]"), **inputs)
    assert json.loads(found[0]) == [2, 2**53 + 1, [2, 4]]
    (found,) = ask(load(f"{head}    return weights * 2", is_stored=True), **inputs)
    assert json.loads(found[0]) == [1, 2, 1, 2]


@pytest.mark.system
def test_the_manuals_function_for_tables_takes_a_record_and_refuses_what_is_no_table(load: Load) -> None:
    blocks = (block for block in examples() if block.page == "docs/publish/python-models.md")
    model = load(next(block.text for block in blocks if "pd.DataFrame" in block.text))
    for table in ({"a": 3}, [{"a": 3}], {"a": [3]}):
        assert json.loads(ask(model, rows=json.dumps(table))[0][0]) == [{"a": 3, "doubled": 6}]
    for other in (5, "text", None, [1, 2], [{"a": 1}, 2], {"a": [1], "b": []}, {"b": 1}, {"a": "x"}, [{"a": [1]}]):
        with pytest.raises(UsageError, match="a table"):
            ask(model, rows=json.dumps(other))


def test_the_package_that_code_lacks_is_to_be_installed(load: Load) -> None:
    with pytest.raises(LoadRefused, match=r"No module named 'nowhere'; name its package in requirements\.txt"):
        load("import nowhere")
    with pytest.raises(LoadRefused, match=r"'PIL\.nowhere'; run "):  # a model cannot bring its own Pillow
        load("import PIL.nowhere")


def test_clients_learn_which_model_the_code_did_not_find(load: Load) -> None:
    """The text of another failure may contain data."""
    model = load("""
from agent.workers.python_models.model_to_model_calls import ModelCallFailed
def answer(text: str) -> str:
    raise ModelCallFailed(f"model 'b': {text}", 404 if text == "unknown" else 400)
""")
    with pytest.raises(RunFailed, match=r"failed at serve\.py:4: model 'b': unknown$"):
        ask(model, text="unknown")
    with pytest.raises(RunFailed, match=r"failed at serve\.py:4: ModelCallFailed$"):
        ask(model, text="private")


def test_the_log_shows_the_lines_of_the_code_only(load: Load, capsys: pytest.CaptureFixture[str]) -> None:
    model = load("""
def answer(text: str, models) -> str:
    if text == "file":
        raise PermissionError(13, "Permission denied")
    return models.other() if text == "call" else 5
""")
    with pytest.raises(Busy):
        ask(model, text="call")
    lines = capsys.readouterr().err.splitlines()
    assert [line.split(",")[1] for line in lines if "File" in line] == [" line 5"]
    with pytest.raises(RunFailed):
        ask(model, text="file")
    assert "has no network, starts no programs" in capsys.readouterr().err
    with pytest.raises(RunFailed):
        ask(model, text="number")
    assert capsys.readouterr().err.endswith("than it declares: expected str, given int\n")


def test_the_models_of_an_answered_request_are_not_called_for_the_next(load: Load) -> None:
    """That one may have another residency label."""
    model = load("""
kept = []
def answer(text: str, models) -> str:
    kept.append(models)
    try:
        kept[0].other(x=1)
    except RuntimeError as error:
        return str(error)
""")
    assert ask(model, text="a") == [["no gateway runs at this site"]]
    ((second,),) = ask(model, text="b")
    assert "for a request that has ended" in second
