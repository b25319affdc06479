"""Two admins may publish different files under one name and version."""

from dataclasses import replace

from agent.logic.site.models.lifecycle import SiteModels
from agent.logic.site.site_events_and_effects import LoadModel
from agent.wire.gateway_control_messages import model_key
from tests.unit.logic.site.sites_of_one_cluster import model


def test_a_late_load_of_the_losing_file_does_not_count_for_the_winning_one():
    key = model_key("m", "1")
    loser = model()
    winner = replace(loser, manifest=model("2").manifest)
    held = {loser.manifest}
    models = SiteModels(held.__contains__, lambda _: None, {})
    models.worker_up(0.0)
    models.want([loser], 0.0)
    models.want([winner], 0.0)

    models.ready(key, ("CPU",), "{}", 100)
    assert not models.can_answer("m", "1")
    held.add(winner.manifest)
    assert models.advance(1.0) == [LoadModel(key, winner, None)]
