"""A model with more files than release 0.5 can read, with such a site in the cluster."""

import json
import struct

import pytest
from daemon_cluster import admit, found, running, scratch, wait_for
from released_sites import RELEASE_0_5, released_program
from serving_site import MAGIKA

from agent.wire.limits import MODEL_FILES_MAX

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]
LABELS = {0: "entailment", 1: "contradiction"}
UNCONVERTED = ("--task", "zero-shot-classification", "--defaults", '{"candidate_labels": ["a", "b"]}')


def write_sharded_model(folder, count):
    """Write a classifier whose shards have one tensor each. It is never loaded."""
    folder.mkdir()
    shards = {f"w{number}": f"model-{number:05}-of-{count:05}.safetensors" for number in range(1, count + 1)}
    for tensor, name in shards.items():
        header = json.dumps({tensor: {"dtype": "F32", "shape": [1], "data_offsets": [0, 4]}}).encode()
        (folder / name).write_bytes(struct.pack("<Q", len(header)) + header + bytes(4))
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": shards}))
    config = {"model_type": "bert", "architectures": ["BertForSequenceClassification"], "id2label": LABELS}
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "tokenizer.json").write_text("{}")
    return str(folder)


def test_the_older_site_is_named_keeps_working_and_gets_the_model_after_its_upgrade() -> None:
    with scratch() as folder:
        new = found(folder, "new")
        old = admit(new, "old", extra=f'[discovery]\nseeds = ["{new.host}:7411"]\n')
        own_program, old.program = old.program, released_program(folder / "released", RELEASE_0_5)
        both = (new, old)
        sharded = write_sharded_model(folder / "sharded", MODEL_FILES_MAX - 1)

        def is_served(model):
            return any(row["name"] == model and row["state"] == "ready" for row in old.get("/1/status")["models"])

        def count_files():
            return sum(row["state"] == "whole" for row in old.get("/1/blobs")["blobs"])

        with running(*both):
            new.start().wait_ready()
            old.start().wait_ready()
            wait_for(lambda: "old" in new.alive(), 60, "they meet", both)
            new.cli("model", "push", str(MAGIKA), "--name", "m", "--sites", "old")

            pushed = new.cli("model", "push", sharded, "--name", "m", "--sites", "old", *UNCONVERTED, "--no-check")
            assert "old cannot fetch it before an upgrade" in pushed.stderr
            assert f"up to 64 files, and it has {MODEL_FILES_MAX}" in pushed.stderr
            printed = new.cli("get").stdout
            assert new.cli("diff", "-", text=printed).stdout == ""

            new.cli("model", "push", str(MAGIKA), "--name", "later", "--sites", "old")
            assert is_served("later")
            assert is_served("m"), "it keeps the version that it knows"

            old.stop()
            old.program = own_program
            old.start().wait_ready()
            wait_for(lambda: count_files() > MODEL_FILES_MAX, 120, "it fetches all files after its upgrade", both)
