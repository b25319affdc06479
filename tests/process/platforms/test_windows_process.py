"""A laptop with Windows, imitated by Wine, logs in to a site on this machine and works with it.

Only ``make prove`` runs this: it fetches Wine, Python for Windows, the wheels, and models of Hugging Face.
"""

import tomllib

import pytest
from daemon_cluster import found, running, scratch, wait_for, write_digits
from serving_models import echo_model
from wine_laptop import WineLaptop

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.root, pytest.mark.timeout(1800)]

SETTINGS = """
[login]
host = "{host}"
[datasets.digits]
path = "{digits}"
[datasets.points]
path = "{points}"
code = "approved"
"""
ESTIMATORS = """
import pandas, skops.io
from sklearn.linear_model import LogisticRegression
from sklearn.neighbors import NearestCentroid
from agent.client import Client

rows = pandas.DataFrame({"größe": [1.0, 2.0, 8.0, 9.0], "weight": [1.0, 2.0, 9.0, 7.0]})
labels = ["小", "小", "大", "大"]
skops.io.dump(NearestCentroid().fit(rows, labels), "centroid.skops")
client = Client()
client.push(LogisticRegression().fit(rows, labels), "sizes", rows=rows)
print(ascii(client.ask("sizes", {"größe": 9.0, "weight": 9.0})))
"""
MODULE = """
import torch
from agent.client import Client

print(Client().push(torch.nn.Linear(2, 1), "linear", example=torch.zeros(3, 2)))
"""
SERVE = """
import secretstorage  # keyring needs it only on Linux
import xxhash

def answer(text: str) -> str:
    return xxhash.xxh32(text.encode()).hexdigest()
"""
CODE = """
import torch

def model():
    return torch.nn.Linear(1, 2)

def load(table):
    return table["x"][:, None].float(), table["y"].long()

def example():
    return torch.zeros(1, 1)
"""
JOB_BY_CLIENT = """
from agent.client import Client
from agent.foundation.errors import UsageError

client = Client()
try:
    client.try_job("own.toml", "points.csv")
except UsageError as error:
    print(error.what)
print(client.submit("own.toml", wait=False).id)
"""


@pytest.fixture(scope="module")
def site():
    with scratch() as folder:
        site = found(folder, "hub")
        points = folder / "points.csv"
        points.write_text("x,y\n" + "".join(f"{x / 100},{int(x > 50)}\n" for x in range(100)))
        site.configure(SETTINGS.format(host=site.host, digits=write_digits(folder / "digits", part=0), points=points))
        with running(site):
            yield site.start().wait_ready()


@pytest.fixture(scope="module")
def laptop(site, tmp_path_factory):
    laptop = WineLaptop(tmp_path_factory.mktemp("wine"))
    try:
        laptop.install("tables,language,train")
        laptop.boot()
        public = laptop.json("admin", "key", "--out", "admin.key")["public"]
        site.cli("admin", "add", public, "--name", "ana", "--passphrase-file", str(site.folder / "passphrase"))
        laptop.cli("login", site.json("invite")["invitation"], "--admin-key", "admin.key")
        yield laptop
    finally:
        laptop.shut_down()


def wait_until_served(site, model):
    def is_ready():
        return any(row["name"] == model and row["state"] == "ready" for row in site.get("/1/status")["models"])

    wait_for(is_ready, 120, f"{model} is served", [site])


def approve_all_code(site):
    for row in site.get("/1/code")["code"]:
        site.cli("code", "approve", row["digest"])


@pytest.mark.parametrize(
    "command", ["status", "members", "usage", "model list", "job list", "publisher list", "context show", "invite"]
)
def test_a_command_that_reads_succeeds(laptop, command):
    assert laptop.cli(*command.split()).stdout


def test_a_command_of_sites_says_that_it_needs_linux(laptop):
    assert "this command needs Linux" in laptop.cli("run", ok=False).stderr
    assert "needs Linux" in laptop.cli("status", "--socket", "agent.sock", ok=False).stderr


def test_an_invited_team_gets_a_key_of_its_own(laptop):
    invitation = laptop.json("publisher", "add", "fraud", "--models", "fraud-*")["invitation"]
    former = laptop.json("context", "show")["context"]
    assert "publisher" in laptop.json("login", invitation, "--name", "team")["roles"]
    laptop.cli("context", "use", former)


