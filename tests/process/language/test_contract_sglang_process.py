"""The contract of language models, with the real SGLang on the CPU."""

from contract import Contract


class TestSglang(Contract):
    engine = "sglang"
