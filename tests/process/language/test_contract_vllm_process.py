"""The contract of language models, with the real vLLM on the CPU."""

from contract import Contract


class TestVllm(Contract):
    engine = "vllm"
