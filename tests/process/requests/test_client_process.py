"""The Python client at a real site."""

import io
import subprocess
import sys

import nbformat
import numpy as np
import pandas as pd
import pytest
from daemon_cluster import found, running, scratch, wait_for
from framework_examples import patients, write_job
from PIL import Image
from sklearn.datasets import load_breast_cancer
from sklearn.tree import DecisionTreeClassifier

from agent.client import Busy, Client, CommandFailed, JobFailed, NotFound, UsageError
from tests.tidy.examples import examples

pytestmark = pytest.mark.process
SETTINGS = """
[datasets.tumours]
path = "{folder}/tumours.csv"
code = "signers"
statistics = ["*"]
[datasets.patients]
path = "{folder}/patients.csv"
code = "signers"
statistics = ["*"]
[datasets.outcomes]
collect = "baseline"
[datasets.asked]
collect = "tree"
person = "patient"
"""
MIRROR = """from PIL import Image, ImageOps
def answer(image: Image.Image) -> Image.Image:
    return ImageOps.mirror(image)
"""
SHOUT = "def answer(text: str, times: int = 1) -> str:\n    return text.upper() * times\n"
RUN_NOTEBOOK = """import nbclient, nbformat
nbformat.write(nbclient.execute(nbformat.read("page.ipynb", 4), startup_timeout=300), "page.ipynb")
"""
LAST_CELL = """import asyncio
assert asyncio.get_running_loop()
assert site.ask("risk", inputs)["class"].eq(rows["ill"]).mean() > 0.9
assert dry_run.index.tolist() == [1] and dry_run["accuracy"][1] > 0.8 and dry_run.attrs["problems"] == []
assert statistics.loc["age", "count"] == 1000 and members["name"].tolist() == ["berlin"]
pooled, own = job.metrics(), job.metrics(by_site=True).xs("berlin", level="site")
assert pooled.index.tolist() == [1, 2, 3]
pd.testing.assert_series_equal(pooled["loss"], own["loss"].loc[1:], rtol=1e-3)
"""
X, Y = load_breast_cancer(return_X_y=True, as_frame=True)


@pytest.fixture(scope="module")
def berlin():
    with scratch() as folder:
        X.assign(target=Y).to_csv(folder / "tumours.csv", index=False)
        patients().to_csv(folder / "patients.csv", index=False)
        berlin = found(folder, "berlin")
        berlin.configure(SETTINGS.format(folder=folder))
        with running(berlin):
            berlin.start().wait_ready()
            yield berlin


@pytest.fixture
def site(berlin, forks):  # noqa: ARG001 - only the notebook starts a new Python for each command
    return Client(berlin.config)


def test_a_pushed_estimator_answers_a_long_table_as_it_predicts(site):
    tree = DecisionTreeClassifier(max_depth=4, random_state=0).fit(X, Y)
    assert site.push(tree, "tree", sites=["berlin"], timeout=280.0) == "tree:1"
    rows = X.sample(2500, replace=True, random_state=0).mask(np.eye(2500, 30, dtype=bool))
    answers = site.ask("tree", rows)
    assert answers.index.equals(rows.index)
    assert answers["class"].tolist() == tree.predict(rows).tolist()
    np.testing.assert_allclose(answers["probabilities.1"], tree.predict_proba(rows)[:, 1], atol=1e-6)
    assert site.ask("tree:1", X.iloc[0])["class"] == "0"
    assert site.ask("tree", X[:0]).empty
    rows = rows.set_axis(range(5000, 7500)).astype(object)
    rows.loc[6200, "worst radius"] = "wide"
    with pytest.raises(UsageError, match=r"index 6200 .*'worst radius': expected a number"):
        site.ask("tree", rows)


def test_feedback_finds_each_row_by_its_id(site, capsys):
    def is_collecting():
        site.ask("tree", X.iloc[9], id="first", person="Ann")
        return site.feedback("tree", {"first": 0})

    wait_for(is_collecting, 120, "the site collects")
    site.ask("tree", X[18:21], id=X.index[18:21], person=["Łucja", "Łucja", 17.0])
    assert site.feedback("tree", Y[18:22].where(Y[18:22].index != 20)) == 2
    assert "1 of 3 labels were not taken" in capsys.readouterr().err
    with pytest.raises(NotFound, match="does not have the request"):
        site.feedback("tree", {"never": 1})
    assert site.run("dataset forget", "asked", person="Łucja", check=False)["labelled"] == 2
    records = X[30:32].assign(Patient="P7", surname="Meier")
    assert len(site.ask("tree", records)) == 2
    site.ask("tree", records.iloc[0], id="whole")
    assert site.feedback("tree", {"whole": 0}) == 1
    assert site.run("dataset forget", "asked", person="P7", check=False)["labelled"] == 1


