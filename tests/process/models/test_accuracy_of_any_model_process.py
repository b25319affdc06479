"""``accuracy_min`` with a ``target``: each kind of model gets the held-out accuracy that its own library finds.

``make test-system`` judges ONNX models, a job's among them, and Python models; ``make prove`` all kinds.
"""

import csv
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import numpy as np
import pytest
import torch
from daemon_cluster import Daemon, that_met, wait_for
from PIL import Image
from skl2onnx import to_onnx
from sklearn.datasets import load_digits, load_wine
from sklearn.linear_model import LogisticRegression

from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.local_data import read_local_data
from tests.effort import PROVES, only_first
from tests.llama_cpp_programs import program
from tests.unit.drivers.small_model_server import SmallModelServer

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

WINES = ["barolo", "grignolino", "barbera"]
INPUTS = ["Hue", "alcohol"]
"""Neither in the order of the file nor in that of the alphabet."""
WORDS = ["one two", "the city", "three four five", "good", "six seven", "a river"]
PYTHON = f"""
def answer(hue: float, alcohol: float, models) -> str:
    print("SAW", hue)
    return {WINES}[models.MODEL(X=[[hue, alcohol]])["label"][0]]
"""
TRAINED = """
import torch

def model():
    return torch.nn.Linear(2, 3)

def load(table):
    return torch.stack([FEATURE, 4 * table["hue"] - 4], 1), table["wine"]
"""
PREDICT = """
def predict(model, inputs):
    features = torch.stack([inputs["alcohol"] - 13, 4 * inputs["hue"] - 4], 1)
    return {"sure": [True] * inputs.count, "wine": model(features).argmax(1).tolist()}
"""


def write_csv(path: Path, header: list[str], rows: object) -> None:
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([header, *rows])


@pytest.fixture(scope="module")
def server() -> Iterator[SmallModelServer]:
    """Its model answers with the words of the question, backwards."""
    with SmallModelServer("small") as made:
        yield made


@pytest.fixture(scope="module")
def sites(server: SmallModelServer) -> Iterator[list[Daemon]]:
    def settings(site: Daemon) -> None:
        inputs, kinds = load_wine(return_X_y=True)
        rows = ((row[0], row[2], row[10], WINES[kind]) for row, kind in zip(inputs, kinds, strict=True))
        write_csv(wines := site.folder / "wines.csv", ["alcohol", "ash", "Hue", "wine"], rows)
        write_csv(texts := site.folder / "texts.csv", ["text", "answer"], [])
        (pictures := site.folder / "digits").mkdir()
        bound = {"wines": wines, "closed": wines, "texts": texts, "digits": pictures}
        tables = [
            f'[datasets.{name}]\npath = "{path}"\nholdout = 0.5\ncode = "{"none" if name == "closed" else "signers"}"'
            for name, path in bound.items()
        ]
        listed = {"closed": '["wine", "taster", "linear", "logged"]'}
        tables = [table + "\nmodels = " + listed.get(name, '["*"]') for name, table in zip(bound, tables, strict=True)]
        tables += [f'[datasets.default]\npath = "{wines}"\nmodels = ["*"]']
        tables += ['[serving.code]\nallowed = "signers"\nprocesses = 1', f'[upstreams.near]\nurl = "{server.url}"']
        tables += [f'[upstreams.far]\nurl = "{server.url}"\npublic = true']
        tables += [f'[serving.llama_server]\nprogram = "{program() if PROVES else ""}"']
        site.configure("\n".join(tables))

    with that_met({"here": "DE", "there": "DE"}, settings) as every:
        yield every


def held_out(path: Path, **options: object):
    return read_local_data(LocalData(str(path), holdout=0.5), options.pop("classes", {}), **options)[1]


def push(site: Daemon, source: object, name: str, *more: str, to: str = "here") -> None:
    site.cli("model", "push", str(source), "--name", name, "--sites", to, *more, timeout_s=600)


