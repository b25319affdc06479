"""A data scientist with only the wheel and an invitation, behind a router that lets only logins out.

The hub is the Debian package in a cloud. Three hospitals have the data, each behind its own NAT.
"""

import json
import re
import runpy
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import numpy as np
import pytest
import torch
from booted_system import TOOLS, booted, fresh_debian
from daemon_cluster import PASSPHRASE, ROOT, patient, wait_for
from laptop import LOGIN_PORT
from namespaces import MUST_RUN, why_not
from nat_networks import NEEDS_ROUTERS, Firewall, internet
from network_scenarios import all_meet
from safetensors.torch import load_file
from sklearn.datasets import load_breast_cancer
from sklearn.metrics import roc_auc_score
from smollm import MINILM, download
from transformers import AutoModel, AutoTokenizer

from tests.effort import PROVES

sys.path.append(str(ROOT / "packaging"))
from debian_package import site_package
from python_environment import build_wheel

pytestmark = [
    *NEEDS_ROUTERS,
    pytest.mark.skipif(bool(why_not(*TOOLS)) and not MUST_RUN, reason=why_not(*TOOLS)),
    pytest.mark.timeout(900),
]
HUB = "hub.example.org"
HOSPITALS = {"kiel": "DE", "ulm": "DE", "lyon": "FR"}
EXAMPLES = ROOT / "examples"
COMMAND_S = 300
TUMOURS = '[datasets.tumours]\npath = "{}"\ncode = "approved"\n'
ESTIMATOR = """
import json
from sklearn.datasets import load_breast_cancer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from agent.client import Client

rows, labels = load_breast_cancer(return_X_y=True, as_frame=True)
estimator = make_pipeline(StandardScaler(), LogisticRegression()).fit(rows[:400], labels[:400])
client = Client(quiet=True)
client.push(estimator, "dana-baseline", rows=rows[:400])
served = client.ask("dana-baseline", rows[400:])["probabilities.1"]
print(json.dumps([served.tolist(), estimator.predict_proba(rows[400:])[:, 1].tolist()]))
"""
VECTORS = """
import json, sys
from agent.client import Client

answer = Client().ask("dana-vectors", {"task": "embedding", "input": sys.argv[1:]})
print(json.dumps([row["embedding"] for row in answer["data"]]))
"""


class OwnMachine:
    """A new virtual environment with the wheel. It borrows the libraries of the tests, but not their ``agent``."""

    def __init__(self, machine, home: Path):
        self.machine, self.home = machine, home
        self._environment = {"HOME": str(home), "PATH": f"{home}/venv/bin:/usr/bin:/bin", "LANG": "C.UTF-8"}
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", home / "venv"], check=True)
        (self.packages,) = home.glob("venv/lib/*/site-packages")
        install = [sys.executable, "-m", "pip", "--python", home / "venv/bin/python", "install", "--quiet"]
        subprocess.run([*install, "--no-index", "--no-deps", build_wheel(home)], check=True)
        (self.packages / "libraries.pth").write_text(sysconfig.get_path("purelib"))

    def start(self, *words, **streams):
        command = [*self.machine.within, *map(str, words)]
        return subprocess.Popen(command, cwd=self.home, env=self._environment, text=True, **streams)

    def run(self, *words, text="", ok=True):
        with self.start(*words, **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)) as process:
            try:
                output, errors = process.communicate(text, patient(COMMAND_S))
            finally:
                process.kill()
        assert (process.returncode == 0) == ok, f"{words}: {output}{errors}"
        return output if ok else errors

    def json(self, *words):
        return json.loads(self.run("atoll", *words, "--json"))


@pytest.fixture(scope="module")
def net():
    with internet() as made:
        yield made


@pytest.fixture(scope="module")
def hub(net):
    with fresh_debian() as debian, booted(net.cloud("hub"), debian) as system:
        net.name(HUB, system.machine)
        site_package(system.root / "root", is_quick=True)
        system.run("sh", "-c", "dpkg --install atoll_*.deb && rm atoll_*.deb")
        (system.root / "root/passphrase").write_text(PASSPHRASE)
        (system.root / "etc/hosts").write_text(net.hosts.read_text())
        place = f"--name hub --region cloud --tier core --jurisdiction DE --announce {HUB}"
        system.run("atoll", "init", *place.split(), "--passphrase-file", "passphrase")
        settings = system.root / "etc/atoll/atoll.toml"
        logins = f'\n[login]\nhost = "0.0.0.0"\nannounce = "{HUB}"\n'
        settings.write_text(settings.read_text().replace("\n[login]\n", logins))
        system.run("systemctl", "restart", "atoll")
        yield system


def write_records(file, name):
    """Give a hospital the rows that it has in the example's simulation."""
    program = "import sys, world; world.write_records(sys.argv[1], sys.argv[2])"
    subprocess.run([sys.executable, "-c", program, file, name], cwd=EXAMPLES / "hospitals", check=True)


@pytest.fixture(scope="module")
def hospitals(net, hub):
    subprocess.run([sys.executable, EXAMPLES / "breast_cancer/make_data.py", net.folder], check=True)
    sites = []
    for number, (name, country) in enumerate(HOSPITALS.items(), 1):
        write_records(records := net.folder / f"{name}.sqlite", name)
        settings = (
            (EXAMPLES / "hospitals/hospital.toml").read_text().replace("/srv/clinic/records.sqlite", str(records))
        )
        if country == "DE":
            settings += TUMOURS.format(net.folder / f"patients-{number}.csv")
        site = net.site(name, net.shop(name), settings)
        place = f"--name {name} --region {name} --tier edge --jurisdiction {country}"
        site.cli("join", hub.run("atoll", "token", "create", *place.split()).split()[0])
        sites.append(site.start())
    all_meet(sites)
    return sites


