"""Packing changes no token's loss, which transformers computes for each sample alone."""

import pytest
import torch
import transformers

from agent.features.language.workers.causal_lm.packing import micro_batches
from agent.features.language.workers.causal_lm.samples import Sample
from tests.unit.workers.tiny_generators import SIZES


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
@pytest.mark.parametrize(("sequence", "tokens_max"), [(16, 40), (16, 7), (0, 40)])
@torch.no_grad()
def test_packed_samples_have_the_loss_of_single_ones(kind, sequence, tokens_max):
    torch.manual_seed(1)
    config = transformers.AutoConfig.for_model(
        kind, **SIZES | {"max_position_embeddings": 16, "initializer_range": 0.3}
    )
    model = transformers.AutoModelForCausalLM.from_config(config).eval()
    rows = [torch.randint(3, 200, (length,)) for length in (2, 16, 5, 9, 3, 3, 12, 7, 2)]
    wanted = sum(model(row[None], labels=row[None]).loss * (len(row) - 1) for row in rows)
    parts = micro_batches([Sample(row) for row in rows], sequence, tokens_max)
    found = 0
    for part in parts:
        assert part.inputs.numel() <= tokens_max or len(part.inputs) == 1
        logits = model(part.inputs, position_ids=part.positions, use_cache=False).logits
        found += torch.nn.functional.cross_entropy(logits.flatten(0, 1), part.targets.flatten(), reduction="sum")
    assert float(found) == pytest.approx(float(wanted), rel=1e-5)
    assert sum(part.tokens for part in parts) == sum(len(row) - 1 for row in rows)
    assert (sum(len(part.inputs) for part in parts) < len(rows)) == bool(sequence)
