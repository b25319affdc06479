"""Real sites whose data differ: what counts, and what every site is told."""

import numpy as np
import pytest
from daemon_cluster import Daemon, has_finished, that_met, wait_for

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

JOB = 'name = "a"\ncode = "a.py"\ndataset = "patients"\nrounds = 2\nlearning_rate = 0.5\n'
JOB += 'classes = { clinic = ["1"] }\n'
SOURCE = """\
import torch


def model():
    return torch.nn.Linear(3, 2)


def load(table):
    table["clinic"]
    names = [name for name in table if name not in ("clinic", "outcome", "ward")]
    return torch.stack([table[name] for name in names], 1), table["outcome"].long()
"""


def bind(site: Daemon) -> None:
    """Berlin has another name for the age; rome has a column that the code does not read, and a missing GPU."""
    features = np.random.default_rng(len(site.name)).normal(size=(600, 3)).round(4)
    names = f"clinic,{'years' if site.name == 'berlin' else 'age'},bmi,glucose,outcome"
    lines = [f"{'0' * (at % 2)}1,{a},{b},{c},{int(a - b + c > 0)}" for at, (a, b, c) in enumerate(features)]
    if site.name == "rome":
        names, lines = f"{names},ward", [f"{line},7" for line in lines]
    (path := site.folder / "patients.csv").write_text("\n".join([names, *lines]))
    gpu = "[training]\ngpu = 63\n" if site.name == "rome" else ""
    site.configure(f'{gpu}[datasets.patients]\npath = "{path}"\ncode = "signers"')


def test_a_site_with_another_column_is_left_out_and_named_everywhere() -> None:
    with that_met({"berlin": "DE", "rome": "IT", "paris": "FR"}, bind) as sites:
        berlin, rome, _ = sites
        (berlin.folder / "a.toml").write_text(JOB)
        (berlin.folder / "a.py").write_text(SOURCE)
        job = berlin.json("job", "submit", str(berlin.folder / "a.toml"))["id"]

        def is_over() -> bool:
            listed = [site.get("/1/jobs")["jobs"] for site in sites]
            shown = [site.get(f"/1/jobs/{job}") for site in sites] if all(listed) else []
            return bool(shown) and all(has_finished(view) and len(view["rounds_done"]) == 2 for view in shown)

        wait_for(is_over, 200.0, "it ends", sites)
        shown = berlin.get(f"/1/jobs/{job}")
        assert {update["name"] for row in shown["rounds_done"] for update in row["counted"]} == {"rome", "paris"}
        assert shown["final"]["accuracy"] > 0.9
        for site in sites:
            text = site.cli("job", "show", job).stdout
            assert "WARNING: berlin: reads column 'years' where other sites read column 'age'" in text
            assert "column 'clinic': cells that differ only in zeros become one class" in text
            assert "WARNING: rome: was given a GPU, but trains on the CPU" in text
            assert "'ward'" not in text
        assert "warning: column 'clinic'" in rome.json("job", "logs", job)["log"]

        (berlin.folder / "a.toml").write_text(f"{JOB}sites_min = 3\n")
        job = berlin.json("job", "submit", str(berlin.folder / "a.toml"))["id"]

        def is_told_why_it_cannot_begin() -> bool:
            shown = [site.cli("job", "show", job).stdout for site in sites if len(site.get("/1/jobs")["jobs"]) == 2]
            return sum("berlin reads column 'years'" in line for line in shown) == len(sites)

        wait_for(is_told_why_it_cannot_begin, 200.0, "every site names the column", sites)
        assert berlin.get(f"/1/jobs/{job}")["round"] == 0
