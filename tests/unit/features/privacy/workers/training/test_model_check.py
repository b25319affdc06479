import pytest
from torch import nn

from agent.features.privacy.workers.training.model_check import check_model
from agent.logic.training.code_report_filter import KEEPS_STATISTICS, NOISY_CONSTANTS, TRAINED_NOT_SHARED
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Privacy


def frozen_norm() -> nn.Module:
    return nn.BatchNorm1d(2).requires_grad_(False)


@pytest.mark.parametrize(
    ("first", "share", "unit", "refusal"),
    [
        (nn.LayerNorm(2), (), "shard", ""),
        (nn.BatchNorm1d(2), (), "record", KEEPS_STATISTICS),
        (nn.InstanceNorm1d(2, track_running_stats=True), (), "site", KEEPS_STATISTICS),
        (frozen_norm(), (), "record", KEEPS_STATISTICS),
        (frozen_norm(), ("1.*",), "record", ""),
        (nn.Linear(2, 2), ("1.*",), "record", TRAINED_NOT_SHARED),
        (nn.Linear(2, 2).requires_grad_(False), (), "record", ""),
        (nn.Linear(2, 2).requires_grad_(False), (), "shard", NOISY_CONSTANTS),
        (nn.Linear(2, 2).requires_grad_(False), ("1.*",), "shard", ""),
    ],
)
def test_only_what_the_noise_covers_may_learn(
    first: nn.Module, share: tuple[str, ...], unit: str, refusal: str
) -> None:
    model, privacy = nn.Sequential(first, nn.Linear(2, 2)), Privacy(epsilon=1.0, unit=unit)
    if not refusal:
        check_model(model, share, privacy)
        return
    with pytest.raises(AttemptFailed) as failed:
        check_model(model, share, privacy)
    assert failed.value.summary == refusal
    assert failed.value.why.startswith(("see layer '0' (", "see '0."))
