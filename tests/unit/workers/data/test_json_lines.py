import pytest

from agent.workers.data.errors import DatasetUnreadable
from agent.workers.data.json_lines import read_json


def test_a_cell_that_is_nested_too_deep_is_refused_with_its_line(tmp_path):
    (path := tmp_path / "a.json").write_text(f'{{"a": 1}}\n{{"a": {"[" * 300_000}{"]" * 300_000}}}')
    with pytest.raises(DatasetUnreadable, match="line 2"):
        read_json(path)
