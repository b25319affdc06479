"""The real vLLM and SGLang serve models from Hugging Face after the default push. The reference is transformers."""

import json
import re

import httpx
import openai
import pytest
import torch
from daemon_cluster import wait_for
from engine_sites import START_S, push, rack_and_shop, wait_until_known
from peft import LoraConfig, get_peft_model
from smollm import MODEL, download
from transformers import AutoModelForCausalLM, AutoTokenizer

pytestmark = [pytest.mark.process, pytest.mark.timeout(3 * START_S)]
QUESTION = [{"role": "user", "content": "What is the capital of France?"}]
TOKENS = 6


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """The folder of an adapter, the prompt's tokens, and the greedy answers by the models' names."""
    tokenizer = AutoTokenizer.from_pretrained(download())
    prompt = tokenizer.apply_chat_template(QUESTION, add_generation_prompt=True, return_tensors="pt")["input_ids"]
    model = AutoModelForCausalLM.from_pretrained(download(), dtype=torch.float32)

    def answer():
        return tokenizer.decode(model.generate(prompt, max_new_tokens=TOKENS, do_sample=False)[0, prompt.shape[1] :])

    answers = {"smol": answer()}
    torch.manual_seed(0)
    model = get_peft_model(model, LoraConfig(r=8, lora_alpha=32, task_type="CAUSAL_LM"))
    wanted = tokenizer("Ahoy, that be Paris, matey!", return_tensors="pt")["input_ids"]
    text, labels = torch.cat([prompt, wanted], 1), torch.cat([torch.full_like(prompt, -100), wanted], 1)
    optimizer = torch.optim.Adam([weights for weights in model.parameters() if weights.requires_grad], 3e-3)
    for _ in range(15):
        optimizer.zero_grad()
        model(text, labels=labels).loss.backward()
        optimizer.step()
    answers["pirate"] = answer()
    assert answers["pirate"].startswith("Ahoy")
    model.peft_config["default"].base_model_name_or_path = MODEL
    model.save_pretrained(folder := tmp_path_factory.mktemp("pirate"), save_embedding_layers=False)
    return folder, prompt.shape[1], answers


@pytest.mark.parametrize("engine", ["vllm", "sglang"])
def test_an_application_chats_with_a_model_and_its_adapter_through_a_second_site(engine, reference):
    adapter, prompt_tokens, answers = reference
    with rack_and_shop(engine) as (rack, shop):
        push(rack, f"hf:{MODEL}", "smol", "--engine", engine)
        push(rack, adapter, "pirate", "--base", "smol")
        wait_until_known(shop, "pirate")
        token = shop.json("app", "token", "create", "kiosk", "--scope", "infer:*")["token"]
        with openai.OpenAI(base_url=f"http://{shop.http}/v1", api_key=token, max_retries=0) as client:
            for name, text in answers.items():
                asked = {"model": name, "messages": QUESTION, "max_tokens": TOKENS, "temperature": 0}
                whole = client.chat.completions.create(**asked)
                assert whole.choices[0].message.content == text
                assert (whole.usage.prompt_tokens, whole.usage.completion_tokens) == (prompt_tokens, TOKENS)
                chunks = client.chat.completions.create(**asked, stream=True)
                assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == text

        def count_usage():
            report = json.loads(shop.cli("usage", "--since", "yesterday", "--json", ok=False).stdout)
            rows = [row for row in report["rows"] if row["application"] == "kiosk"]
            return [sum(int(row[name]) for row in rows) for name in ("requests", "prompt_tokens", "answer_tokens")]

        wait_for(lambda: count_usage()[0] == 4, 90, of=[shop])
        assert count_usage() == [4, 4 * prompt_tokens, 4 * TOKENS]
        assert re.search(r"8,19[12] tokens", shop.cli("model", "status", "smol").stdout)


def test_vllm_serves_an_architecture_that_takes_no_adapters():
    with rack_and_shop("vllm") as (rack, _):
        push(rack, "hf:distilbert/distilgpt2", "gpt", "--engine", "vllm")
        request = {"model": "gpt", "prompt": "The United States of", "max_tokens": 1, "temperature": 0}
        answer = httpx.post(f"http://{rack.http}/v1/completions", json=request, timeout=START_S, trust_env=False)
        assert answer.json()["choices"][0]["text"] == " America"
