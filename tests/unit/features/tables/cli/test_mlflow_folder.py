"""Folders that MLflow has written are served like the models in them, or refused with the way to save them."""

import mlflow
import numpy as np
import pandas as pd
import pytest
from catboost import CatBoostRegressor
from lightgbm import LGBMRegressor
from mlflow.models import infer_signature
from scipy import sparse
from sklearn.compose import make_column_transformer
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from skops.io import dumps, get_untrusted_types
from threadpoolctl import threadpool_limits
from xgboost import XGBRegressor

from agent.cli.models.formats.task_options import TaskOptions
from agent.cli.models.push_options import PushOptions
from agent.drivers.model_files.table_file_detection import table_library
from agent.features.pipelines.cli.pipeline_conversion import fitting_tasks
from agent.features.tables.cli.mlflow_folder import is_mlflow_folder, unwrap_mlflow
from agent.features.tables.cli.table_options import TablePushOptions
from agent.features.tables.workers.decision import decide
from agent.features.tables.workers.options import TableOptions
from agent.features.tables.workers.sample_files import read_sample
from agent.features.tables.workers.saved_models import load
from agent.foundation.errors import UsageError
from tests.served_tables import Served

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
random = np.random.default_rng(0)
NUMBERS = pd.DataFrame(random.integers(0, 9, (200, 2)) / 10, columns=["body mass", "age"])
ROWS = NUMBERS.assign(city=random.choice(["Oslo", "007"], 200))
TARGET = np.sin(20 * NUMBERS["body mass"]) + NUMBERS.age + (ROWS.city == "Oslo")
XGB = {"n_estimators": 4, "n_jobs": 1}
LGB = {**XGB, "verbose": -1}
ENCODER = make_column_transformer((OneHotEncoder(), ["city"]), remainder="passthrough")


