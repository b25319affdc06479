"""``atoll job try`` runs the jobs of examples/ as their authors would, with the data that each makes."""

import json
from pathlib import Path

import pytest
from preloaded import preloaded
from safetensors.numpy import load_file

from agent.drivers.model_files.residency_labels import read_graph_label, read_tensors_label
from tests.effort import only_first

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

EXAMPLES = Path(__file__).parents[3] / "examples"
SELECTED = "select p.*, v.* from visits v join patients p on p.id = v.patient"
RESULTS = {"final.safetensors", "best.safetensors", "model.onnx"}


def make_data(example: str, folder: Path) -> None:
    words = [str(EXAMPLES / example / "make_data.py"), str(folder)]
    done = preloaded(for_sites=True).run(words, "", "", 500)
    assert done.returncode == 0, done.stderr


def try_job(*words: object, ok: bool = True) -> str:
    done = preloaded(for_sites=True).run(["job", "try", *map(str, words)], "", "", 500)
    assert (done.returncode == 0) == ok, done.stdout + done.stderr
    return done.stdout if ok else done.stdout + done.stderr


@pytest.mark.parametrize(
    ("name", "data", "more", "metric", "least"),
    only_first(
        1,
        [
            ("breast_cancer", "patients.csv", (), "auc", 0.97),
            ("diabetes", "clinic.sqlite", ("--query", SELECTED), "-mae", -56),
            ("text", "texts.jsonl", (), "accuracy", 0.85),
            ("images", "scans", (), "accuracy", 0.9),
        ],
    ),
)
def test_an_example_learns(
    name: str, data: str, more: tuple[str, ...], metric: str, least: float, tmp_path: Path
) -> None:
    make_data(name, tmp_path)
    out = tmp_path / "out"
    given = (EXAMPLES / name / "job.toml", "--data", tmp_path / data, *more)
    told = json.loads(try_job(*given, "--sites", 2, "--out", out, "--json"))
    assert told["problems"] == told["warnings"] == []
    reached = told["rounds"][-1]["metrics"][metric.removeprefix("-")]
    assert (-reached if metric.startswith("-") else reached) >= least
    assert {path.name for path in out.iterdir()} == RESULTS


def test_the_results_carry_the_residency_of_the_job_or_of_its_start(tmp_path: Path) -> None:
    make_data("breast_cancer", tmp_path)
    (tmp_path / "cancer.py").write_text((EXAMPLES / "breast_cancer/cancer.py").read_text())
    keys = (EXAMPLES / "breast_cancer/job.toml").read_text()
    for out, key in (("first", 'residency = ["DE"]'), ("second", 'start = "first/final.safetensors"')):
        (tmp_path / "job.toml").write_text(f"{key}\n{keys}")
        short = ("--sites", 1, "--rounds", 1)
        try_job(tmp_path / "job.toml", "--data", tmp_path / "patients.csv", *short, "--out", tmp_path / out)
        assert read_graph_label((tmp_path / out / "model.onnx").read_bytes()) == ("DE",)
        for name in ("final.safetensors", "best.safetensors"):
            with (tmp_path / out / name).open("rb") as file:
                assert read_tensors_label(file) == ("DE",)
            assert load_file(tmp_path / out / name)


def test_an_error_is_shown_with_its_line_and_what_the_job_file_lacks(tmp_path: Path) -> None:
    make_data("breast_cancer", tmp_path)
    for name in ("cancer.py", "job.toml"):
        text = (EXAMPLES / "breast_cancer" / name).read_text()
        kept = [line for line in text.splitlines() if not line.startswith("classes")]
        (tmp_path / name).write_text("\n".join(kept))
    told = try_job(tmp_path / "job.toml", "--data", tmp_path / "patients.csv", ok=False)
    assert 'File "cancer.py", line 11, in load' in told
    assert "AttributeError: 'list' object has no attribute 'float'" in told
    assert 'add classes = { diagnosis = ["benign", "malignant"] }' in told


def test_times_that_would_be_rounded_are_refused_with_the_type_that_keeps_them(tmp_path: Path) -> None:
    rows = "".join(f"2026-03-01 10:00:{n:02},{2 * 10**9 + n},{n}\n" for n in range(60))
    (tmp_path / "rows.csv").write_text(f"began,unread,second\n{rows}")
    (tmp_path / "main.py").write_text(
        "import torch\nmodel = lambda: torch.nn.Linear(1, 1)\ndef load(table):\n"
        "    return (table['began'][:, None] * 86400 % 60).float(), table['second'][:, None]\n"
    )
    (tmp_path / "job.toml").write_text('name = "a"\ncode = "main.py"\ndataset = "a"\nrounds = 1\n')
    told = try_job(tmp_path / "job.toml", "--data", tmp_path / "rows.csv", "--sites", 1, ok=False)
    assert "column 'began' in rows.csv line 2" in told
    assert 'set types = { began = "date" }' in told


def test_a_scaler_in_a_module_is_refused_and_warned_of_if_chance_may_explain_it(tmp_path: Path) -> None:
    rows = "".join(f"{400_100_000 + n},{2 * 10**9 + n},{n % 7},{n % 3}\n" for n in range(60))
    (tmp_path / "rows.csv").write_text(f"patient,unread,size,target\n{rows}")
    (tmp_path / "code").mkdir()
    (tmp_path / "code/fitted.py").write_text("means = []\n")
    source = (
        "import torch\nfrom fitted import means\nmodel = lambda: torch.nn.Linear(1, 3)\ndef load(table):\n"
        "    print(table['patient'].dtype)\n    means.append(table['size'].mean())\n"
        "    return table['size'][:, None] - means[0], table['target'].long()\n"
    )
    job = 'name = "a"\ncode = "code"\ndataset = "a"\nrounds = 1\n'

    def warnings(source: str, job: str) -> list[str]:
        (tmp_path / "code/main.py").write_text(source)
        (tmp_path / "job.toml").write_text(job)
        given = (tmp_path / "job.toml", "--data", tmp_path / "rows.csv", "--sites", 1, "--json")
        return json.loads(try_job(*given))["warnings"]

    job += 'types = { patient = "int64" }'
    assert warnings(source.replace("means[0]", "3"), job) == []
    (across,) = warnings(source.replace("means[0]", "means[0] + torch.rand(table.count, 1)"), job)
    assert across.startswith("load computes across rows")
    (tmp_path / "code/main.py").write_text(source)
    assert "use statistics" in try_job(tmp_path / "job.toml", "--data", tmp_path / "rows.csv", "--sites", 1, ok=False)


def test_a_changed_buffer_takes_no_outer_step(tmp_path: Path) -> None:
    (tmp_path / "rows.csv").write_text("size,target\n" + "".join(f"{n % 7},{n % 3}\n" for n in range(60)))
    (tmp_path / "job.toml").write_text('name = "a"\ncode = "main.py"\ndataset = "a"\nrounds = 1\nouter = "nesterov"\n')
    source = (
        "import torch\ndef model():\n    layer = torch.nn.Linear(1, 3)\n"
        "    layer.register_buffer('var', torch.ones(1))\n    return layer\n"
        "def load(table):\n    return table['size'][:, None], table['target'].long()\n"
        "def train(model, data):\n    model.bias.data += 1\n    model.var /= 16\n"
    )
    (tmp_path / "main.py").write_text(source)
    try_job(tmp_path / "job.toml", "--data", tmp_path / "rows.csv", "--sites", 1, "--out", tmp_path / "out")
    final = load_file(tmp_path / "out/final.safetensors")
    assert (final.keys(), final["var"]) == ({"weight", "bias", "var"}, 1 / 16)
