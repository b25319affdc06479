"""The examples and the options of jobs train, evaluate and export over a stand-in for a GPU."""

import json
import re
import runpy
import shutil
import tomllib
from pathlib import Path

import pytest
from daemon_cluster import ROOT, write_digits
from PIL import Image
from preloaded import preloaded
from safetensors.torch import save_file

from tests.effort import only_first

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]
EXAMPLES = ROOT / "examples"


def run(*words):
    done = preloaded(for_sites=True).run([*map(str, words)], "", "", 800)
    assert done.returncode == 0, done.stdout + done.stderr


def try_job(folder, source, job, *options, script=()):
    """Return what a trial prints."""
    (folder / "code").mkdir(exist_ok=True)
    shutil.copy(Path(__file__).with_name("second_device.py"), folder / "code")
    (folder / "code/main.py").write_text(f"import second_device\n{source}")
    (folder / "job.toml").write_text('code = "code"\n' + re.sub(r"(?m)^(code|needs|repeat) = .*", "", job))
    words = [*script, "job", "try", folder / "job.toml", "--json", *options]
    done = preloaded(for_sites=True).run([*map(str, words)], "", "", 800)
    assert '"problems"' in done.stdout, done.stdout + done.stderr
    # Without ``needs``, which would be downloaded, the installed packages are used.
    assert [problem for problem in json.loads(done.stdout)["problems"] if "add needs" not in problem] == []
    return done.stdout + done.stderr


def data_of(example, folder):
    """Write a few rows, and return the arguments that name them."""
    if example == "private":
        return [write_digits(folder / "digits", part=0, samples=300)]
    if example == "retraining":
        for part in ("images", "labels"):
            (folder / "door" / part).mkdir(parents=True)
        (folder / "door/classes.txt").write_text("person\n")
        for number in range(12):
            Image.new("RGB", (64, 36), (20 * number, 90, 0)).save(folder / f"door/images/{number}.png")
            (folder / f"door/labels/{number}.txt").write_text("0 0.5 0.5 0.1 0.3\n")
        return [folder / "door"]
    maker = "text" if example in ("adapter", "classifier") else example
    run(EXAMPLES / maker / "make_data.py", folder, *[4] * (example == "photos"))
    if example == "diabetes":
        return [folder / "clinic.sqlite", "--query", "select * from visits v join patients p on p.id = v.patient"]
    names = {"breast_cancer": "patients.csv", "images": "scans", "photos": "photos-1", "table": "visits-1.csv"}
    if example in names:
        return [folder / names[example]]
    (texts,) = folder.glob("*.jsonl")
    lines = texts.read_text().splitlines(keepends=True)
    texts.write_text("".join(lines[:: len(lines) // 20]))
    return [texts]


@pytest.mark.parametrize("example", only_first(1, sorted(job.parent.name for job in EXAMPLES.glob("*/job.toml"))))
def test_an_example_trains_on_the_gpu(example, tmp_path):
    folder = shutil.copytree(EXAMPLES / example, tmp_path / example)
    job, script = (folder / "job.toml").read_text().replace("../people", str(EXAMPLES / "people")), ()
    code, base = folder / tomllib.loads(job)["code"], tomllib.loads(job).get("base", "")
    main = code / "main.py" if code.is_dir() else code
    if base.startswith("hf:"):
        from tests.unit.workers.tiny_bases import tiny_base  # noqa: PLC0415 - transformers takes seconds

        tiny_base(folder / "base", "llama" if example == "chats" else "bert")
        job, script = job.replace(base, "base"), [ROOT / "tests/process/with_transformers.py"]
    elif base:
        build = runpy.run_path(str(main))["backbone" if example == "photos" else "Transformer"]
        save_file(build().state_dict(), folder / base)
    source, data = main.read_text().replace("steps=60", "steps=2"), data_of(example, tmp_path)
    printed = try_job(folder, source, job, "--sites", 1, "--rounds", 1, "--data", *data, script=script)
    assert "gradients on the second device" in printed


DEFAULT_LOOPS = """
import torch
def model():
    return torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.Linear(4, 2))
def load(table):
    return torch.stack([table["a"], table["b"]], 1), table["y"]
def example():
    return torch.zeros(1, 2)
"""
OWN_LOOPS = f"""{DEFAULT_LOOPS}
def train(model, data):
    optimizer = torch.optim.SGD(model.to("cuda").parameters(), lr=0.1)
    if hasattr(data, "gradients"):
        for _ in data.gradients(class_weights=[1, 2]):
            optimizer.step()
    else:
        torch.nn.functional.cross_entropy(model(data[0].to("cuda")), data[1].to("cuda")).backward()
        optimizer.step()
def evaluate(model, data):
    return {{"logits": model.to("cuda")(data[0].to("cuda")), "targets": data[1].to("cuda")}}
"""
MOVED_EARLY = """
import torch
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
def model():
    return torch.nn.Linear(2, 2).to(DEVICE)
def load(table):
    return torch.stack([table["a"], table["b"]], 1).to(DEVICE), table["y"].to(DEVICE)
def train(model, data):
    torch.nn.functional.cross_entropy(model(data[0]), data[1]).backward()
"""
CODE = {"own": OWN_LOOPS, "default": DEFAULT_LOOPS, "moved early": MOVED_EARLY}
OPTIONS = [
    'proximal = 0.1\nshare = ["1.*"]\nupdate_bits = 8\nouter = "adam"',
    "processes = 2",
    "proximal = 0.1\nprivacy = { epsilon = 3.0 }",
    'privacy = { epsilon = 3.0, unit = "shard", shards = 2 }',
    'privacy = { epsilon = 3.0, unit = "site" }',
]
CASES = [(code, options) for options in OPTIONS for code in ("own", "default")] + [
    ("default", 'correction = "scaffold"\nprecision = "bf16"'),
    ("moved early", 'proximal = 0.1\npublish = "a"'),
]
JOB = 'name = "a"\ndataset = "a"\nrounds = 2\nclasses = { y = ["p", "q"] }\n'


@pytest.fixture
def rows(tmp_path):
    (tmp_path / "rows.csv").write_text("a,b,y\n" + "".join(f"{n / 99},{n % 7},{'pq'[n % 2]}\n" for n in range(99)))
    return tmp_path / "rows.csv"


@pytest.mark.parametrize(("code", "options"), only_first(1, CASES))
def test_an_option_keeps_its_tensors_on_the_models_device(code, options, rows, tmp_path):
    printed = try_job(tmp_path, CODE[code], JOB + options, "--sites", 1, "--data", rows)
    assert "gradients on the second device" in printed
    assert "cuda:0" not in printed, "DP-SGD only prints the errors that it gets around"


@pytest.mark.prove
def test_a_model_that_evaluate_moves_is_exported_with_the_names_of_its_classes(rows, tmp_path):
    source = """
import torch
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
def model():
    return torch.nn.Linear(2, 2)
def load(table):
    return {"x": torch.stack([table["a"], table["b"]], 1), "y": table["y"]}
def evaluate(model, data):
    logits, targets = model.to(DEVICE)(data["x"].to(DEVICE)), data["y"].to(DEVICE)
    return {"logits": logits, "targets": targets, "cost": torch.nn.functional.cross_entropy(logits, targets)}
def train(model, data):
    evaluate(model, data)["cost"].backward()
"""
    try_job(tmp_path, source, f'{JOB}publish = "a"', "--sites", 1, "--data", rows, "--out", tmp_path / "out")
    assert re.search(rb'"p", ?"q"', (tmp_path / "out/model.onnx").read_bytes())
