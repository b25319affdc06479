"""Models that were pushed in a faster form answer alike at a new site and at one of release 0.3."""

import re
import subprocess
from pathlib import Path

import httpx
import numpy as np
import pytest
from daemon_cluster import admit, found, running, scratch, wait_for
from PIL import Image
from released_sites import released_program
from sklearn.datasets import load_sample_image

from tests.unit.workers.small_pipelines import text_folder

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def sites():
    with scratch() as folder:
        new = found(folder, "new")
        old = admit(new, "former", extra=f'[discovery]\nseeds = ["{new.host}:7411"]\n')
        old.program = released_program(old.folder / "released", "ccaae4d7")
        with running(new, old):
            new.start().wait_ready()
            old.start().wait_ready(120)
            wait_for(lambda: "former" in new.cli("members").stdout, 120, "it has joined", (new, old))
            yield new, old


def push(site, model, name, *options):
    words = f"hf:{model}", "--name", name, "--sites", "new,former", "--timeout", "10m", *options
    said = site.cli("model", "push", *words, ok=False, timeout_s=1000)
    print(said.stdout, said.stderr)  # noqa: T201 - shown with a failure
    return said


def answer_of(server, site, path, **request):
    """Ask ``site`` until the site named ``server`` answers."""

    def served():
        answer = httpx.post(f"http://{site.http}{path}", timeout=600, trust_env=False, **request).raise_for_status()
        return answer.headers["Atoll-Served-By"] == server and answer.json()

    return wait_for(served, 60, f"{server} answers", (site,))


def test_an_old_site_serves_embeddings_with_int8(sites):
    said = push(sites[0], "sentence-transformers/all-MiniLM-L6-v2", "vectors-int8", "--precision", "int8")
    assert said.returncode == 0
    assert "a cosine of at least 0.99" in said.stdout
    request = {"model": "vectors-int8", "input": ["Where is my parcel?", "The truck brings it on Thursday."]}
    answers = (answer_of(site.name, site, "/v1/embeddings", json=request) for site in sites)
    np.testing.assert_allclose(*([entry["embedding"] for entry in answer["data"]] for answer in answers), atol=1e-6)


def test_an_old_site_forwards_photos_for_reduced_decoding(sites, tmp_path: Path):
    Image.fromarray(load_sample_image("flower.jpg")).resize((4032, 3024)).save(photo := tmp_path / "flower.jpg")
    said = push(sites[0], "microsoft/resnet-50", "pictures-reduced", "--reduced-decoding", str(tmp_path))
    # ImageNet has no class for this flower, so the model is unsure, and only the score can be expected to stay close.
    change = re.search(r"with reduced decoding of 1 of your photos: .* changes by up to ([\d.]+)", said.stdout)
    assert 0 < float(change[1]) < 0.05
    assert "does not have the task 'image-classification, with reduced decoding'" in said.stderr
    path, files = "/v2/models/pictures-reduced/ask", {"image": photo.read_bytes()}
    own, forwarded = (answer_of("new", site, path, files=files) for site in sites)
    assert own == forwarded


def test_a_push_with_int8_by_the_old_release_can_be_repeated(sites, tmp_path: Path):
    new, old = sites
    model = text_folder(tmp_path / "model", "BertForSequenceClassification", hidden_size=128, intermediate_size=256)
    words = "model", "push", str(model), "--name", "mood", "--version", "1", "--sites", "new", "--precision", "int8"
    subprocess.run([*old.program, *words, "--config", new.config], check=True)
    # The fast form is too inexact for this model. Without the comparison, only its bytes tell that it is another one.
    for options, reason in ((), "the fast one differs too much"), (("--no-check",), "as Atoll 0.3 rounded it"):
        again = new.cli(*words, *options, timeout_s=600)
        assert reason in again.stdout + again.stderr
        assert "mood:1 is published already, with the same bytes" in again.stdout
