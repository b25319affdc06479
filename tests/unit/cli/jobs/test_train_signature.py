import pytest

from agent.cli.jobs.code_bundling import make_bundle
from agent.cli.jobs.train_signature import takes_run
from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import UsageError

LOOP = "def train(model, data, run): ...\n@decorated\ndef wrapped(model, data, run): ...\ndef plain(model, data): ..."
LOOP += "\ndef bound(model, data, run): ...\nbound = partial(bound, run=1)"


def bundle_of(folder, source, **keys):
    (folder / "job.toml").write_text("")
    (folder / "main.py").write_text(f"def model(): ...\n{source}\n")
    (folder / "loop.py").write_text(LOOP)
    return make_bundle(parse_job_file({"name": "a", "dataset": "b", "code": ".", **keys}), folder / "job.toml")


@pytest.mark.parametrize(
    ("source", "keys", "expected"),
    [
        ("def train(model, data, run): ...", {}, True),
        ("def train(model, data, *, run, round): ...", {"round_seconds": 5}, True),
        ("from loop import train", {}, True),
        ("def train(model, data, run=1): ...", {}, False),
        ("def train(model, data, run): ...", {"arguments": {"run": 1}}, False),
        ("def train(model, run): ...", {}, False),
        ("from loop import bound as train", {}, False),
        ("from loop import wrapped as train", {}, False),
        ("from loop import train\ntrain = partial(train, run=1)", {}, False),
        ("def train(model, data): ...", {"dataset": "shared:corpus"}, False),
        ("", {"round_steps": 5}, False),
    ],
)
def test_only_a_run_that_no_earlier_release_could_fill_is_the_sites(tmp_path, source, keys, expected):
    assert takes_run(bundle_of(tmp_path, source, **keys)) is expected


@pytest.mark.parametrize(
    ("source", "keys", "text"),
    [
        ("def train(model, data): ...", {"round_steps": 5}, r"write train\(model, data, run\)"),
        ("def train(model, data, run=None): ...", {"round_seconds": 5}, "give run no default"),
        ("from loop import plain as train", {"round_steps": 5}, r"run.batches\(data\)"),
        ("def train(model, data, run, checkpoint): ...", {}, "remove the parameter checkpoint"),
        ("def train(model, data, run): ...", {"privacy": {"epsilon": 1.0}}, "with epsilon, train cannot take run"),
    ],
)
def test_a_train_that_cannot_do_what_the_job_asks_is_refused(tmp_path, source, keys, text):
    with pytest.raises(UsageError, match=text):
        bundle_of(tmp_path, source, **keys)
