"""A job with its own code on real sites: who may run it, and who says no before the first round."""

from typing import Any
from urllib.error import HTTPError

import numpy as np
import pytest
from daemon_cluster import Daemon, check_not_failed, has_finished, that_met, wait_for
from page_client import page_data, viewer
from safetensors.numpy import load_file, save_file
from wheel_files import OWN_TAG, compiled_module, make_wheel

from agent.drivers.system import keystore
from tests.unit.daemon.api.stated_roles import stated_roles

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

JOB = """\
name = "cancer"
code = "cancer.py"
dataset = "patients"
rounds = 3
learning_rate = 0.5
sites_min = 2
needs = ["numpy>=2", "brought==1.0"]
wheels = "wheels"
base = "model.safetensors"
share = ["1.*"]
"""
SOURCE = """\
import torch
from brought import _json


class Model(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))


def load(table):
    inputs = torch.stack([table["size"], table["age"]], 1)
    print("rows:", len(inputs), _json.__name__)
    return inputs / 50, (table["size"] > 25).long()
"""
QUOTING = SOURCE.replace(
    "Linear(2, 2))\n",
    """Linear(2, 2))
    def forward(self, inputs):
        if self.training: raise ValueError("could not convert 'Anna'")
        return super().forward(inputs)
""",
)
"""Fails in its first round, with a message such as those that quote a row."""
OPENING = (
    SOURCE.replace("from brought import _json", "import _json")
    + """

def train(model, data):
    open("base/model.safetensors", "rb").close()
    model[1].bias.data += 0.01
"""
)


def bind(site: Daemon) -> None:
    """Rows of its own; paris allows no code, and berlin has its admin as a reviewer."""
    rows = "".join(f"{n % 50},{(n * 7 + len(site.name)) % 90}\n" for n in range(200))
    (site.folder / "patients.csv").write_text("size,age\n" + rows)
    allowed = "none" if site.name == "paris" else "approved"
    site.configure(f'[datasets.patients]\npath = "{site.folder / "patients.csv"}"\ncode = "{allowed}"')
    if site.name == "berlin":
        key = keystore.load_admin(site.identity_dir / "admin.key").public_key().public_bytes_raw()
        site.config.write_text(f'{site.config.read_text()}[review]\nreviewers = ["root={key.hex()}"]\n')


def told(site: Daemon, job: str) -> dict[str, str]:
    """What each site says of the job, as ``site`` sees it."""
    return {row["name"]: row["reason"] for row in site.get(f"/1/jobs/{job}")["participants"]}


def test_code_runs_where_it_is_approved() -> None:
    with that_met({"berlin": "DE", "rome": "IT", "paris": "FR"}, bind) as (berlin, rome, paris):
        (berlin.folder / "cancer.toml").write_text(JOB)
        (berlin.folder / "cancer.py").write_text(SOURCE)
        name, compiled = compiled_module()
        files = {"brought/__init__.py": "", f"brought/{name}": compiled}
        wheel = make_wheel(berlin.folder / "wheels", tag=OWN_TAG, files=files)
        save_file({"0.weight": np.eye(2), "0.bias": np.zeros(2)}, berlin.folder / "model.safetensors")
        job = str(berlin.json("job", "submit", str(berlin.folder / "cancer.toml"))["id"])

        def is_told_everywhere() -> bool:
            said = [told(site, job) for site in (berlin, rome, paris)]
            return all(
                "is not approved here" in reasons.get("rome", "")
                and "is for shipped recipes only here" in reasons.get("paris", "")
                for reasons in said
            )

        wait_for(is_told_everywhere, 20.0, "each site says no, and all see it", [berlin, rome])

        def listed() -> dict[str, object]:
            (row,) = rome.json("code", "list")["code"]
            return row if row["is_here"] else {}

        digest = str(wait_for(listed, 20.0, "the code arrives")["digest"])
        shown = rome.cli("code", "show", digest[:8]).stdout
        assert SOURCE.splitlines()[-1] in shown
        assert f"wheel      {wheel.name} (" in shown
        signed = berlin.cli("code", "approve", digest[:8], "--fleet").stdout
        assert "whose operators name no reviewers: rome" in signed
        (row,) = rome.json("code", "approve", digest[:8])["jobs"]
        assert row["state"] == "allowed" or "still fetches the " in row["reason"]
        wait_for(lambda: berlin.get(f"/1/jobs/{job}")["aggregator"], 20.0, "it begins")

        def ended() -> dict[str, Any]:
            shown = berlin.get(f"/1/jobs/{job}")
            check_not_failed(shown)
            return shown if shown["state"] == "finished" else {}

        shown = wait_for(ended, 120.0, "it ends", [berlin, rome])
        counted = {update["name"] for update in shown["rounds_done"][-1]["counted"]}
        assert counted == {"berlin", "rome"}
        assert shown["final"]["accuracy"] > 0.6
        wait_for(lambda: has_finished(rome.get(f"/1/jobs/{job}")), 20.0, "rome knows")
        rome.cli("job", "result", job, "--out", str(rome.folder / "out"))
        assert sorted(load_file(rome.folder / "out/final.safetensors")) == ["1.bias", "1.weight"]
        assert (rome.folder / "out/model.onnx").exists(), "with the base"

        assert rome.json("job", "logs", job)["log"].startswith("rows: 180 brought._json\nrows: 20")

        rome.stop()
        rome.start().wait_ready()
        assert rome.json("job", "logs", job)["log"].startswith("rows: 180 brought._json\nrows: 20")
        (row,) = rome.json("code", "list")["code"]
        assert row["approved_at"], "approvals survive a restart"
        rome.cli("code", "revoke", digest[:8])
        rome.wait_for_log(f"code {digest} is revoked by the operator")

        check_that_viewers_get_no_message(berlin, rome)
        wrong_column = SOURCE.replace('table["age"]', 'table["Alter"]')
        assert "KeyError 'Alter' at wrong.py:11" in failed_job(wrong_column, berlin, rome)["reason"]
        for site in (berlin, rome):
            (site.folder / "patients.csv").write_bytes(b"\0\1\2" * 1000)
        shown = failed_job(SOURCE, berlin, rome)
        assert "no site can begin the job: the site's dataset " in shown["reason"]
        assert str(rome.folder / "patients.csv") in str(shown["participants"]), "rome's own error"
        assert str(rome.folder) not in str(page_data(rome, f"/data/job/summary?job={shown['id']}"))


