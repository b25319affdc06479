"""examples/classifier and examples/chats at two sites: from raw files to an application's curl.

``make test-system`` gives them tiny random models. ``make prove`` uses the real ones, and compares the results with
plain transformers and peft on the pooled data, for rows that no site has; it adds a site of the last release.
"""

import contextlib
import json
import random
import re
import runpy
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
import transformers
from daemon_cluster import ROOT, Daemon, FinalFailure, scratch, that_met, wait_for
from preloaded import preloaded
from released_sites import released_program
from safetensors.torch import load_file

from agent.cli.models.hugging_face.download import downloaded
from tests.effort import PROVES
from tests.unit.workers.tiny_bases import tiny_base

pytestmark = [pytest.mark.process, pytest.mark.timeout(3000)]
EXAMPLES = ROOT / "examples"
SCRIPT = () if PROVES else (str(ROOT / "tests/process/with_transformers.py"),)
MAKERS = {"texts": "text", "chats": "chats"}
TESTED = {"texts": 300, "chats": 40} if PROVES else {"texts": 6, "chats": 3}
TRAINED_MAX = None if PROVES else 40
POINT = 0.01


class Sites:
    """Two sites with half of the rows each."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.tested, self.pooled, self.sites = folder, {}, {}, []
        for name, example in MAKERS.items():
            words = [str(EXAMPLES / example / "make_data.py"), str(folder)]
            assert preloaded(for_sites=True).run(words, "", "", 300).returncode == 0
            rows = [*map(json.loads, (folder / f"{name}.jsonl").read_text().splitlines())]
            random.Random(1).shuffle(rows)
            self.tested[name] = rows[: TESTED[name]]
            self.pooled[name] = rows[TESTED[name] :][:TRAINED_MAX]

    def bind(self, site: Daemon) -> None:
        if site.name == "old":
            path = self.folder / "chats.jsonl"
            site.configure(f'[datasets.chats]\npath = "{path}"\ncode = "signers"')
            site.program = released_program(self.folder / "released")
            return
        settings = ""
        for name, rows in self.pooled.items():
            file = site.folder / f"{name}.jsonl"
            file.write_text("".join(json.dumps(row) + "\n" for row in rows[len(self.sites) :: 2]))
            settings += f'[datasets.{name}]\npath = "{file}"\ncode = "approved"\n'
        site.configure(settings)
        site.script = SCRIPT
        self.sites.append(site)

    def run(self, example: str, tiny: str) -> tuple[dict, Path]:
        """Submit, approve and wait; return the job and its result's folder. The example's copy gets its base, too."""
        folder, (first, second) = self.folder / example, self.sites
        shutil.copytree(EXAMPLES / example, folder)
        text = (folder / "job.toml").read_text() + "seed = 1\n"
        if PROVES:
            with downloaded(tomllib.loads(text)["base"], is_base=True) as found:
                shutil.copytree(found.path, folder / "base")
        else:
            tiny_base(folder / "base", tiny, dtype=torch.bfloat16, max_shard_size="50KB")
            text = re.sub(r'"hf:.*"', '"base"', re.sub(r"needs = .*", "", text))
            text = re.sub(r"rounds = .*", "rounds = 2", text)
            text += "publish_if_worse = true\n"  # a tiny base with random weights learns nothing in two rounds
        (folder / "job.toml").write_text(text)
        words = [*SCRIPT, "job", "submit", str(folder / "job.toml"), "--json", "--config", str(first.config)]
        done = preloaded(for_sites=True).run(words, "", "", 600)
        assert done.returncode == 0, done.stderr
        submitted = json.loads(done.stdout)
        for site in self.sites:
            shown = wait_for(
                lambda site=site: site.cli("code", "show", submitted["code"], ok=False).stdout, 60, "the code arrives"
            )
            assert "base/config.json" in shown
            site.cli("code", "approve", submitted["code"])

        def ended() -> dict | None:
            job = second.get(f"/1/jobs/{submitted['id']}")
            if job["state"] == "failed":
                raise FinalFailure(job["reason"] + first.cli("job", "logs", job["id"]).stdout)
            return job if job["state"] == "finished" else None

        job = wait_for(ended, 2000, "the job ends")
        assert "check of export: passed" in second.cli("job", "show", job["id"]).stdout
        second.cli("job", "result", job["id"], "--out", str(folder / "out"), timeout_s=600)
        assert not (folder / "out/model.onnx").exists()

        def states() -> dict[str, str]:
            return {f"{model['name']}:{model['version']}": model["state"] for model in first.get("/1/status")["models"]}

        wait_for(lambda: states().get(job["published"]) == "ready", 300, "it is served", [first])
        return job, folder / "out"

    def curl(self, path: str, body: dict):
        command = [
            "curl",
            "-sS",
            "--fail-with-body",
            "--noproxy",
            "*",
            "--json",
            json.dumps(body),
            f"http://{self.sites[0].http}{path}",
        ]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Sites]:
    with scratch() as folder:
        made = Sites(folder)
        with that_met({"berlin": "DE", "rome": "IT"} | ({"old": "FR"} if PROVES else {}), made.bind):
            yield made


def plain(out: Path, source: str, table: dict | None, epochs: int):
    """The example's code without Atoll: with the job's parameters, or trained on ``table``."""
    with contextlib.chdir(out.parent):
        code = runpy.run_path(source)
        torch.manual_seed(1)
        model = code["model"]()
    if table is None:
        found = model.load_state_dict(load_file(out / "final.safetensors"), strict=False)
        assert not found.unexpected_keys
    for _ in range(epochs):
        code["train"](model.train(), code["load"](table))
    return code, model.eval().requires_grad_(requires_grad=False)


def test_a_text_classifier_answers_like_one_that_was_pushed(cluster: Sites) -> None:
    job, out = cluster.run("classifier", "bert")
    names = ["numpy", "sklearn", "torch"]

    def table(rows: list[dict]) -> dict:
        labels = torch.tensor([names.index(row["label"]) for row in rows])
        return {"text": [row["text"] for row in rows], "label": labels}

    tested = table(cluster.tested["texts"])
    asked = ({"text": text, "truncation": True, "top_k": None} for text in tested["text"])
    answers = [cluster.curl("/v2/models/library/ask", question) for question in asked]
    served = torch.tensor(
        [[{entry["label"]: entry["score"] for entry in answer}[name] for name in names] for answer in answers]
    )
    code, trained = plain(out, "classifier.py", None, 0)
    wanted = code["evaluate"](trained, code["load"](tested))["logits"].softmax(1)
    assert (served - wanted).abs().max() < 1e-4
    first = transformers.pipeline("text-classification", out / "fine-tuned")(tested["text"][0], truncation=True)
    assert first == [{**answers[0][0], "score": pytest.approx(answers[0][0]["score"], abs=1e-4)}]
    if PROVES:
        code, pooled = plain(out, "classifier.py", table(cluster.pooled["texts"]), job["rounds"])
        logits = code["evaluate"](pooled, code["load"](tested))["logits"]
        ours, theirs = (float((scores.argmax(1) == tested["label"]).float().mean()) for scores in (served, logits))
        sys.stdout.write(f"accuracy through curl {ours:.4f}, pooled {theirs:.4f}; job: {job['final']}\n")
        assert ours >= theirs - POINT > 0.85


def test_a_language_model_with_lora_answers_chats(cluster: Sites) -> None:
    job, out = cluster.run("chats", "llama")
    chats = [chat["messages"] for chat in cluster.tested["chats"]]
    asked = ({"model": "tickets", "messages": chat[:-1], "temperature": 0, "max_tokens": 12} for chat in chats)
    answers = [cluster.curl("/v1/chat/completions", question)["choices"][0]["message"]["content"] for question in asked]
    merged = transformers.AutoModelForCausalLM.from_pretrained(out / "fine-tuned")
    merged.requires_grad_(requires_grad=False)
    code, trained = plain(out, "chats.py", None, 0)
    tested = code["load"]({"messages": map(json.dumps, chats)})
    tokens = tested[0][0][None]
    assert (merged(tokens).logits - trained(tokens).logits).abs().max() < 1e-2
    with trained.disable_adapter():
        assert (merged(tokens).logits - trained(tokens).logits).abs().max() > 0.1
    if not PROVES:
        pushed = ("model", "push", str(out / "fine-tuned"), "--name", "pushed", "--no-check")
        cluster.sites[0].cli(*pushed, timeout_s=600)
        body = {"model": "pushed", "messages": chats[0][:-1], "temperature": 0, "max_tokens": 12}
        assert cluster.curl("/v1/chat/completions", body)["choices"][0]["message"]["content"] == answers[0]
        return
    assert {update["name"] for row in job["rounds_done"] for update in row["counted"]} == {"berlin", "rome"}
    rows = {"messages": [json.dumps(chat["messages"]) for chat in cluster.pooled["chats"]]}
    _, pooled = plain(out, "chats.py", rows, job["rounds"])
    ours = float(code["evaluate"](merged, tested)["accuracy"])
    # A greedy answer is right exactly if each of its tokens is the likeliest.
    each = [float(code["evaluate"](pooled, [table])["accuracy"]) for table in tested]
    counts = [int((labels != -100).sum()) for _, labels in tested]
    theirs = sum(accuracy * count for accuracy, count in zip(each, counts, strict=True)) / sum(counts)
    right = sum(answer == chat[-1]["content"] for answer, chat in zip(answers, chats, strict=True))
    sys.stdout.write(
        f"right tokens {ours:.4f}, pooled {theirs:.4f}; right answers through curl {right} of {len(chats)},"
        f" pooled {each.count(1)}; job: {job['final']}\n"
    )
    assert ours >= theirs - POINT > 0.95
    assert right >= each.count(1) - 1
