"""What the control process demands of a trainer with own code; tests/process has the processes."""

import numpy as np
import pytest

from agent.drivers.training.trainer_client import _check_update, check_confined, job_secret
from agent.logic.federation.job_spec import parse_job_spec
from agent.logic.training.parameter_header import CONTROL
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.aggregation.parameter_files import Parameters, write


@pytest.mark.parametrize(
    "sandbox",
    [
        "none: landlock: Operation not supported; seccomp: no filter for riscv64",
        "seccomp (not: landlock: Operation not supported)",
        "landlock 7 (not: seccomp: Invalid argument)",
        "landlock 7, seccomp (not: landlock for 3 threads started before)",
    ],
)
def test_own_code_is_refused_where_the_kernel_cannot_confine_it(sandbox):
    check_confined("landlock 1, seccomp")
    check_confined("mount namespace, seccomp")
    with pytest.raises(AttemptFailed, match=r"runs no own code.*atoll doctor") as raised:
        check_confined(sandbox)
    assert "runs no own code" in raised.value.summary


def stored(folder, name, tensors, label="code/1"):
    path = folder / name
    with path.open("wb") as file:
        write(Parameters(label, {n: np.zeros(s, np.float32) for n, s in tensors.items()}), file)
    return path


def test_an_update_has_the_names_shapes_and_size_of_the_rounds_parameters(tmp_path):
    like = {"b": (2, 3), "a": ()}
    controls = {CONTROL + name: shape for name, shape in like.items()}
    base = stored(tmp_path, "base", like)
    _check_update(stored(tmp_path, "good", like), base, has_controls=False)
    _check_update(stored(tmp_path, "both", {**like, **controls}), base, has_controls=True)
    longer = stored(tmp_path, "longer", like)
    longer.write_bytes(longer.read_bytes() + b"Rosebud")
    bad = [
        longer,
        stored(tmp_path, "shape", {**like, "b": (3, 2)}),
        stored(tmp_path, "more", {**like, "Rosebud": (1,)}),
        stored(tmp_path, "label", like, "Rosebud"),
    ]
    for path in bad:
        with pytest.raises(AttemptFailed, match="does not have the names and shapes"):
            _check_update(path, base, has_controls=False)


def test_only_jobs_that_set_the_same_seed_share_random_numbers_and_only_at_one_site():
    def secret(site, name, **seed):
        spec = parse_job_spec({"name": name, "dataset": "d", "recipe": "mnist-2nn", **seed})
        return job_secret(site, spec.job(identifier=name, committee=()))

    assert secret(b"rome", "a") == secret(b"rome", "a")
    assert secret(b"rome", "a") not in {secret(b"rome", "b"), secret(b"paris", "a")}
    for seed in (0, 7):
        same = secret(b"rome", "a", seed=seed)
        assert same == secret(b"rome", "b", seed=seed)
        assert same not in {secret(b"paris", "a", seed=seed), secret(b"rome", "a", seed=8)}