def check_that_viewers_get_no_message(berlin: Daemon, rome: Daemon) -> None:
    job = approved_job(QUOTING, berlin, rome)
    wait_for(lambda: "Anna" in told(rome, job)["rome"], 60.0, "rome's own error", [rome])
    seen = seen_by_viewers(rome, job)
    assert "ValueError at wrong.py:9" in seen
    assert "Anna" not in seen


def seen_by_viewers(site: Daemon, job: str) -> str:
    """The answers of all routes that the web UI's read-only role may use; those that need more arguments refuse."""
    get, answers = viewer(site), []
    for route in sorted({route for route, role in stated_roles().items() if role == "viewer"} - {"GET /events"}):
        path = route.split()[1].format(name=site.name, digest=site.get(f"/1/jobs/{job}")["code"])
        try:
            answers.append(get(f"{path}?job={job}"))
        except HTTPError as error:
            with error:
                answers.append(error.read())
    return str(answers)


def approved_job(source: str, berlin: Daemon, rome: Daemon) -> str:
    """Submit a job whose code both sites approve; return its id."""
    (berlin.folder / "wrong.toml").write_text(JOB.replace("cancer", "wrong"))
    (berlin.folder / "wrong.py").write_text(source)
    job = str(berlin.json("job", "submit", str(berlin.folder / "wrong.toml"))["id"])
    code = berlin.get(f"/1/jobs/{job}")["code"]
    for site in (berlin, rome):
        wait_for(lambda site=site: code in str(site.json("code", "list")), 20.0, "the code arrives")
        site.cli("code", "approve", code)
    return job


def failed_job(source: str, berlin: Daemon, rome: Daemon) -> dict[str, Any]:
    """Submit a job that neither site can begin; return what rome says of it at the end."""
    job = approved_job(source, berlin, rome)

    def failed() -> dict[str, Any]:
        shown = rome.get(f"/1/jobs/{job}")
        return shown if shown["state"] == "failed" else {}

    found: dict[str, Any] = wait_for(failed, 40.0, "the job fails", [berlin, rome])
    return found


def test_a_job_can_still_open_its_base_after_another_job_has_brought_the_same() -> None:
    with that_met({"rome": "IT"}, bind) as (rome,):
        (rome.folder / "cancer.py").write_text(OPENING)
        (base := rome.folder / "tiny").mkdir()
        (base / "config.json").write_text('{"model_type": "tiny"}')
        save_file({"0.weight": np.eye(2), "0.bias": np.zeros(2)}, base / "model.safetensors")

        def submit(rounds: int) -> dict[str, Any]:
            keys = 'code = "cancer.py"\ndataset = "patients"\nbase = "tiny"\nshare = ["1.*"]\nsites_min = 1'
            (file := rome.folder / "cancer.toml").write_text(f'name = "cancer"\nrounds = {rounds}\n{keys}')
            return rome.json("job", "submit", str(file))

        def wait_for_rounds(job: str) -> None:
            goal = rome.listed_job(job)["round"] + 3
            wait_for(lambda: "Error" in rome.log() or rome.listed_job(job)["round"] >= goal, 60.0, "the job goes on")
            assert "Error" not in rome.log()

        first = submit(10_000)
        wait_for(lambda: rome.cli("code", "approve", first["code"], ok=False).returncode == 0, 20.0, "the code arrives")
        wait_for_rounds(first["id"])
        submit(1)
        wait_for_rounds(first["id"])