def test_pictures_and_texts_need_only_the_url(site, berlin, tmp_path):
    for name, code in {"mirror": MIRROR, "shout": SHOUT}.items():
        (tmp_path / f"{name}.py").write_text(code)
        site.push(tmp_path / f"{name}.py", name)
    remote = Client(url=f"http://{berlin.http}")
    picture = Image.fromarray(pixels := np.arange(18, dtype=np.uint8).reshape(2, 3, 3))
    picture.save(file := tmp_path / "picture.png")
    for given in (picture, picture.convert("CMYK"), file, file.read_bytes(), {"image": picture}):
        np.testing.assert_equal(np.array(Image.open(io.BytesIO(remote.ask("mirror", given)))), pixels[:, ::-1])
    assert remote.ask("shout", '["ä"]') == '["Ä"]'
    assert remote.ask("shout", pd.DataFrame({"text": ["a", "b"], "times": [1, 2]}))["answer"].tolist() == ["A", "BB"]
    with pytest.raises(NotFound, match="atoll model list"):
        remote.ask("no such model", "x")
    with pytest.raises(UsageError, match="US"):
        remote.ask("shout", "x", residency="US")
    with pytest.raises(UsageError, match="needs a site on this machine"):
        remote.run("status")


def test_statistics_are_those_of_pandas(site):
    described = site.describe("tumours", columns=X.columns[:2], classes={"target": [0, 1]})
    np.testing.assert_allclose(described.loc[X.columns[:2], "mean"], X.mean()[:2], rtol=1e-5)
    assert described.loc["target", "classes"] == {"0": 212, "1": 357}
    assert described.attrs["sites"] == ["berlin"]
    with pytest.raises(CommandFailed, match="no site has the data set") as caught:
        site.describe("absent")
    assert (caught.value.exit_code, caught.value.result["sites"]) == (1, [])
    assert site.counts(since=pd.Timestamp.now())["in"].sum() == 0


def test_waiting_ends_at_its_timeout_or_with_a_cancelled_job(site, tmp_path):
    (tmp_path / "job.toml").write_text('name = "idle"\nrecipe = "mnist-2nn"\ndataset = "absent"\n')
    job = site.submit(tmp_path / "job.toml", wait=False)
    with pytest.raises(Busy, match="is still"):
        job.wait(0.1)
    assert job.metrics().empty
    assert job.metrics(by_site=True).empty
    job.cancel()
    with pytest.raises(JobFailed, match="was cancelled"):
        site.job(job.id).wait()


@pytest.mark.timeout(600)
def test_the_manuals_page_runs_in_a_jupyter_kernel(berlin, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))  # without the kernels and settings of this user
    monkeypatch.setenv("PIP_NO_INDEX", "1")  # the site has scikit-learn
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    write_job(tmp_path, "scikit-learn", "sites_min = 1\n")
    patients().to_csv(tmp_path / "patients.csv")
    programs = (
        example.text for example in examples() if (example.page, example.language) == ("docs/call/python.md", "python")
    )
    cells = [text.replace("/etc/atoll/atoll.toml", str(berlin.config)) for text in programs]
    notebook = nbformat.v4.new_notebook(cells=[*map(nbformat.v4.new_code_cell, [*cells, LAST_CELL])])
    nbformat.write(notebook, tmp_path / "page.ipynb")
    subprocess.run([sys.executable, "-c", RUN_NOTEBOOK], cwd=tmp_path, check=True)
    outputs = [output for cell in nbformat.read(tmp_path / "page.ipynb", 4).cells for output in cell.outputs]
    printed = "".join(output.get("text", "") for output in outputs)
    assert f"\r[{'#' * 20}] round 1/1" in printed
    assert f"\r[{'#' * 20}] round 3/3" in printed
    accuracy, labelled, _ = (output.data["text/plain"] for output in outputs if "data" in output)
    assert float(accuracy.removeprefix("np.float64").strip("()")) > 0.95
    assert labelled == "20"
    assert (tmp_path / "results/model.onnx").exists()
