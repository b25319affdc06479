"""Jobs with the recipe causal-lm at real sites and in real trainers, from the job file to an application's request."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator

import httpx
import peft
import pytest
import torch
import transformers
from daemon_cluster import ROOT, Daemon, has_finished, scratch, that_met, wait_for
from preloaded import preloaded
from safetensors.torch import load_file

from tests.unit.workers.tiny_bases import tiny_base

pytestmark = [pytest.mark.process, pytest.mark.timeout(1800)]
SCRIPT = (str(ROOT / "tests/process/with_transformers.py"),)
JOB = 'name = "lm"\nrecipe = "causal-lm"\nseed = 1\n'
SYSTEM = {"role": "system", "content": "Write a ticket."}
QUESTION = [SYSTEM, {"role": "user", "content": "Parcel 47 to Oslo was crushed."}]


@pytest.fixture(scope="module")
def folder() -> Iterator:
    with scratch() as made:
        (made / "chats").mkdir()
        subprocess.run([sys.executable, ROOT / "examples/chats/make_data.py", made / "chats"], check=True)
        tiny_base(made / "tiny", "llama")
        yield made


@pytest.fixture(scope="module")
def sites(folder) -> Iterator[list[Daemon]]:
    lines = (folder / "chats/chats.jsonl").read_text().splitlines(keepends=True)

    def bind(site: Daemon) -> None:
        (file := site.folder / "chats.jsonl").write_text("".join(lines[site.name == "rome" : 40 : 2]))
        site.configure(f'[datasets.chats]\npath = "{file}"\ncode = "signers"\n[training.shared]\ncode = "signers"\n')
        site.script = SCRIPT

    with that_met({"berlin": "DE", "rome": "IT"}, bind) as met:
        yield met


def atoll(*words):
    return preloaded(for_sites=True).run([*SCRIPT, *map(str, words)], "", "", 1500)


def train_and_serve(sites, folder, keys):
    """Return the job and the folder of its result for transformers."""
    first, second = sites
    (folder / "job.toml").write_text(JOB + keys)
    submitted = atoll("job", "submit", folder / "job.toml", "--json", "--config", first.config)
    assert submitted.returncode == 0, submitted.stderr
    path = f"/1/jobs/{json.loads(submitted.stdout)['id']}"
    wait_for(lambda: has_finished(second.get(path)), 1500, "the job ends", sites)
    job = second.get(path)
    second.cli("job", "result", job["id"], "--out", str(folder / job["id"]), timeout_s=600)
    wait_for(lambda: first.model(*job["published"].split(":"))["state"] == "ready", 300, "it is served", sites)
    return job, folder / job["id"] / "fine-tuned"


def ask(site, path, **body):
    body |= {"temperature": 0, "max_tokens": 8}
    return httpx.post(f"http://{site.http}/v1/{path}", json=body, timeout=120).raise_for_status().json()["choices"][0]


def test_lora_on_each_sites_own_chats_is_served_and_loads_in_peft(sites, folder):
    keys = 'dataset = "chats"\nbase = "tiny"\nrounds = 3\nbatch = 4\nlearning_rate = 0.01\npublish = "tuned"\n'
    job, result = train_and_serve(sites, folder, f"{keys}[causal_lm]\nlora_rank = 8")
    assert job["final"]["loss"] < job["rounds_done"][0]["loss"]
    base = transformers.AutoModelForCausalLM.from_pretrained(folder / "tiny")
    tokenizer = transformers.AutoTokenizer.from_pretrained(result)
    prompt = tokenizer.apply_chat_template(QUESTION, add_generation_prompt=True, return_tensors="pt")
    untrained = base(**prompt).logits
    merged = transformers.AutoModelForCausalLM.from_pretrained(result)(**prompt).logits
    adapted = peft.PeftModel.from_pretrained(base, result / "adapter")(**prompt).logits
    torch.testing.assert_close(merged, adapted, rtol=0, atol=1e-3)
    assert (merged - untrained).abs().max() > 0.1
    answer = ask(sites[0], "chat/completions", model="tuned", messages=QUESTION)["message"]["content"]
    assert answer[0] == tokenizer.decode(merged[0, -1].argmax()) == "#"


def push_chats(site, folder, name, train_roles):
    """Share chats whose answers have these roles in turn; all that are held out are right."""
    for part, roles in {"train": train_roles * 100, "val": ["assistant"] * 4}.items():
        chats = [{"messages": [*QUESTION, {"role": role, "content": f"#{n}"}]} for n, role in enumerate(roles)]
        (folder / name / part).mkdir(parents=True)
        (folder / name / part / "a.jsonl").write_text("".join(f"{json.dumps(chat)}\n" for chat in chats))
    site.cli("dataset", "push", str(folder / name), "--name", name)


def submit(site, folder, keys, *options):
    (folder / "job.toml").write_text(f'{JOB}base = "tiny"\n{keys}')
    return atoll("job", "submit", folder / "job.toml", "--config", site.config, *options)


def test_a_running_job_warns_of_skipped_chats_and_its_checkpoint_loads(sites, folder):
    site = sites[0]
    push_chats(site, folder, "mixed", ["assistant", "assistant", "agent"])
    keys = 'dataset = "shared:mixed"\nbatch = 1\nepochs = 1000\nlearning_rate = 0.01\n'
    assert "a job has at most 10,000" in submit(site, folder, f"{keys}round_steps = 1").stderr
    submitted = submit(site, folder, f"{keys}round_steps = 30\n[causal_lm]\nunusable_share = 0.4", "--json")
    assert submitted.returncode == 0, submitted.stderr
    job = json.loads(submitted.stdout)["id"]
    try:
        wait_for(lambda: site.get(f"/1/jobs/{job}")["round"] > 1, 600, "two rounds are done", sites)
        assert "% of the rows that it has read" in atoll("job", "show", job, "--config", site.config).stdout
        assert "causal-lm" in atoll("job", "list", "--config", site.config).stdout
        early = atoll("job", "result", job, "--out", folder / "early", "--config", site.config)
        assert (folder / "early/checkpoint/fine-tuned").is_dir(), early.stderr
    finally:
        site.cli("job", "cancel", job)
    trained, base = (
        transformers.AutoModelForCausalLM.from_pretrained(folder / name)
        for name in ("early/checkpoint/fine-tuned", "tiny")
    )
    assert not trained.model.norm.weight.equal(base.model.norm.weight)


def test_the_recipe_chooses_its_exchange_for_slow_links_and_says_why(sites, folder):
    site, keys = sites[0], 'dataset = "chats"\nrounds = 2\nbatch = 1\nround_steps = 3\nranges = 1\n'
    figures = ("--parameters", "1e8", "--link-mbit", "20", "--train-seconds", "300")
    expected = {"ranges": 1, "update_bits": 4, "result_bits": 4, "overlap": 0.2}
    submitted = submit(site, folder, keys, "--json", *figures)
    assert submitted.returncode == 0, submitted.stderr
    answer = json.loads(submitted.stdout)
    assert answer.items() >= expected.items()
    path = f"/1/jobs/{answer['id']}"
    wait_for(lambda: has_finished(sites[1].get(path)), 600, "the job ends", sites)
    assert sites[1].get(path).items() >= expected.items()
    shown = sites[1].cli("job", "show", answer["id"]).stdout
    assert "the recipe chose update_bits = 4, result_bits = 4, overlap = 0.2" in shown
    assert "links of 20 Mbit/s, as --link-mbit says" in shown


@pytest.mark.prove
def test_a_job_that_can_train_on_no_chat_fails_in_its_first_round(sites, folder):
    push_chats(sites[0], folder, "agents", ["agent"])
    keys = 'dataset = "shared:agents"\nbatch = 4\nepochs = 1\nround_steps = 10\n'
    watched = submit(sites[0], folder, keys, "--watch")
    assert watched.returncode == 1
    assert "NoAssistantTurn" in watched.stdout


@pytest.mark.prove
def test_a_tokenizer_that_sites_cannot_serve_is_refused_at_the_submission(sites, folder):
    file = shutil.copytree(folder / "tiny", folder / "undecoded") / "tokenizer.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"decoder": None}))
    (folder / "job.toml").write_text(f'{JOB}base = "undecoded"\ndataset = "chats"\npublish = "undecoded"')
    assert "its decoder is none" in atoll("job", "submit", folder / "job.toml", "--config", sites[0].config).stderr


@pytest.mark.prove
def test_a_model_from_a_configuration_learns_a_shared_text_and_completes_it(sites, folder):
    shutil.copytree(folder / "tiny", folder / "configuration", ignore=shutil.ignore_patterns("*.safetensors"))
    (folder / "texts").mkdir()
    (folder / "texts/a.jsonl").write_text("".join(f'{{"text": "{n}: the sea is blue"}}\n' for n in range(1000)))
    sites[0].cli("dataset", "push", str(folder / "texts"), "--name", "texts")
    keys = 'dataset = "shared:texts"\nbase = "configuration"\nepochs = 2\nbatch = 8\nlearning_rate = 0.01\n'
    keys += 'outer = "none"\nround_steps = 40\npublish = "sea"\n[causal_lm]\nfrom_scratch = true\n'
    (folder / "job.toml").write_text(f'{JOB}{keys}text_column = "body"')
    assert "and has text" in atoll("job", "submit", folder / "job.toml", "--config", sites[0].config).stderr
    _, result = train_and_serve(sites, folder, keys)
    assert ask(sites[0], "completions", model="sea", prompt="512: the sea")["text"] == " is blue"
    generate = transformers.pipeline("text-generation", result)
    assert generate("512: the sea", do_sample=False)[0]["generated_text"] == "512: the sea is blue"


@pytest.mark.prove
def test_smollm2_learns_to_write_tickets_from_shared_chats(sites, folder):
    sites[0].cli("dataset", "push", str(folder / "chats"), "--name", "chats")
    keys = 'dataset = "shared:chats"\nbase = "hf:HuggingFaceTB/SmolLM2-135M-Instruct"\nepochs = 2\nbatch = 2\n'
    keys += 'round_steps = 10\nlearning_rate = 5e-4\npublish = "tickets"\n[causal_lm]\nlora_rank = 16'
    train_and_serve(sites, folder, keys)
    answer = ask(sites[0], "chat/completions", model="tickets", messages=QUESTION)
    assert (answer["message"]["content"], answer["finish_reason"]) == ("#47 Oslo damaged", "stop")


@pytest.mark.prove
@pytest.mark.parametrize("rank", [0, 4], ids=["full", "lora"])
def test_ddp_and_fsdp_give_the_weights_of_one_process(folder, rank):
    """A batch of three gives the processes unequal numbers of micro-batches."""
    keys = 'dataset = "chats"\nbase = "tiny"\nrounds = 2\nround_steps = 3\nbatch = 3\nlearning_rate = 0.003\n'
    table = f'publish = "tuned"\n[causal_lm]\nlora_rank = {rank}\nmicro_batch_tokens = 1\n'
    found = []
    for number, (above, below) in enumerate([("", ""), ("processes = 2\n", ""), ("processes = 2\n", "fsdp = true")]):
        (folder / "job.toml").write_text(JOB + keys + above + table + below)
        out, data = folder / f"tried-{rank}-{number}", folder / "chats/chats.jsonl"
        options = "--sites", 1, "--json", "--out", out, "--config", folder / "absent.toml"
        done = atoll("job", "try", folder / "job.toml", "--data", data, *options)
        assert done.returncode == 0, done.stdout + done.stderr
        found.append((load_file(out / "final.safetensors"), json.loads(done.stdout)["rounds"][-1]["metrics"]))
    (alone, metrics), *others = found
    for weights, of_several in others:
        torch.testing.assert_close(weights, alone, rtol=0, atol=2e-4)
        assert of_several == pytest.approx(metrics, rel=1e-3)
