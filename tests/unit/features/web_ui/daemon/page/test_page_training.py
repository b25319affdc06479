from typing import get_args

from agent.daemon.jobs.result_routes import Part
from agent.features.web_ui.daemon.page.training import ENDINGS


def test_every_part_of_a_result_has_a_file_ending():
    assert set(ENDINGS) == set(get_args(Part))
