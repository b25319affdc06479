"""Models of tables that their own library serves, at two real sites.

Each process takes seconds to import the libraries, so some pushes leave out the trial before their model is loaded.
"""

import json
import subprocess
import sys
import urllib.request

import lightgbm
import numpy as np
import pandas as pd
import psutil
import pytest
import skops.io
import tritonclient.grpc
import xgboost
from daemon_cluster import ROOT, that_met, wait_for
from page_deployment import deploy
from sklearn.ensemble import IsolationForest, RandomForestClassifier

from agent.cli.bundles.wheel_locking import cache_folder
from agent.client import Client, UsageError
from agent.daemon.models.worker_plan import find_worker
from agent.wire.model_kinds import LIBRARY
from tests.drawn_pipelines import draw
from tests.effort import only_first
from tests.older_tables import PACKAGES, VERSIONS, run_with
from tests.packaged_python import packaged_python
from tests.served_tables import ask_library, check_answers, list_records

pytestmark = [pytest.mark.process, pytest.mark.timeout(900), pytest.mark.filterwarnings("ignore")]

ROWS = pd.DataFrame(np.random.default_rng(0).normal(50, 9, (200, 2)), columns=["age", "Body Mass"])
ONE_PROCESS = "[serving.code]\nprocesses = 1\n"
SCRIPT = """
import json, sys
import numpy as np, pandas as pd
from sklearn.base import BaseEstimator, TransformerMixin
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer
from agent.client import Client

LENGTH_MAX = 9

class Features(TransformerMixin, BaseEstimator):
    def fit(self, rows, target=None):
        return self

    def transform(self, rows):
        return np.c_[rows.name.fillna("").str.len().clip(0, LENGTH_MAX), rows.seen.dt.day_of_week]

rows = pd.DataFrame({"name": ["Kowalczyk", None, "Li"], "seen": pd.date_range("2024-01-01", periods=3)})
model = make_pipeline(Features(), FunctionTransformer(lambda table: table**2), Ridge()).fit(rows, [1, 5, 2])
Client(sys.argv[1], quiet=True).push(model, "own", rows=rows, sites=["berlin", "paris"], no_check=True)
print(model.predict(pd.DataFrame({"name": ["Meyer"], "seen": pd.to_datetime(["2025-03-07"])}))[0])
"""
CODE = """
import skops.io
model = skops.io.load("model.skops", trusted=["sklearn.tree._tree.Tree"])
def answer(rows: list) -> list:
    return model.predict(rows).tolist()
"""


@pytest.fixture(scope="module")
def sites():
    with pytest.MonkeyPatch.context() as patch:
        # The web UI gets the wheels that earlier tests have fetched.
        patch.setenv("PIP_NO_INDEX", "1")
        patch.setenv("PIP_FIND_LINKS", str(cache_folder("wheels")))
        with that_met({"berlin": "DE", "paris": "FR"}, lambda site: site.configure(ONE_PROCESS)) as both:
            patch.undo()
            yield both


def ask(site, model, content):
    body = content if isinstance(content, bytes) else json.dumps(content).encode()
    with urllib.request.urlopen(f"http://{site.http}/v2/models/{model}/ask", body) as response:
        return json.load(response)


def push_file(site, path, name, *options):
    return Client(site.config).run("model push", path, *options, name=name, timeout=600)


def find_state(site, model):
    return next(row for row in site.json("status")["models"] if row["name"] == model)


