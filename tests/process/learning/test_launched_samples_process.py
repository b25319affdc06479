"""A job trains on collected pictures at a launcher's host, which cannot see the site's state folder."""

import io
import json
import re

import pytest
from daemon_cluster import has_finished, that_met, wait_for
from namespaces import MUST_RUN, why_not
from PIL import Image
from streams.stream_sites import push_code, table
from test_forgetting_in_a_job_process import SERVED
from test_samples_process import ask, feedback

pytestmark = [
    pytest.mark.process,
    pytest.mark.root,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(why_not()) and not MUST_RUN, reason=why_not()),
]

HOST = 'mount -t tmpfs none "$1" && hostname rack && shift 2 && RANK=0 exec "$@"'
TRAINED = """
import os
import time
from torch import nn

def model():
    return nn.Linear(64, 2)

def load(table):
    print(os.uname().nodename, "has", len(table["label"]), "rows", flush=True)
    if table["image"].max() == 255:
        open(os.path.expanduser("~/checkpoint-rows"), "w").close()
        if os.uname().nodename == "rack":
            time.sleep(600)
    return table["image"][:, 0].flatten(1) / 255, table["label"]
"""
JOB = 'name="shade"\ncode="shade.py"\ndataset="d"\nrounds=1\nsites_min=1\nclasses={label=["dark", "light"]}'


def configure(site):
    (shared := site.folder / "shared").mkdir()
    (original := site.folder / "original/dark").mkdir(parents=True)
    for grey in range(1, 5):
        Image.new("RGB", (8, 8), (grey,) * 3).save(original / f"{grey}.png")
    command = ["unshare", "--mount", "--uts", "sh", "-c", HOST, "sh", str(site.state_dir), "{processes}"]
    site.configure(
        table("serving.code", allowed="signers")
        + table("training.launcher", command=command, folder=str(shared), processes=1)
        + table("datasets.d", collect="shade", path=str(original.parent), code="signers", holdout=0.3)
        + table("datasets.only-samples", collect="another-model")
    )


def test_hosts_get_a_copy_of_the_samples_that_goes_with_an_erasure_or_the_round():
    with that_met({"clinic": "DE"}, configure) as (site,):

        def send(grey):
            Image.new("RGB", (8, 8), (grey,) * 3).save(file := io.BytesIO(), "ppm")
            ask(site, "shade", file.getvalue(), request_id=f"r{grey}")
            return feedback(site, "shade", f"r{grey}", "dark" if grey < 100 else "light")[0] == 200

        push_code(site, "shade", SERVED, "--no-check")
        for grey in (*range(0, 160, 10), 255):
            wait_for(lambda grey=grey: send(grey), 60, "feedback", [site])
        wait_for(lambda: len([*site.state_dir.glob("samples/d/labelled/*/*")]) == 17)
        (site.folder / "shade.py").write_text(TRAINED)
        (site.folder / "job.toml").write_text(JOB)
        job = site.json("job", "submit", str(site.folder / "job.toml"))["id"]
        (cache,) = wait_for(lambda: [*site.folder.glob("shared/*/work/checkpoint-rows")], 240, "the round", [site])
        site.cli("dataset", "forget", "d", "--request", "r255")
        assert not cache.parents[1].exists()
        assert not [*site.state_dir.glob("jobs/*/work/checkpoint-rows")]  # the test of load makes up such a row
        wait_for(lambda: has_finished(site.get(f"/1/jobs/{job}")), 240, "the job ends", [site])
        assert sum(map(int, re.findall(r"rack has (\d+) rows", site.cli("job", "logs", job).stdout))) == 20
        wait_for(lambda: not [*(site.folder / "shared").iterdir()], 30, "the copy is deleted")
        checks = json.loads(site.cli("doctor", "--json", ok=False, is_fresh=True).stdout)["checks"]
        assert "have started and connected" in str(next(check for check in checks if check["check"] == "launcher"))
