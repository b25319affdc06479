"""Fine-tuning with LoRA as in examples/adapter: hardly anything of the model travels, and it learns."""

import json
import shutil
from pathlib import Path

import pytest
from preloaded import preloaded

from agent.cli.jobs.checks_without_data import check_without_data
from agent.cli.jobs.code_bundling import make_bundle
from agent.foundation.errors import UsageError
from agent.foundation.toml_reading import parse_toml
from agent.logic.federation.job_spec import parse_job_spec

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]
EXAMPLES = Path(__file__).parents[3] / "examples"


def run(*words: object) -> str:
    done = preloaded(for_sites=True).run([*map(str, words)], "", "", 500)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def shorten(path: Path, shipped: str, tested: str) -> None:
    text = path.read_text()
    assert shipped in text
    path.write_text(text.replace(shipped, tested))


@pytest.mark.prove
def test_one_percent_of_a_transformer_travels(tmp_path: Path) -> None:
    example, out = tmp_path / "adapter", tmp_path / "out"
    shutil.copytree(EXAMPLES / "adapter", example)
    shorten(example / "make_base.py", "0.15, 150,", "0.15, 30,")
    shorten(example / "job.toml", "rounds = 5", "rounds = 3")
    run(example / "make_base.py", example)
    run(EXAMPLES / "text/make_data.py", tmp_path)
    given = [example / "job.toml", "--data", tmp_path / "texts.jsonl", "--sites", 2, "--out", out]
    told = json.loads(run("job", "try", *given, "--json"))
    assert told["problems"] == []
    assert told["rounds"][-1]["metrics"]["accuracy"] > 0.8
    whole = (example / "base.safetensors").stat().st_size
    assert (out / "final.safetensors").stat().st_size < 0.02 * whole

    job = example / "job.toml"
    spec = parse_job_spec(parse_toml(job.read_text().replace('"last.*"', '"lost.*"'), "job.toml"))
    with pytest.raises(UsageError, match=r"'last\.weight' of the model is neither in the base nor"):
        check_without_data(spec, make_bundle(spec, job), example / "base.safetensors")