def test_an_installed_library_needs_no_approval_and_takes_every_kind_of_request(sites):
    berlin, paris = sites
    model = IsolationForest(n_estimators=5, n_jobs=-1, random_state=0).fit(ROWS)
    skops.io.dump(model, path := berlin.folder / "odd.skops")
    pushed = push_file(berlin, path, "odd", "--sites", "paris")
    assert (pushed["runtime"], pushed["ready"], pushed["has_code"]) == ("library", True, False)
    assert pushed["unchecked"] == ["whether its answers are yours"]
    children = psutil.Process(paris.process.pid).children()
    (worker,) = (child for child in children if find_worker(LIBRARY) in child.cmdline())
    assert not any("libtorch" in part.path for part in worker.memory_maps()), "it would double the time and memory"
    for body in list_records(ROWS), ROWS.to_dict("list"), ROWS.to_csv(index=False).encode():
        check_answers(ask(berlin, "odd", body), ask_library(model, ROWS))
    scores = model.decision_function(ROWS).tolist()
    assert ask(paris, "odd", ROWS.to_numpy().tolist())["decision_function"] == scores
    tensor = tritonclient.grpc.InferInput("features", ROWS.shape, "FP64").set_data_from_numpy(ROWS.to_numpy())
    with tritonclient.grpc.InferenceServerClient(f"{berlin.host}:8001") as client:
        assert client.infer("odd", [tensor]).as_numpy("decision_function").tolist() == scores
        assert client.get_model_metadata("odd").platform == "library"
        assert client.get_model_config("odd").config.backend == "library"


def test_a_catalog_file_keeps_the_kind_and_the_files(sites, tmp_path):
    berlin = sites[0]
    (tmp_path / "catalog.toml").write_text(berlin.cli("get", "model").stdout.replace("odd:1", "copy:1"))
    berlin.cli("apply", str(tmp_path / "catalog.toml"))
    models = {row["name"]: row for row in berlin.get("/1/models")["models"]}
    for key in ("kind", "digest", "weights", "more_files"):
        assert models["copy"][key] == models["odd"][key]


def test_the_command_refuses_other_answers_and_names_the_option_that_helps(sites):
    berlin = sites[0]
    rows = ROWS.mask(ROWS > 60, -999)
    model = xgboost.XGBClassifier(n_estimators=5, missing=-999).fit(rows, ROWS.age > 50)
    model.save_model(path := berlin.folder / "marked.json")
    rows.to_csv(berlin.folder / "rows.csv")
    pd.DataFrame(model.predict_proba(rows)).to_csv(berlin.folder / "answers.csv", index=False)
    files = ("--rows", berlin.folder / "rows.csv", "--answers", berlin.folder / "answers.csv")
    with pytest.raises(UsageError, match=r"not yours.*--missing=-999"):
        push_file(berlin, path, "marked", *files)
    stated = ("--missing=-999", "--types=float64")  # rows without zeros cannot show that they are not sparse
    assert push_file(berlin, path, "marked", *files, *stated, "--no-check")["unchecked"] == []
    check_answers(ask(berlin, "marked", list_records(rows)), ask_library(model, rows))
    with pytest.raises(UsageError, match="library refuses the rows"):
        Client(berlin.config).ask("marked", {"age": np.inf, "Body Mass": 1})
    with pytest.raises(UsageError, match="was pushed with --rows"):  # its class would become a text
        Client(berlin.config).push(model, "marked")


def test_own_functions_need_approval_and_the_rows_stay_with_the_user(sites, tmp_path):
    berlin, paris = sites
    (tmp_path / "fit.py").write_text(SCRIPT)
    printed = subprocess.check_output([sys.executable, tmp_path / "fit.py", berlin.config])
    state = find_state(paris, "own")
    assert "its code is not approved" in state["reason"]
    assert "class Features" in paris.cli("code", "show", state["digest"]).stdout
    paris.cli("code", "approve", state["digest"])
    wait_for(lambda: find_state(paris, "own")["state"] == "ready", 120)
    assert ask(paris, "own", {"name": "Meyer", "seen": "2025-03-07"}) == {"value": float(printed)}
    stored = b"".join(file.read_bytes() for file in berlin.folder.rglob("*") if file.is_file())
    assert b"LENGTH_MAX" in stored
    assert b"Kowalczyk" not in stored


