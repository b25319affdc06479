"""The adapter that a job publishes, with the real peft."""

import peft
import pytest
import torch
import transformers

from agent.features.model_servers.drivers.model_archive import unpack_archive
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.training.hugging_face.fine_tuned import FineTuned
from agent.workers.training.hugging_face.publishing import check_publishable, check_published, write_published
from tests.unit.workers.tiny_bases import tiny_base
from tests.unit.workers.tiny_generators import TEMPLATE

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning:peft")]
TOKENS = torch.arange(5, 25)[None]


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return tiny_base(tmp_path_factory.mktemp("source") / "base", "llama").parent


def llama(source):
    return transformers.AutoModelForCausalLM.from_pretrained(source / "base")


def neox(_source):
    """An architecture that sites cannot convert."""
    torch.manual_seed(1)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    return transformers.GPTNeoXForCausalLM(transformers.GPTNeoXConfig(vocab_size=288, **sizes))


def trained(base, seed=3, adapter_name="default", **lora):
    torch.manual_seed(seed)
    lora = {"target_modules": "all-linear", "task_type": "CAUSAL_LM", "init_lora_weights": False, **lora}
    return peft.get_peft_model(base, peft.LoraConfig(**lora), adapter_name).eval()


def of_job(model, source, share=("*lora_*", "*modules_to_save*"), variables=(), base="smol:1"):
    return FineTuned(model, CodeBundle("a.py", (SourceFile("a.py", b""),), share=share), source, variables, base)


@pytest.mark.parametrize("make_base", [llama, neox])
def test_peft_gives_the_trained_outputs_with_the_published_files(source, tmp_path, make_base):
    model = trained(make_base(source), adapter_name="mine", use_rslora=True)
    assert check_publishable(of_job(model, source), "adapter").modules
    write_published(of_job(model, source), "adapter", tmp_path / "file")
    with (tmp_path / "file").open("rb") as file:
        assert unpack_archive(file.fileno(), tmp_path / "files").base == "smol:1"
    loaded = peft.PeftModel.from_pretrained(make_base(source), tmp_path / "files")
    assert loaded(input_ids=TOKENS).logits.equal(model(input_ids=TOKENS).logits)


def test_a_site_agrees_only_with_the_file_of_its_own_adapter(source, tmp_path):
    write_published(of_job(trained(llama(source)), source), "adapter", tmp_path / "file")

    def agrees(base="smol:1", **changes):
        with (tmp_path / "file").open("rb") as file:
            own = of_job(trained(llama(source), **changes), source, base=base)
            return check_published(own, "adapter", file.fileno(), None).agrees

    assert agrees()
    assert not any([agrees(seed=4), agrees(lora_alpha=9), agrees(target_modules=["q_proj"]), agrees("smol:2")])


@pytest.mark.parametrize(
    ("lora", "said"),
    [
        ({"use_dora": True}, "DoRA"),
        ({"modules_to_save": ["norm"]}, "modules_to_save"),
        ({"init_lora_weights": "pissa"}, "pissa"),
        ({"target_modules": ["lm_head"]}, "output layer"),
        (None, "get_peft_model"),
    ],
)
def test_what_is_no_plain_lora_is_refused(source, lora, said):
    model = llama(source) if lora is None else trained(llama(source), **lora)
    with pytest.raises(AttemptFailed, match=said):
        check_publishable(of_job(model, source), "adapter")


def test_a_trained_parameter_beside_the_adapter_is_refused(source):
    with pytest.raises(AttemptFailed, match=r"share has .*norm"):
        check_publishable(of_job(trained(llama(source)), source, share=("*lora_*", "*norm*")), "adapter")


def test_the_tokenizer_must_make_the_prompts_of_the_base(source):
    tokenizer = transformers.AutoTokenizer.from_pretrained(source / "base")
    model = of_job(trained(llama(source)), source, variables=[tokenizer])
    tagged = "{% generation %}{{ one.content }}{% endgeneration %}"
    tokenizer.chat_template = TEMPLATE.replace("{{ one.content }}", tagged)
    check_publishable(model, "adapter")
    tokenizer.chat_template = TEMPLATE.replace("{{ one.content }}", "{{ one.role }}: {{ one.content }}")
    with pytest.raises(AttemptFailed, match="chat template gives other prompts"):
        check_publishable(model, "adapter")
    tokenizer.chat_template = TEMPLATE
    tokenizer.add_tokens(["<ticket>"])
    with pytest.raises(AttemptFailed, match="other tokens"):
        check_publishable(model, "adapter")


def test_an_adapter_with_nan_is_not_published(source, tmp_path):
    model = trained(llama(source))
    next(parameter for name, parameter in model.named_parameters() if ".lora_B" in name).data[0, 0] = torch.nan
    with pytest.raises(AttemptFailed, match="NaN or infinite"):
        write_published(of_job(model, source), "adapter", tmp_path / "file")