@pytest.fixture(scope="module")
def dana(net, hub, tmp_path_factory):
    laptop = OwnMachine(net.shop("laptop", Firewall(tcp_ports=(LOGIN_PORT,))), tmp_path_factory.mktemp("dana"))
    added = hub.run("atoll", "publisher", "add", "dana", "--models", "dana-*,risk", "--jobs", "--json")
    laptop.run("atoll", "login", "--name", "consortium", text=json.loads(added)["invitation"])
    return laptop


def approve(sites, digest):
    """Do what each site's operator does, once the code has come."""
    for site in sites:
        wait_for(lambda site=site: site.cli("code", "show", digest), 60, f"{site.name} has the code", [site])
        site.cli("code", "approve", digest)


def test_the_laptop_runs_the_wheel_and_the_hub_has_no_converters(dana, hub):
    file, *path = dana.run("python", "-c", "import agent, sys; print(agent.__file__, *sys.path)").split()
    assert Path(file) == dana.packages / "agent/__init__.py"
    assert str(ROOT) not in path
    assert dana.json("status")["name"] == "hub"
    for package in ("sklearn", "skl2onnx", "torch", "transformers"):
        assert f"No module named '{package}'" in hub.attempt("/opt/atoll/bin/python", "-c", f"import {package}").stderr


def test_a_pushed_estimator_answers_as_scikit_learn_does(dana):
    served, expected = json.loads(dana.run("python", "-c", ESTIMATOR))
    np.testing.assert_allclose(served, expected, atol=1e-5)


def test_a_pushed_model_of_hugging_face_answers_as_transformers_does(dana):
    folder, texts = download(MINILM), ["Where is my parcel?", "The truck brings the parcels on Thursday."]
    shutil.copytree(folder, dana.home / "minilm")
    assert dana.json("model", "push", "minilm", "--name", "dana-vectors")["ready"]
    served = json.loads(dana.run("python", "-c", VECTORS, *texts))

    tokenizer, model = AutoTokenizer.from_pretrained(folder), AutoModel.from_pretrained(folder)
    with torch.no_grad():
        means = [model(**tokenizer(text, return_tensors="pt")).last_hidden_state.mean(1) for text in texts]
    np.testing.assert_allclose(served, torch.nn.functional.normalize(torch.cat(means)), atol=1e-4)


def test_a_job_trains_at_two_sites_behind_nat_and_its_result_is_fetched(dana, hub, hospitals):
    shutil.copy(EXAMPLES / "breast_cancer/cancer.py", dana.home)
    (dana.home / "job.toml").write_text(
        'name = "tumours"\ncode = "cancer.py"\ndataset = "tumours"\nrounds = 2\nsites_min = 2\n'
        'classes = { diagnosis = ["benign", "malignant"] }\npublish = "dana-tumours"\n'
    )
    job = dana.json("job", "submit", "job.toml")
    assert "only the site's own operator" in dana.run("atoll", "code", "approve", job["code"], ok=False)
    approve(hospitals[:2], job["code"])
    dana.run("python", "-c", f"from agent.client import Client; Client().job({job['id']!r}).wait()")
    rounds = dana.json("job", "show", job["id"])["rounds_done"]
    assert [sorted(site["name"] for site in row["counted"]) for row in rounds] == [["kiel", "ulm"]] * 2
    connections = {row["name"]: row["connection"] for row in hub.admin.get("/1/members")["members"]}
    assert connections["kiel"] == connections["ulm"] == "reversed"

    dana.run("atoll", "job", "result", job["id"], "--out", "result")
    assert (dana.home / "result/model.onnx").exists(), "the hub has no PyTorch, so this is a hospital's export"
    model = runpy.run_path(dana.home / "cancer.py")["model"]()
    model.load_state_dict(load_file(dana.home / "result/final.safetensors"))
    rows, is_benign = load_breast_cancer(return_X_y=True)
    with torch.no_grad():
        assert roc_auc_score(1 - is_benign, model.eval()(torch.tensor(rows, dtype=torch.float32))) > 0.95

    text = (dana.home / "job.toml").read_text()
    (dana.home / "job.toml").write_text(
        text.replace('publish = "dana-tumours"', "").replace("rounds = 2", "rounds = 1")
    )
    dana.run("python", "-c", "from agent.client import Client; Client().submit('job.toml').download('unpublished')")
    assert (dana.home / "unpublished/final.safetensors").exists()


def test_the_hospitals_notebook_runs_over_the_login(dana, hub, hospitals):
    shutil.copytree(EXAMPLES / "hospitals", dana.home / "hospitals")
    shutil.copy(EXAMPLES / "local_fleet.py", dana.home)
    hub.run("atoll", "apply", "-", input=(EXAMPLES / "hospitals/fleet.toml").read_text())
    command = ("python", "hospitals/run.py", "--context", "consortium", *(() if PROVES else ("--short",)))
    said = ""
    with dana.start(*command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as run:
        try:
            for line in run.stdout:
                said += line
                if asked := re.search(r"run: atoll code approve (\w+)", line):
                    approve(hospitals, asked[1])
            assert run.wait() == 0, said[-4000:]
        finally:
            run.terminate()
    assert re.search(r"AUC 0\.\d+ at epsilon 3\.\d+ for each patient", said), said
    sent = hospitals[2].json("audit", "report")["sent"]
    assert sent
    assert not {"requests", "update"} & {row["content"] for row in sent}