def test_python_code_brings_a_fitted_model_that_is_larger_than_a_bundle(sites, tmp_path):
    berlin = sites[0]
    model = RandomForestClassifier(3, n_jobs=-1).fit(ROWS.to_numpy(), ROWS.age > 50)
    model.padding_ = np.zeros(3_000_000)
    skops.io.dump(model, tmp_path / "model.skops")
    (tmp_path / "serve.py").write_text(CODE)
    digest = push_file(berlin, tmp_path, "coded")["digest"]
    assert ask(berlin, "coded", {"rows": ROWS.to_numpy().tolist()}) == model.predict(ROWS).tolist()
    assert "model.skops (SHA-256" in berlin.cli("code", "show", digest).stdout


@pytest.mark.parametrize("library", only_first(1, ["lightgbm", "catboost", "sklearn", "xgboost"]))
def test_a_drawn_pipeline_answers_through_another_site(sites, library):
    berlin, paris = sites
    drawn = draw(7, library)
    Client(berlin.config).push(drawn.model, library, rows=drawn.shown, runtime="library", no_check=True, timeout=600)
    answers = wait_for(lambda: ask(paris, library, list_records(drawn.requests)))
    check_answers(answers, ask_library(drawn.model, drawn.unseen))


def test_the_web_ui_deploys_a_model_with_its_wheels_and_approves_nothing(sites, tmp_path):
    berlin, paris = sites
    rows = ROWS[["age"]]
    model = lightgbm.LGBMRegressor(n_estimators=3, linear_tree=True, n_jobs=1, verbose=-1).fit(rows, rows.age)
    model.booster_.save_model(tmp_path / "model.txt")
    deploy(berlin.json("ui")["url"], tmp_path / "model.txt", "uploaded", ["paris"])
    check_answers(ask(paris, "uploaded", list_records(rows)), ask_library(model, rows))
    digest = find_state(paris, "uploaded")["digest"]
    assert any(wheel["file"].startswith("lightgbm-") for wheel in berlin.get(f"/1/code/{digest}")["wheels"])
    (code,) = (row for row in berlin.get("/1/code")["code"] if row["digest"] == digest)
    assert not code["approved_at"]


@pytest.fixture(scope="module")
def packaged_sites():
    """They have a Python for which the older libraries have builds."""

    def prepare(site):
        site.configure(ONE_PROCESS)
        site.program = (packaged_python(), "-m", "agent")

    with that_met({"rome": "IT", "lyon": "FR"}, prepare) as both:
        yield both


@pytest.mark.parametrize(
    ("age", "library"), only_first(1, [(age, name) for age in ("oldest", "older") for name in PACKAGES])
)
def test_a_file_of_an_older_version_answers_as_that_version_did(packaged_sites, age, library):
    rome = packaged_sites[0]
    folder = rome.folder / age
    if not folder.exists():
        folder.mkdir()
        run_with(age, "tests.drawn_outcomes", "save", folder)
    saved_with = f"{PACKAGES[library]}=={VERSIONS[age][PACKAGES[library]]}"
    unseen = json.loads((folder / f"{library}.json").read_text())
    options = ["--rows", folder / f"{library}.rows", "--columns", ",".join(unseen["records"][0])]
    if library == "lightgbm":  # its files have no version
        options += ["--saved-with", saved_with]
    if (age, library) == ("oldest", "sklearn"):
        options += ["--runtime", "library", "--everywhere"]
    options += ["--name", f"{age}-{library}", "--timeout", "600", "--config", rome.config, "--json"]
    printed = subprocess.check_output([*rome.program, "model", "push", folder / f"{library}.model", *options], cwd=ROOT)
    assert saved_with in json.loads(printed)["packages"]
    check_answers(ask(rome, f"{age}-{library}", unseen["records"]), unseen["expected"])


def test_brought_packages_need_approval(packaged_sites):
    assert "packages of its library are not approved" in find_state(packaged_sites[1], "oldest-sklearn")["reason"]


def test_a_site_that_allows_no_code_stops_serving_and_says_why(sites):
    paris = sites[1]
    paris.config.write_text(paris.config.read_text().replace("[serving.code]\n", '[serving.code]\nallowed = "none"\n'))
    paris.cli("reload")
    wait_for(lambda: find_state(paris, "odd")["state"] == "refused")
    assert "library, which counts as code" in find_state(paris, "odd")["reason"]
