"""The search finds the tokens that transformers generates."""

import numpy as np
import pytest
import torch
from transformers import GPT2Config, GPT2LMHeadModel

from agent.features.pipelines.workers.beam_search import best_tokens, drawn_tokens

END, FORBIDDEN, TOKENS_MAX = 0, 3, 9


@pytest.mark.slow
@pytest.mark.parametrize("beams", [1, 2, 5])
def test_the_best_sequence_is_that_of_transformers(beams: int) -> None:
    torch.manual_seed(7)
    config = GPT2Config(
        vocab_size=14, n_embd=16, n_layer=1, n_head=2, initializer_range=0.4, bos_token_id=1, eos_token_id=END
    )
    model, texts, lengths = GPT2LMHeadModel(config).eval(), [], set()

    def step(tokens: list[int], rows: list[int]) -> np.ndarray:
        texts[:] = [[*texts[row], token] for token, row in zip(tokens, rows, strict=True)]
        with torch.no_grad():
            return model(torch.tensor(texts)).logits[:, -1].log_softmax(-1).numpy()

    def restrict(scores: np.ndarray, _: list[int]) -> None:
        scores[FORBIDDEN] = -np.inf

    for first in range(1, 14):
        texts[:] = [[]]
        found = best_tokens(step([first], [0]), step, restrict, beams=beams, end=END, tokens_max=TOKENS_MAX)
        wanted = model.generate(
            torch.tensor([[first]]),
            num_beams=beams,
            max_new_tokens=TOKENS_MAX,
            suppress_tokens=[FORBIDDEN],
            pad_token_id=END,
        )
        assert found == [token for token in wanted[0, 1:].tolist() if token != END]
        lengths.add(len(found))
    assert len(lengths) > 1, "some end by themselves"


def test_tokens_are_drawn_as_often_as_the_temperature_makes_them_likely() -> None:
    scores = np.log([[1e-30, 0.2, 0.8]])
    found = drawn_tokens(
        scores,
        lambda *_: scores,
        lambda *_: None,
        temperature=0.5,
        random=np.random.default_rng(7),
        end=END,
        tokens_max=4000,
    )
    assert found.count(1) / 4000 == pytest.approx(0.2**2 / (0.2**2 + 0.8**2), abs=0.015)
