"""A pipeline on a GPU computes within the worker's duties, and no index reaches beyond an embedding."""

from unittest.mock import Mock

import pytest
import torch

from agent.features.pipelines.workers.torch_pipelines.loading import look_up_checked
from agent.foundation.errors import UsageError
from agent.logic.serving.error_responses import MemoryShortage
from agent.workers.runtime import gpu_duties
from tests.small_torch_models import TEXT, saved, tokenizer
from tests.unit.features.pipelines.workers.torch_pipelines.test_torch_pipeline import loaded

pytestmark = pytest.mark.slow


def test_a_run_without_memory_is_repeated_and_then_fails_as_a_shortage(tmp_path, monkeypatch):
    monkeypatch.setattr(gpu_duties, "MEMORY_RETURN_S", 0)
    monkeypatch.setattr(torch.cuda, "empty_cache", Mock())
    pipeline = loaded(saved(tmp_path, "BertForMaskedLM", TEXT, tokenizer()), "feature-extraction")
    assert pipeline.move_to("cpu", 0) == ""
    full = torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
    pipeline._pipeline.model.register_forward_pre_hook(Mock(side_effect=[full, None, full, full, full]))
    assert len(pipeline.answer(text="a b")[0]) == 4
    assert torch.cuda.empty_cache.called
    with pytest.raises(MemoryShortage):
        pipeline.answer(text="a b")


def test_an_index_beyond_an_embedding_is_refused():
    weight = torch.eye(2)
    assert look_up_checked(torch.nn.functional.embedding, torch.tensor(1), weight=weight).tolist() == [0, 1]
    with pytest.raises(UsageError, match="max_new_tokens"):
        look_up_checked(torch.nn.functional.embedding, torch.tensor([0, 2]), weight)
