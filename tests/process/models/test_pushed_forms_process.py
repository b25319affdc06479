"""Models from notebooks and MLflow, and their later versions, asked at the serving site and through another."""

import httpx
import mlflow.lightgbm
import mlflow.onnx
import numpy as np
import onnx
import pandas as pd
import pytest
import skops.io
import torch
import tritonclient.grpc as triton
from daemon_cluster import that_met, wait_for
from lightgbm import LGBMRegressor
from sklearn.compose import make_column_transformer
from sklearn.linear_model import LinearRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from sklearn.tree import DecisionTreeClassifier

from agent.client import Client
from agent.client.fitted_models import save_fitted
from agent.foundation.errors import Refused, UsageError
from tests.unit.workers.small_encoder import encoder_folder

pytestmark = [pytest.mark.process, pytest.mark.timeout(600), pytest.mark.filterwarnings("ignore")]
RENTS = {"Lodz": 100, "Oslo": 1500}
COLUMNS = [
    {"name": "city", "datatype": "BYTES", "shape": [1], "data": ["Oslo"]},
    {"name": "area", "datatype": "FP64", "shape": [1], "data": [50]},
]
TENSOR = {"inputs": [{"name": "features", "datatype": "FP64", "shape": [1, 2], "data": [1, 50]}]}


@pytest.fixture(autouse=True)
def offline(monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")


@pytest.fixture(scope="module")
def sites():
    def configure(site):
        site.configure("[serving]\nrequest_bytes_max = 65536\n" if site.name == "hub" else "")

    with that_met({"hub": "DE", "shop": "DE"}, configure) as both:
        yield both


def post(site, path, content):
    return httpx.post(f"http://{site.http}{path}", json=content, timeout=60, trust_env=False)


def wait_for_default(sites, name, version):
    def read_default(site):
        return httpx.get(f"http://{site.http}/v2/models/{name}", trust_env=False).json()["versions"][0]

    wait_for(lambda: all(read_default(site) == version for site in sites))


def push_rents(sites, rents, **options):
    rows = pd.DataFrame([{"city": city, "area": area} for city in rents for area in range(30, 40)])
    encoder = make_column_transformer((OneHotEncoder(), ["city"]), remainder="passthrough")
    model = make_pipeline(encoder, LinearRegression()).fit(rows, rows.city.map(rents) + 10 * rows.area)
    wait_for_default(sites, *Client(sites[0].config).push(model, "rent", **{"rows": rows} | options).split(":"))


def infer_rent(site, version=""):
    answer = post(site, f"/v2/models/rent{version}/infer", TENSOR).json()
    return answer.get("error") or round(answer["outputs"][0]["data"][0])


def test_new_codes_refuse_only_tensors_without_a_version(sites, capfd):
    hub, _ = sites
    push_rents(sites, RENTS)
    assert infer_rent(hub) == 2000
    push_rents(sites, RENTS | {"Bonn": 600}, yes=True)
    assert "changes the meaning of its tensors: the code of 'Lodz'" in capfd.readouterr().err
    tensor = triton.InferInput("features", [1, 2], "FP64").set_data_from_numpy(np.array([[1.0, 50]]))
    for site in sites:  # the shop has seen no tensor before
        assert "atoll model confirm rent:2" in infer_rent(site)
        assert post(site, "/v2/models/rent/ask", [[1, 50]]).status_code == 400
        with triton.InferenceServerClient(f"{site.host}:8001") as grpc:
            with pytest.raises(triton.InferenceServerException, match="model confirm"):
                grpc.infer("rent", [tensor])
            assert grpc.infer("rent", [tensor], model_version="2").as_numpy("value") == pytest.approx(600)
        assert infer_rent(site, "/versions/2") == 600
        by_column = post(site, "/v2/models/rent/infer", {"inputs": COLUMNS}).json()
        assert by_column["outputs"][0]["data"] == pytest.approx([2000])
        assert Client(site.config).ask("rent", {"city": "Oslo", "area": 50})["value"] == pytest.approx(2000)


def test_the_refusal_lasts_until_the_codes_return_or_are_confirmed(sites):
    hub, shop = sites
    push_rents(sites, RENTS | {"Bonn": 700})
    assert "atoll model confirm rent:3" in infer_rent(shop)
    push_rents(sites, RENTS | {"Oslo": 1600})
    assert [*map(infer_rent, sites)] == [2100, 2100]
    push_rents(sites, RENTS | {"Bonn": 800}, confirm_tensors=True)
    assert [*map(infer_rent, sites)] == [600, 600]

    file = hub.config.with_name("rent.toml")
    file.write_text('[deployment.rent]\nversion = "1"\nsites = ["hub"]\n')
    hub.cli("apply", str(file))
    wait_for_default(sites, "rent", "1")
    assert all("the code of 'Lodz' at element 0 is now 0" in infer_rent(site) for site in sites)
    hub.cli("model", "confirm", "rent:1")
    wait_for(lambda: [*map(infer_rent, sites)] == [2000, 2000])


def test_the_client_refuses_a_push_that_forgets_the_name_of_the_answer(sites):
    push_rents(sites, RENTS, target="rent")
    with pytest.raises(UsageError, match="--target, which this push lacks"):
        push_rents(sites, RENTS)


def test_a_push_without_rows_refuses_changed_tensors_too(sites):
    push_rents(sites, RENTS | {"Bonn": 600}, rows=None, reset_options=True)
    assert all("atoll model confirm rent:" in infer_rent(site) for site in sites)


def test_more_embeddings_than_a_body_holds_are_answered_in_their_order(sites, tmp_path):
    Client(sites[0].config).push(encoder_folder(tmp_path), "vectors", no_check=True)
    wait_for_default(sites, "vectors", "1")
    texts = ["truck", "the", "the truck", "truck"]
    few = post(sites[0], "/v1/embeddings", {"model": "vectors", "input": texts}).json()
    for site in sites:
        many = post(site, "/v1/embeddings", {"model": "vectors", "input": texts * 512}).json()
        assert [item["index"] for item in many["data"]] == [*range(2048)]
        vectors = [[item["embedding"] for item in data] for data in (many["data"], few["data"] * 512)]
        np.testing.assert_allclose(*vectors, atol=1e-6)
        assert many["usage"]["total_tokens"] == 512 * few["usage"]["total_tokens"]
        refusal = post(site, "/v1/embeddings", {"model": "vectors", "input": [*texts * 500, "the " * 999]})
        assert (refusal.status_code, "2000" in refusal.text) == (400, True)
        refusal = post(site, "/v2/models/vectors/ask", {"inputs": texts * 512})
        assert (refusal.status_code, "would be too large" in refusal.text) == (413, True)


def test_a_module_answers_any_batch(sites):
    module = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.Dropout())
    client = Client(sites[0].config)
    assert client.push(module, "net", example=torch.ones(1, 3)) == "net:1"
    rows = torch.randn(5, 3)
    np.testing.assert_allclose(client.ask("net", rows), module.eval()(rows).detach(), atol=1e-5)


