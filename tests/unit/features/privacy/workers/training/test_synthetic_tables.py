import torch

from agent.features.privacy.workers.training.synthetic_tables import made_up_tables
from agent.logic.bundles.code_bundle import Classes, CodeBundle, SourceFile
from agent.workers.data.column_table import ColumnTable

SOURCE = SourceFile("main.py", b"WARD, YEAR = 'north', 2024")
BUNDLE = CodeBundle("main.py", (SOURCE,), classes=(Classes("Ill", ("a", "b", "c")),))


def made_up(count: int, cell: int) -> list[dict]:
    numbers = torch.full((count,), cell)
    columns = {"ill": numbers, "year": numbers.double(), "ward": [str(cell)] * count}
    tables = made_up_tables(ColumnTable(columns, count), BUNDLE)
    assert [table["year"].dtype for table in tables] == [torch.float64] * 2
    return [{name: [*map(str, cells)] for name, cells in table.items()} for table in tables]


def test_the_cells_come_from_the_job_and_not_from_the_rows() -> None:
    varied, labels = found = made_up(5, 1)
    assert found == made_up(9, 2)
    assert "north" in varied["ward"]
    assert any("2024" in year for year in varied["year"])
    assert [len({*table["ill"]}) for table in (varied, labels)] == [3, 2]