def set_terms(site: Daemon, name: str, version: str = "1", **terms: object) -> None:
    lines = [f'[deployment.{name}]\nversion = "{version}"\nsites = ["here"]\n[deployment.{name}.rollout]']
    lines += [f"{key} = {json.dumps(value)}" for key, value in {"observe_s": 1, **terms}.items()]
    (site.folder / "terms.toml").write_text("\n".join(lines))
    site.cli("apply", str(site.folder / "terms.toml"))


def verdict(site: Daemon, name: str, version: str = "1", **terms: object) -> str:
    """Load the model anew under these terms; return why it is refused, or nothing."""
    set_terms(site, name, version, **{"accuracy_min": 1.0, **terms})
    site.cli("model", "unload", name)
    site.cli("model", "load", f"{name}:{version}", ok=False, timeout_s=600)
    wait_for(lambda: site.model(name, version)["state"] in ("ready", "refused"), 600, name, [site])
    found = site.model(name, version)
    return found["reason"] if found["state"] == "refused" else ""


def decided(site: Daemon, name: str) -> dict:
    """The site's part in the model's rollout, once that has failed or ended."""

    def settled() -> dict:
        (row,) = site.get("/1/rollouts", model=name)["rollouts"]
        return row["here"] if row["here"]["stage"] in ("failed", "ended") else {}

    return wait_for(settled, 300, "the rollout is decided", [site])


def assert_accuracy(reason: str, right: object) -> None:
    right = np.asarray(right)
    assert 0 < right.mean() < 1, "the comparison would say little"
    assert f"on {len(right)} held-out rows of" in reason
    assert f" is {right.mean():.3f}; 1 is asked for" in reason


def saved(model: object, example: np.ndarray, path: Path) -> Path:
    path.write_bytes(to_onnx(model, example[:1], options={"zipmap": False}).SerializeToString())
    return path


@pytest.fixture(scope="module")
def wines(sites: list[Daemon]) -> np.ndarray:
    """Whether scikit-learn's model, which is served as ``wine``, is right about each held-out row."""
    site, (inputs, kinds) = sites[0], load_wine(return_X_y=True)
    inputs = inputs[:, [10, 0]].astype(np.float32)
    model = LogisticRegression().fit(inputs, kinds)
    push(site, saved(model, inputs, site.folder / "wine.onnx"), "wine")
    saved(LogisticRegression().fit(inputs, 2 - kinds), inputs, site.folder / "bad.onnx")
    table = held_out(site.folder / "wines.csv", classes={"wine": WINES})
    return model.predict(torch.stack([table[column] for column in INPUTS], 1).numpy()) == table["wine"].numpy()


def python_model(site: Daemon, name: str, source: str) -> None:
    (site.folder / f"{name}.py").write_text(source)
    push(site, site.folder / f"{name}.py", name)


def test_a_python_model_gets_the_rows_only_where_code_may_see_them(sites: list[Daemon], wines: np.ndarray) -> None:
    site = sites[0]
    python_model(site, "taster", PYTHON.replace("MODEL", "wine"))
    assert verdict(site, "taster", holdout="closed", target="wine") == ""
    assert "SAW" not in site.cli("model", "logs", "taster").stdout
    assert "the setting code of dataset 'closed' does not allow its code" in site.log()
    assert_accuracy(verdict(site, "taster", holdout="wines", target="wine"), wines)


def test_no_model_gets_the_target_or_a_table_that_its_operator_has_not_opened(
    sites: list[Daemon],
    wines: np.ndarray,  # noqa: ARG001
) -> None:
    site, terms = sites[0], {"target": "wine", "classes": WINES}
    push(site, site.folder / "bad.onnx", "nosy")
    assert verdict(site, "nosy", holdout="default", inputs=INPUTS, **terms) == ""
    assert "the setting models of dataset 'default' does not list it" in site.log()
    with pytest.raises(AssertionError, match="gives the model its target"):
        set_terms(site, "nosy", accuracy_min=1.0, holdout="wines", inputs=["hue", "Wine"], **terms)