def test_a_table_model_from_mlflow_takes_rows_and_tensors_with_null(sites, tmp_path):
    rows = pd.DataFrame({"body mass": [np.nan, 1.0, 2.0] * 30, "age": [5.0] * 90})
    model = LGBMRegressor(n_estimators=3, verbose=-1, n_jobs=1).fit(rows, [9, 1, 2] * 30)
    mlflow.lightgbm.save_model(model.booster_, tmp_path / "model", input_example=rows, pip_requirements=[])
    client = Client(sites[0].config)
    client.push(tmp_path / "model", "logged")
    np.testing.assert_allclose(client.ask("logged", rows)["value"], model.predict(rows), 1e-6)
    np.testing.assert_allclose(client.ask("logged", [[None, 5]])[0], model.predict(rows[:1]), 1e-6)


def test_an_onnx_model_from_mlflow_takes_null_in_every_form(sites, tmp_path):
    text = '<ir_version: 8, opset_import: ["" : 17]> gaps (float[n, 2] x) => (bool[n, 2] y) { y = IsNaN (x) }'
    mlflow.onnx.save_model(onnx.parser.parse_model(text), tmp_path / "model", pip_requirements=[])
    Client(sites[0].config).push(tmp_path / "model", "gaps")
    wait_for_default(sites, "gaps", "1")
    for body in ([[None, 1]], [None, 1], {"x": [[None, 1]]}, {"0": None, "1": 1}):
        assert post(sites[1], "/v2/models/gaps/ask", body).json() == [[True, False]]
    request = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, None]}]}
    assert post(sites[1], "/v2/models/gaps/infer", request).json()["outputs"][0]["data"] == [False, True]


def test_a_push_of_release_0_5_can_be_repeated(sites, tmp_path):
    rows = pd.DataFrame({"area": np.arange(30.0, 40)})
    model = DecisionTreeClassifier(random_state=0).fit(rows, [" small"] * 5 + [" large"] * 5)
    client = Client(sites[0].config)
    former, _ = save_fitted(model, tmp_path, {}, is_as_of_0_5=True)
    client.push(former, "flat", version="1")
    skops.io.dump(model, tmp_path / "flat.skops")
    for given in model, tmp_path / "flat.skops":
        assert client.push(given, "flat", version="1") == "flat:1"
    with pytest.raises(Refused, match="with other bytes"):
        client.push(LinearRegression().fit(rows, rows.area), "flat", version="1")
