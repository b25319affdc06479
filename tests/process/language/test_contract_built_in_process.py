"""The contract of language models, with the built-in engine."""

from contract import Contract


class TestBuiltInEngine(Contract):
    engine = "built-in"