@pytest.fixture(autouse=True)
def offline(monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")


@pytest.fixture(autouse=True)
def one_thread():
    with threadpool_limits(1):
        yield


@pytest.fixture
def save(tmp_path):
    def save_folder(flavor, model, **options):
        if flavor in ("sklearn", "lightgbm") and options.setdefault("serialization_format", "skops") == "skops":
            options["skops_trusted_types"] = get_untrusted_types(data=dumps(model))
        getattr(mlflow, flavor).save_model(model, str(tmp_path / "model"), **{"pip_requirements": [], **options})
        assert is_mlflow_folder(tmp_path / "model")
        return PushOptions(file=tmp_path / "model", name="m")

    return save_folder


def serve(args):
    with unwrap_mlflow(args) as unwrapped:
        model = load(table_library(unwrapped.file), unwrapped.file.read_bytes())
        own = unwrapped.get(TablePushOptions)
        sample = read_sample(own.rows, None) if own.rows else None
        missing = np.nan if table_library(unwrapped.file) == "xgboost" else None  # no folder records it
        options = TableOptions(columns=own.columns or (), types=own.types or (), missing=missing)
        return Served(model, decide(model, sample, options))


CASES = {
    "categories": ("sklearn", make_pipeline(ENCODER, Ridge()), ROWS.assign(city=ROWS.city.shift())),
    "float32": ("sklearn", make_pipeline(StandardScaler(), XGBRegressor(**XGB)), NUMBERS.astype("float32")),
    "array": ("sklearn", make_pipeline(StandardScaler(), XGBRegressor(**XGB)), NUMBERS.to_numpy("float32")),
    "texts": ("sklearn", make_pipeline(CountVectorizer(), Ridge()), ROWS.city.to_numpy(str)),
    "xgboost": ("xgboost", XGBRegressor(**XGB, enable_categorical=True), ROWS.astype({"city": "category"})),
    "lightgbm": ("lightgbm", LGBMRegressor(**LGB), ROWS.astype({"city": "category"})),
    "catboost": ("catboost", CatBoostRegressor(3, cat_features=[2], silent=True, allow_writing_files=False), ROWS),
}


def check_answers(args, asked, expected):
    np.testing.assert_allclose([answer["value"] for answer in serve(args).ask(asked)], expected, atol=1e-5)


@pytest.mark.parametrize("has_example", [True, False])
@pytest.mark.parametrize("case", CASES)
def test_a_folder_answers_as_its_model(case, has_example, save):
    flavor, model, rows = CASES[case]
    example = rows[:5] if has_example else None
    args = save(flavor, model.fit(rows, TARGET), signature=infer_signature(rows), input_example=example)
    asked = pd.DataFrame(rows).rename(columns={0: "text" if case == "texts" else "x0", 1: "x1"})
    check_answers(args, asked, model.predict(rows))
    with unwrap_mlflow(args) as unwrapped:
        assert bool(unwrapped.get(TablePushOptions).rows) == has_example


@pytest.mark.parametrize("form", [sparse.csr_matrix, sparse.csc_matrix])
def test_a_sparse_example_makes_zeros_missing(form, save):
    rows = form(NUMBERS)
    model = XGBRegressor(**XGB).fit(rows, TARGET)
    assert not np.allclose(model.predict(rows), model.predict(rows.toarray()))
    args = save("xgboost", model, input_example=rows[:5])
    check_answers(args, NUMBERS.set_axis(["x0", "x1"], axis=1), model.predict(rows))


def test_the_folder_gives_the_versions_that_the_file_lacks(save):
    model = make_pipeline(LGBMRegressor(**LGB)).fit(NUMBERS, TARGET)
    args = save("sklearn", model, pip_requirements=["lightgbm==4.1.0", "scikit-learn==1.0", "psutil==5.9"])
    with unwrap_mlflow(args) as unwrapped:
        assert unwrapped.get(TablePushOptions).saved_with == ("lightgbm==4.1.0",)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"serialization_format": "cloudpickle"}, r'pickle.*mlflow.sklearn.save_model.*="skops"'),
        ({"pyfunc_predict_fn": "score"}, "MLflow responds with 'score'"),
    ],
)
def test_what_cannot_be_served_is_refused(options, reason, save):
    with pytest.raises(UsageError, match=reason):
        serve(save("sklearn", Ridge().fit(NUMBERS, TARGET), **options))


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("model.skops", "../model.skops", "outside of"),
        ("model.skops", "other.skops", "lacks 'other.skops'"),
        ("flavors:", "flavors: [", "not as MLflow writes it"),
        ("  sklearn:", "  prophet:", "only the flavors python_function, prophet"),
        ("  sklearn:", "  pytorch:", "example=batch"),
    ],
)
def test_a_wrong_description_is_refused(old, new, reason, save):
    args = save("sklearn", Ridge().fit(NUMBERS, TARGET))
    description = args.file / "MLmodel"
    description.write_text(description.read_text().replace(old, new))
    with pytest.raises(UsageError, match=reason):
        serve(args)


def test_a_pipeline_of_transformers_becomes_one_folder(save, tmp_path, monkeypatch):
    from transformers import pipeline  # noqa: PLC0415 - takes seconds

    from tests.unit.workers.small_pipelines import TEXT, text_folder  # noqa: PLC0415

    monkeypatch.setattr(mlflow.transformers, "_fetch_model_card", lambda _: None)  # these two ask the hub
    monkeypatch.setattr(mlflow.transformers, "_write_license_information", lambda *_: None)
    original = pipeline("text-classification", str(text_folder(tmp_path / "original", "BertForSequenceClassification")))
    args = save("transformers", original, signature=infer_signature("text"))
    with unwrap_mlflow(args) as unwrapped:
        assert unwrapped.get(TaskOptions).task in fitting_tasks(unwrapped.file)
        assert pipeline(unwrapped.get(TaskOptions).task, str(unwrapped.file))(TEXT) == original(TEXT)
