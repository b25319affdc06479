"""Files of XGBoost, LightGBM and skops at real sites: one push each, and then a learning loop."""

import json
import queue
import urllib.request

import lightgbm
import numpy as np
import pandas as pd
import pytest
import skops.io
import tritonclient.grpc
import tritonclient.http
import xgboost
from daemon_cluster import that_met, wait_for
from learning.test_table_loop_process import ROLLOUT, post, wait_for_candidate, wait_until_served
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from streams.stream_sites import table

from agent.client import Client, UsageError

pytestmark = [pytest.mark.process, pytest.mark.timeout(900), pytest.mark.filterwarnings("ignore")]

COLUMNS = "age_in_years,smoking"
JOB = """
name = "risk"
recipe = "trees"
dataset = "visits"
publish = "risk"
sites_min = 1
rounds = 20
classes = { smoking = ["daily", "never", "", "*"], label = ["well", "ill"] }
repeat = { labels_new = 300, hours_min = 0 }
[trees]
target = "label"
features = ["age_in_years", "smoking"]
"""


def patients(count, seed):
    random = np.random.default_rng(seed)
    rows = pd.DataFrame(
        {"Age in years": random.uniform(0, 100, count), "smoking": random.choice(["never", "daily"], count)}
    )
    rows.loc[::20, "Age in years"] = rows.loc[::7, "smoking"] = np.nan
    return rows.astype({"smoking": "category"})


def save(path):
    """Fit a model that calls only the oldest patients ill."""
    rows = patients(400, 0)
    is_ill = rows["Age in years"] + 10 * (rows.smoking == "daily") > 85
    if path.suffix == ".skops":
        skops.io.dump(model := HistGradientBoostingClassifier(max_iter=20).fit(rows, is_ill), path)
    elif path.suffix == ".txt":
        (model := lightgbm.LGBMClassifier(verbose=-1, n_jobs=1).fit(rows, is_ill)).booster_.save_model(path)
    else:
        (model := xgboost.XGBClassifier(enable_categorical=True, n_jobs=1).fit(rows, is_ill)).save_model(path)
    return model


def ask_with_csv(site, model, rows):
    body = rows.to_csv(index=False).encode()
    with urllib.request.urlopen(f"http://{site.http}/v2/models/{model}/ask", body) as response:
        return json.load(response), response.headers["Atoll-Request-Id"]


def collect_in_berlin(site):
    if site.name == "berlin":
        site.configure(table("datasets.visits", collect="risk", trees=["*"]))


@pytest.fixture(scope="module")
def sites():
    with that_met({"berlin": "DE", "paris": "FR"}, collect_in_berlin) as both:
        yield both


@pytest.mark.parametrize(
    "ending", ["ubj", *(pytest.param(ending, marks=pytest.mark.prove) for ending in ("json", "txt", "skops"))]
)
def test_a_pushed_file_answers_as_its_library_at_a_second_site(sites, ending):
    berlin, paris = sites
    model, rows = save(path := berlin.folder / f"model.{ending}"), patients(50, 1)
    stated = ["--classes", "well,ill", *(["--missing=nan"] if ending in ("ubj", "json") else [])]
    pushed = berlin.cli("model", "push", str(path), "--name", ending, *stated, "--sites", "paris")
    assert "as the original does" in pushed.stdout
    found = [answer["probabilities"]["ill"] for answer in ask_with_csv(paris, ending, rows)[0]]
    np.testing.assert_allclose(found, model.predict_proba(rows)[:, 1], atol=1e-5)


def named_columns(protocol, rows):
    smoking = protocol.InferInput("smoking", [len(rows)], "BYTES")
    age = protocol.InferInput("Age in years", [len(rows), 1], "FP64")
    smoking.set_data_from_numpy(rows.smoking.astype(object).fillna("").to_numpy(object))
    age.set_data_from_numpy(rows[["Age in years"]].to_numpy())
    return [smoking, age]


