"""The contract of language models, with the real ``transformers serve``."""

from contract import Contract


class TestTransformersServe(Contract):
    engine = "transformers"