def test_an_onnx_model_is_pushed_asked_and_changed_with_apply(laptop, site):
    echo_model(laptop.home / "echo.onnx", ["FP32"])
    laptop.cli("model", "push", "echo.onnx", "--name", "echo")
    laptop.cli("model", "push", "echo.onnx", "--name", "echo", "--version", "2")
    wait_until_served(site, "echo")
    assert "1.5" in laptop.cli("infer", "echo", "x_FP32=[1.5]").stdout
    catalog = laptop.cli("get").stdout
    assert tomllib.loads(catalog)["deployment"]["echo"]["version"] == "2"
    (laptop.home / "fleet.toml").write_text(catalog.replace('version = "2"', 'version = "1"'), newline="\r\n")
    assert laptop.cli("diff", "fleet.toml", ok=False).returncode == 3
    laptop.cli("apply", "fleet.toml", "--yes")
    laptop.cli("diff", "fleet.toml")
    assert "hub" in laptop.cli("model", "status", "echo").stdout


def test_estimators_are_converted_or_sent_with_their_library(laptop, site):
    (laptop.home / "estimators.py").write_text(ESTIMATORS)
    assert ascii("大") in laptop.python("estimators.py").stdout
    laptop.cli("model", "push", "centroid.skops", "--name", "centroid", "--runtime", "library")
    approve_all_code(site)
    wait_until_served(site, "centroid")
    assert "小" in laptop.cli("infer", "centroid", "größe=1", "weight=1").stdout


def test_a_module_of_pytorch_is_exported(laptop, site):
    assert laptop.python("-c", MODULE).stdout.splitlines()[-1] == "linear:1"
    wait_until_served(site, "linear")


def test_code_brings_wheels_for_linux(laptop, site):
    (folder := laptop.home / "hash").mkdir()
    (folder / "serve.py").write_text(SERVE, newline="\r\n")
    (folder / "requirements.txt").write_text("keyring==25.6.0\nxxhash==3.5.0\n", newline="\r\n")
    laptop.cli("model", "push", "hash", "--name", "hash")
    approve_all_code(site)
    wait_until_served(site, "hash")
    assert "32d153ff" in laptop.cli("infer", "hash", "text=abc").stdout


def test_a_job_is_submitted_watched_and_fetched(laptop):
    job = 'name = "digits"\nrecipe = "mnist-2nn"\ndataset = "digits"\nrounds = 2\nsites_min = 1\nlearning_rate = 0.1\n'
    (laptop.home / "job.toml").write_text(job, newline="\r\n")
    identifier = laptop.json("job", "submit", "job.toml")["id"]
    laptop.cli("job", "watch", identifier)
    for _ in range(2):  # the second time, the files exist
        files = laptop.json("job", "result", identifier, "--out", "result")["files"]
    assert {"metrics.csv", "model.onnx"} <= {*files}
    assert len((laptop.home / "result/metrics.csv").read_text().splitlines()) >= 3


def test_the_client_submits_own_code_that_it_cannot_try(laptop, site):
    job = 'name = "own"\ncode = "own.py"\ndataset = "points"\nrounds = 1\nsites_min = 1\npublish = "own"\n'
    (laptop.home / "own.toml").write_text(f"{job}epochs = 50\nlearning_rate = 1.0\n")
    (laptop.home / "own.py").write_text(CODE, newline="\r\n")
    refusal, *_, identifier = laptop.python("-c", JOB_BY_CLIENT).stdout.splitlines()
    assert refusal == "this command needs Linux"
    approve_all_code(site)
    laptop.cli("job", "watch", identifier)
    wait_until_served(site, "own")


def test_a_language_model_is_downloaded_converted_and_asked(laptop, site):
    laptop.cli("model", "push", "hf:HuggingFaceTB/SmolLM2-135M-Instruct", "--name", "smol")
    wait_until_served(site, "smol")
    assert "Paris" in laptop.cli("chat", "smol", "What is the capital of France?", "--temperature", "0").stdout


@pytest.mark.parametrize(
    ("name", "source"), [("embed", "sentence-transformers/all-MiniLM-L6-v2"), ("pictures", "microsoft/resnet-50")]
)
def test_another_model_of_hugging_face_is_converted(laptop, site, name, source):
    laptop.cli("model", "push", f"hf:{source}", "--name", name)
    wait_until_served(site, name)
