from pathlib import Path

import pytest

from agent.foundation.errors import ConfigError, Malformed
from agent.logic.bundles.error_summary import summary_of
from agent.logic.training.safetensors_header import parse_tensor_file
from agent.logic.training.trainer_messages import AttemptFailed, LocalData
from agent.workers.data.local_data import read_local_data


def test_other_sites_hear_the_type_and_the_line_and_never_the_text(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as raised:
        read_local_data(LocalData(str(tmp_path / "patients")), {})
    assert "patients" in str(raised.value)
    assert summary_of(raised.value) == "the site's dataset cannot be read"
    with pytest.raises(Malformed) as unnamed:
        parse_tensor_file(b"patient 7, who is ill")
    assert summary_of(unnamed.value).startswith("Malformed at safetensors_header.py:")
    assert summary_of(ValueError("patient 7")) == "ValueError"


def test_what_was_written_for_them_is_told_instead() -> None:
    assert summary_of(AttemptFailed("/srv/data: no", summary="it was ended")) == "it was ended"