def test_no_row_reaches_a_model_at_another_site(sites: list[Daemon], wines: np.ndarray) -> None:  # noqa: ARG001
    here, there = sites
    push(here, here.folder / "wine.onnx", "away", to="there")
    python_model(here, "sender", PYTHON.replace("MODEL", "away"))
    assert "it responds to the rows with errors" in verdict(here, "sender", holdout="wines", target="wine")
    assert "may not be called while accuracy is measured" in here.cli("model", "logs", "sender").stdout
    counted = httpx.get(f"http://{there.http}/v2/models/away/stats", trust_env=False).json()
    assert not any(stat["inference_count"] for stat in counted["model_stats"])


def test_a_rollout_goes_back_from_a_bad_version_and_on_with_a_good_one(sites: list[Daemon], wines: np.ndarray) -> None:
    site = sites[0]
    terms = {"holdout": "closed", "target": "wine", "inputs": INPUTS, "classes": WINES}
    set_terms(site, "wine", accuracy_min=round(wines.mean() - 0.01, 2), **terms)

    def stage_of(file: str, version: str) -> dict:
        push(site, site.folder / file, "wine", "--version", version, "--no-wait")
        return decided(site, "wine")

    assert re.search(r"its accuracy on 89 held-out rows of 'closed' is 0\.[0-4]", stage_of("bad.onnx", "2")["reason"])
    assert stage_of("wine.onnx", "3")["stage"] == "ended"
    assert f"wine:3: its accuracy on 89 held-out rows of 'closed' is {wines.mean():.3f}" in site.log()


def trained(site: Daemon, folder: Path, feature: str, more: str = "") -> None:
    """The gate finds the accuracy that the job has found on the same held-out rows."""
    (folder / "wine.py").write_text(TRAINED.replace("FEATURE", feature) + more)
    name = "predicting" if more else "logged" if "log" in feature else "linear"
    keys = {
        "name": name,
        "code": "wine.py",
        "dataset": "wines",
        "publish": name,
        "publish_if_worse": True,  # one column and two rounds may not beat guessing
        "deploy_sites": ["here"],
        "rounds": 2,
        "epochs": 5,
    }
    lines = [f"{key} = {json.dumps(value)}" for key, value in keys.items()]
    (folder / "job.toml").write_text("\n".join([*lines, f"classes = {{ wine = {json.dumps(WINES)} }}"]))
    python_model(site, name, "def answer() -> str:\n    return ''")
    set_terms(site, name, accuracy_min=1.0, holdout="wines", target="wine")
    submitted = site.json("job", "submit", str(folder / "job.toml"))
    site.cli("code", "approve", submitted["code"])
    job = submitted["id"]
    wait_for(lambda: site.get(f"/1/jobs/{job}")["published"], 500, "the job ends", [site])
    right = round(89 * site.get(f"/1/jobs/{job}")["final"]["accuracy"])
    site.cli("job", "result", job, "--out", str(folder / "out"))
    push(site, folder / "out/model.onnx", name, "--version", job, "--no-wait")
    assert_accuracy(decided(site, name)["reason"], np.arange(89) < right)
    set_terms(site, name, job, accuracy_min=1.0, holdout="closed", target="wine")
    site.cli("rollout", "resume", name, "--again")
    if name != "linear":  # its code may not see those rows
        wait_for(lambda: site.get("/1/rollouts", model=name)["rollouts"][0]["is_held"], 300, "it waits", [site])
        site.cli("rollout", "resume", name, "--unmeasured")
        wait_for(lambda: decided(site, name)["stage"] == "ended", 300, "it is not judged", [site])
    else:
        wait_for(lambda: "rows of 'closed'" in decided(site, name)["reason"], 300, "it fails", [site])


def with_names(site: Daemon, folder: Path) -> None:
    trained(site, folder, 'table["alcohol"] - 13')


def with_its_code(site: Daemon, folder: Path) -> None:
    trained(site, folder, '(table["alcohol"] / 13).log() * 13')


def with_predict(site: Daemon, folder: Path) -> None:
    trained(site, folder, 'table["alcohol"] - 13', PREDICT)


