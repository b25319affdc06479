"""A real trainer reads a data set that collects, while samples arrive and are forgotten."""

import io
import re

import pytest
from daemon_cluster import that_met, wait_for
from PIL import Image
from streams.stream_sites import push_code, table
from test_samples_process import ask, feedback

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

SERVED = """
from PIL.Image import Image

def answer(image: Image) -> str:
    return "dark"
"""
TRAINED = """
import time
from torch import nn

class Slow(nn.Linear):
    def forward(self, images):
        time.sleep(0.3)
        return super().forward(images.float().flatten(1) / 255)

def model():
    return Slow(64, 2)

def load(table):
    print("rows:", len(table["label"]), flush=True)
    return table["image"], table["label"]
"""
JOB = 'name="shade"\ncode="shade.py"\ndataset="d"\nrounds=500\nsites_min=1\nclasses={label=["dark", "light"]}'


def test_a_running_job_goes_on_without_a_forgotten_sample():
    settings = table("serving.code", allowed="signers") + table(
        "datasets.d", collect="shade", code="signers", holdout=0.3
    )
    with that_met({"shop": "DE"}, lambda site: site.configure(settings)) as (site,):

        def send(grey):
            Image.new("RGB", (8, 8), (grey,) * 3).save(file := io.BytesIO(), "ppm")
            ask(site, "shade", file.getvalue(), request_id=f"r{grey}")
            return feedback(site, "shade", f"r{grey}", "dark" if grey < 100 else "light")[0] == 200

        def wait_for_rounds():
            before = site.get(f"/1/jobs/{job}")["round"]
            wait_for(lambda: site.get(f"/1/jobs/{job}")["round"] > before + 2, 120, "three more rounds", [site])
            return sum(map(int, re.findall(r"rows: (\d+)", site.cli("job", "logs", job).stdout)[-2:]))

        push_code(site, "shade", SERVED, "--no-check")
        for grey in range(0, 200, 10):
            wait_for(lambda grey=grey: send(grey), 60, "feedback", [site])
        wait_for(lambda: len([*site.state_dir.glob("samples/d/labelled/*/*")]) == 20)
        (site.folder / "shade.py").write_text(TRAINED)
        (site.folder / "job.toml").write_text(JOB)
        job = site.json("job", "submit", str(site.folder / "job.toml"))["id"]
        assert wait_for_rounds() == 20
        assert send(255)
        site.cli("dataset", "forget", "d", "--request", "r50")
        assert wait_for_rounds() == 19
