"""Models that an operator loads, unloads and releases at one site."""

import json
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite


def test_a_model_is_loaded_and_unloaded(atoll: "Atoll", canned: "CannedSite") -> None:
    assert "m is ready here" in atoll("model", "load", "m").out
    unloaded = atoll("model", "unload", "m:1").out
    assert "m:1 is not served here any more; atoll model load m:1 serves it again" in unloaded
    assert json.loads(atoll("model", "load", "m:1", "--json").out) == {}
    assert canned.asked == [("load", "m"), ("unload", "m:1"), ("load", "m:1")]
    assert atoll("model", "load", "m:").code == 2


def test_a_model_is_released_and_what_held_it_back_is_told(canned: "CannedSite", atoll: "Atoll") -> None:
    assert "it was refused: it crashed" in atoll("model", "release", "bad:1").out
    assert "nothing to release" in atoll("model", "release", "good:2").out
    assert json.loads(atoll("model", "release", "good:2", "--json").out)["state"] == "ready"
    assert canned.asked == [("release", f"{model}") for model in ("bad:1", "good:2", "good:2")]
    refused = atoll("model", "release", "good")
    assert refused.code == 2
    assert "NAME:VERSION" in refused.err