def pictures(site: Daemon, _: Path) -> None:
    images, digits = load_digits(return_X_y=True)
    pixels = (images[:200] * 15).astype(np.uint8)
    for number, (image, digit) in enumerate(zip(pixels, digits, strict=False)):
        (folder := site.folder / "digits" / str(digit)).mkdir(exist_ok=True)
        Image.fromarray(image.reshape(8, 8)).save(folder / f"{number}.png")
    inputs = (images[200:260] * 15 / 255).astype(np.float32)
    model = LogisticRegression().fit(inputs, digits[200:260])
    push(site, saved(model, inputs, site.folder / "digits.onnx"), "digits")
    table = held_out(site.folder / "digits", classes={"label": [*"0123456789"]})
    right = model.predict(table["image"].flatten(1).numpy() / 255) == table["label"].numpy()
    assert_accuracy(verdict(site, "digits", holdout="digits", target="label"), right)
    source = "from PIL import Image\ndef answer(image: Image.Image) -> int:\n    return image.getpixel((3, 3)) % 10"
    python_model(site, "glance", source)
    right = table["image"][:, 0, 3, 3] % 10 == table["label"]
    assert_accuracy(verdict(site, "glance", holdout="digits", target="label"), right)


def with_answers(site: Daemon, answer: Callable[[str], str]) -> list[bool]:
    """Expect the model's answer for four of the texts; return which held-out rows those are."""
    wanted = {text: answer(text) if at % 3 else "other" for at, text in enumerate(WORDS)}
    write_csv(site.folder / "texts.csv", ["text", "answer"], [*wanted.items()] * 2)
    return [given != "other" for given in held_out(site.folder / "texts.csv")["answer"]]


def pipeline(site: Daemon, folder: Path) -> None:
    import transformers  # noqa: PLC0415 - seconds

    from tests.unit.workers.small_pipelines import labels, text_folder  # noqa: PLC0415

    text_folder(folder, "BertForSequenceClassification", **labels("bad", "fair", "good"))
    push(site, folder, "mood")
    original = transformers.pipeline("text-classification", str(folder))
    right = with_answers(site, lambda text: original(text)[0]["label"])
    assert_accuracy(verdict(site, "mood", holdout="texts", target="answer"), right)


def chat(site: Daemon, name: str) -> None:
    """The expected answers are those that an application gets."""

    def answer(text: str) -> str:
        request = {"model": name, "messages": [{"role": "user", "content": text}], "temperature": 0, "max_tokens": 256}
        found = httpx.post(f"http://{site.http}/v1/chat/completions", json=request, timeout=300, trust_env=False)
        return found.json()["choices"][0]["message"]["content"]

    right = with_answers(site, answer)
    assert_accuracy(verdict(site, name, holdout="texts", target="answer"), right)


def language(site: Daemon, folder: Path) -> None:
    from tests.unit.workers.tiny_gguf_models import generator  # noqa: PLC0415

    # Rounded, a random model's long answers depend on what it has cached of the prompt.
    push(site, generator(folder / "llama.gguf", "llama"), "converted", "--precision", "fp32")
    assert site.pid_of("language converted:1")
    chat(site, "converted")


def gguf(site: Daemon, folder: Path) -> None:
    from tests.unit.workers.tiny_gguf_models import generator  # noqa: PLC0415

    push(site, generator(folder / "gemma.gguf"), "gemma")
    chat(site, "gemma")


def upstream(site: Daemon, _: Path) -> None:
    for name in ("near", "far"):
        push(site, "small", name, "--upstream", name)
    right = with_answers(site, lambda text: " ".join(text.split()[::-1]).title() + ".")
    assert_accuracy(verdict(site, "near", holdout="texts", target="answer"), right)
    assert verdict(site, "far", holdout="texts", target="answer") == ""
    assert "its upstream is public" in site.log()


@pytest.mark.parametrize(
    "kind", only_first(1, [with_names, with_its_code, with_predict, pictures, pipeline, language, gguf, upstream])
)
def test_the_accuracy_is_that_of_the_models_own_answers(
    sites: list[Daemon], kind: Callable[[Daemon, Path], None], tmp_path: Path
) -> None:
    kind(sites[0], tmp_path)
