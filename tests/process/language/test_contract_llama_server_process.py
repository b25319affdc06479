"""The contract of language models, with the real llama-server."""

from contract import Contract


class TestLlamaServer(Contract):
    engine = "llama-server"