def test_infer_takes_named_columns_also_through_another_site(sites):
    rows = patients(50, 2)
    expected = save(sites[0].folder / "again.ubj").predict_proba(rows)
    for site in sites:
        with (
            tritonclient.http.InferenceServerClient(site.http) as http,
            tritonclient.grpc.InferenceServerClient(f"{site.host}:8001") as grpc,
        ):
            wait_for(lambda: http.is_model_ready("ubj"))
            streamed = queue.Queue()
            grpc.start_stream(lambda result, error, streamed=streamed: streamed.put(result or error))
            results = [http.infer("ubj", named_columns(tritonclient.http, rows))]
            results.append(grpc.infer("ubj", named_columns(tritonclient.grpc, rows)))
            grpc.async_stream_infer("ubj", named_columns(tritonclient.grpc, rows))
            results.append(streamed.get(timeout=60))
        for result in results:
            np.testing.assert_allclose(result.as_numpy("probabilities"), expected, atol=1e-5)
            assert result.as_numpy("class").tolist() == [[(b"well", b"ill")[best]] for best in expected.argmax(1)]
        with urllib.request.urlopen(f"http://{site.http}/v2/models/ubj/ask", rows.to_csv().encode()) as response:
            assert response.headers["Atoll-Served-By"] == "paris"


def test_a_data_frame_of_many_batches_keeps_its_order_and_index(sites):
    client = Client(url=f"http://{sites[0].http}")
    rows = patients(55_000, 3)[::-1]
    answers = client.ask("ubj", rows)
    expected = save(sites[0].folder / "again.ubj").predict_proba(rows)
    np.testing.assert_allclose(answers["probabilities.ill"], expected[:, 1], atol=1e-5)
    assert answers.index.equals(rows.index)
    rows.loc[[7, 31_000], "Age in years"] = np.inf
    with pytest.raises(UsageError, match="index 31000 got no answer"):
        client.ask("ubj", rows)


def test_a_pipeline_of_texts_answers_as_its_library_at_a_second_site(sites):
    berlin, paris = sites
    rows = pd.DataFrame({"text": ["Très BON, merci", "zu GROSS\nund spät 😀", "?", "bon und SPÄT"]})
    model = make_pipeline(TfidfVectorizer(ngram_range=(1, 2)), LogisticRegression()).fit(rows.text[:2], ["good", "bad"])
    skops.io.dump(model, path := berlin.folder / "mood.skops")
    berlin.cli("model", "push", str(path), "--name", "mood", "--sites", "paris")
    found = [answer["probabilities"]["good"] for answer in ask_with_csv(paris, "mood", rows)[0]]
    np.testing.assert_allclose(found, model.predict_proba(rows.text)[:, 1], atol=1e-5)


@pytest.mark.prove
def test_a_pushed_file_is_the_first_version_of_a_learning_loop(sites):
    run_loop(sites[0], "well", "ill", "--classes", "well,ill")


@pytest.mark.prove
def test_a_loop_that_begins_with_the_library_keeps_the_type_of_the_class(tmp_path):
    patients(50, 0).to_csv(rows := tmp_path / "rows.csv", index=False)
    with that_met({"berlin": "DE"}, collect_in_berlin) as (berlin,):
        run_loop(berlin, 1, 2, "--classes", "1,2", "--rows", str(rows), "--runtime", "library", "--columns", COLUMNS)


def run_loop(berlin, well, ill, *options):
    patient = {"Age in years": 60, "smoking": "pipe"}

    def visits(count, seed):
        for part in range(count // 10):
            rows = patients(10, (seed, part))
            labels = [ill if age > 40 else well for age in rows["Age in years"]]
            post(berlin, "feedback", {"id": ask_with_csv(berlin, "risk", rows)[1], "labels": labels})

    save(path := berlin.folder / "risk.txt")
    berlin.cli("model", "push", str(path), "--name", "risk", *options)
    (path := berlin.folder / "fleet.toml").write_text(ROLLOUT)
    berlin.cli("apply", str(path))
    wait_until_served([berlin], "1")
    before, _ = post(berlin, "ask", patient)
    (path := berlin.folder / "job.toml").write_text(JOB.replace('"well", "ill"', f'"{well}", "{ill}"'))
    job = berlin.json("job", "submit", str(path))["id"]
    visits(320, 2)
    wait_for_candidate([berlin], f"{job}.1")
    visits(250, 3)
    wait_until_served([berlin], f"{job}.1")
    after, _ = post(berlin, "ask", patient)
    assert (before["class"], after["class"]) == (well, ill)
    assert before["probabilities"].keys() == after["probabilities"].keys()
