"""What a model gets of each row, with the real readers and conversions, and a function in the worker's place."""

import json
import struct
from dataclasses import replace
from pathlib import Path

import pytest

from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import Signature, TensorSpec
from agent.logic.serving.named.model_names import NOTE, Column, ModelNames, Prediction, Term
from agent.logic.serving.python_function_signature import kinds_of
from agent.logic.training.trainer_messages import LocalData
from agent.wire.catalog_documents import Rollout
from agent.wire.data_minimum import Minimum
from agent.workers.accuracy.errors import RowFailed, Unmeasurable
from agent.workers.accuracy.held_out_rows import HeldOutRows
from agent.workers.accuracy.measurement import measure
from agent.workers.accuracy.model_link import ModelLink

ROW = "123456789012;1,5;;Rome;1\n"


class Recorder(ModelLink):
    """An ONNX model that answers with class 1, and keeps the inputs of the last request."""

    def __init__(self, fails_every: int = 0, **inputs: tuple[str, tuple[int, ...]]) -> None:
        specs = (TensorSpec(name, DATATYPES[kind], shape) for name, (kind, shape) in inputs.items())
        output = TensorSpec("scores", DATATYPES["FP32"], (-1, 2))
        self.signature = Signature("m", "1", tuple(specs), (output,))
        self.kinds, self.asked, self._fails_every = kinds_of(self.signature), 0, fails_every

    def infer(self, body: bytes, json_bytes: int | None) -> list[tuple[bytes, int | None]]:
        self.asked += 1
        if self._fails_every and not self.asked % self._fails_every:
            raise RowFailed("status 500: Rome")
        inputs = json.loads(body[:json_bytes])["inputs"]
        self.given = {tensor["name"]: json.dumps(tensor["data"]) for tensor in inputs}
        rows = inputs[0]["shape"][0]
        output = {"name": "scores", "shape": [rows, 2], "data": [0.0, 1.0] * rows}
        return [(json.dumps({"outputs": [output]}).encode(), None)]


@pytest.fixture
def data(tmp_path: Path) -> LocalData:
    unlabelled = "1;2,5;3;Oslo;\n" * 20
    (tmp_path / "rows.csv").write_text("Patient;dose;age;city;Ill\n" + unlabelled + ROW * 80)
    return LocalData(str(tmp_path / "rows.csv"), holdout=0.5)


def test_inputs_get_the_columns_of_their_names_with_all_digits(data: LocalData):
    one = (-1, 1)
    model = Recorder(PATIENT=("INT64", one), dose=("FP32", one), age=("FP32", one), city=("BYTES", one))
    found = measure(data, Rollout(target="ILL"), [model])
    assert model.given == {"PATIENT": "[[123456789012]]", "dose": "[[1.5]]", "age": "[[NaN]]", "city": '[["Rome"]]'}
    assert 30 < found.rows == found.right < 50, "rows without a target are left out"


def test_codes_stay_texts_and_dates_are_days_in_a_tensor_and_iso_elsewhere(tmp_path: Path):
    (tmp_path / "rows.csv").write_text("icd,seen,ill\n" + "038.90,31.12.1970,1\n" * 4)
    data, model = (LocalData(str(tmp_path / "rows.csv")), Recorder(icd=("BYTES", (-1,)), seen=("FP32", (-1,))))
    measure(data, Rollout(target="ill"), [model])
    assert model.given == {"icd": '["038.90"]', "seen": "[364]"}
    assert HeldOutRows(data, "ill").cell("seen", 0) == "1970-12-31"


@pytest.mark.parametrize("batch", [-1, 1, 3])
def test_one_tensor_gets_the_columns_in_the_order_given(data: LocalData, batch: int):
    model = Recorder(x=("FP32", (batch, 2)))
    found = measure(data, Rollout(target="ill", inputs=("dose", "age")), [model])
    assert model.given["x"] == f"[{', '.join(['[1.5, NaN]'] * max(1, batch))}]"
    assert found.rows == found.right


def test_a_trained_model_gets_the_columns_that_it_names(tmp_path: Path):
    (tmp_path / "rows.csv").write_text("day;dose;note;ill\n" + "14.01.1970;1,5;a;yes\n" * 40)
    names = ModelNames(
        (Column("dose", "number"), Column("day", "date")),
        Prediction(0, ("no", "yes"), is_logits=True),
        {"x": (Term("dose", 2), Term("day"))},
    )

    class Trained(Recorder):
        def infer(self, body, json_bytes):
            assert struct.unpack("<2f", body[json_bytes:]) == (3, 13)
            return [(b'{"outputs": [{"name": "scores", "shape": [1, 2], "data": [0, 1]}]}', None)]

    model = Trained(x=("FP32", (-1, 2)))
    model.signature = replace(model.signature, notes=((NOTE, names.written()),))
    found = measure(LocalData(str(tmp_path / "rows.csv"), holdout=0.5), Rollout(target="ill"), [model])
    assert found.rows == found.right > 0


def test_rows_that_fail_are_wrong_and_only_the_log_says_why(data: LocalData, capsys):
    found = measure(data, Rollout(target="ill"), [Recorder(2, dose=("FP32", (-1, 1)))])
    assert found.rows - found.right == found.failed == found.rows // 2
    assert capsys.readouterr().err.count("Rome") == 3
    with pytest.raises(Unmeasurable, match=r"^it responds to the rows with errors$"):
        measure(data, Rollout(target="ill"), [Recorder(1, dose=("FP32", (-1, 1)))])


@pytest.mark.parametrize(
    ("terms", "inputs", "saying"),
    [
        (Rollout(target="well"), ["x"], "no column 'well'"),
        (Rollout(target="ill"), ["x"], "the order of its columns is not known"),
        (Rollout(target="ill", inputs=("size",)), ["x"], "no column 'size'"),
        (Rollout(target="ill"), ["dose", "size"], "it takes size"),
        (Rollout(target="ill"), ["dose", "ill"], "it takes ill"),
        (Rollout(target="ill", answer_field="risk"), ["dose"], "no field 'risk'"),
        (Rollout(target="city"), ["dose"], "the data have names"),
    ],
)
def test_nothing_is_guessed(data: LocalData, terms: Rollout, inputs: list[str], saying: str):
    with pytest.raises(Unmeasurable, match=saying):
        measure(data, terms, [Recorder(**dict.fromkeys(inputs, ("FP32", (-1, 1))))])


@pytest.mark.parametrize(
    ("enough", "too_many"), [(Minimum(rows=30), Minimum(rows=50)), (Minimum(0, 1, "patient"), Minimum(0, 2, "patient"))]
)
def test_only_rows_that_the_model_is_asked_about_count_for_the_minimum(data, enough, too_many):
    """Fifty rows of two patients are held out, but one patient's have no target."""
    model = Recorder(dose=("FP32", (-1, 1)))
    with pytest.raises(Unmeasurable, match="less data than"):
        measure(replace(data, minimum=too_many), Rollout(target="ill"), [model])
    assert model.asked == 0
    assert measure(replace(data, minimum=enough), Rollout(target="ill"), [model]).rows
