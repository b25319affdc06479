"""The manual's examples for Lightning and Flower, with the real libraries. The client's test runs scikit-learn's."""

import pytest
from daemon_cluster import found, running, scratch
from framework_examples import patients, write_job

from agent.client import Client

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.timeout(900)]  # they fetch packages from pip's index


@pytest.fixture(scope="module")
def site():
    with scratch() as folder:
        patients().to_csv(folder / "patients.csv", index=False)
        berlin = found(folder, "berlin")
        berlin.configure(f'[datasets.patients]\npath = "{folder}/patients.csv"\ncode = "signers"\n')
        with running(berlin):
            berlin.start().wait_ready()
            yield Client(berlin.config)


@pytest.mark.parametrize("example", ["lightning", "NumPyClient", "ClientApp"])
def test_a_site_without_the_library_trains_and_serves_the_example(site, tmp_path, example):
    job, rows = site.submit(write_job(tmp_path, example, "sites_min = 1\n")), patients()
    assert job.metrics()["loss"][3] < job.metrics()["loss"][1]
    assert (site.ask(job.status()["published"], rows[["age", "bmi"]])["class"] == rows["ill"]).mean() > 0.9
