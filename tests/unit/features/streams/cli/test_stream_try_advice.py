"""``atoll stream try`` says where to go if only other sites serve the model."""

from types import SimpleNamespace

import pytest

from agent.features.streams.cli import stream_try


@pytest.mark.usefixtures("canned")
def test_a_model_of_another_site_is_to_be_tried_there(atoll, founded, tmp_path, monkeypatch):
    reason = "shop: the request has no residency label, so it may not leave its site"
    monkeypatch.setattr(stream_try, "run_process", lambda *_, **__: SimpleNamespace(failure="1", reason=reason))
    (file := tmp_path / "fleet.toml").write_text('[stream.s]\nsource = "a"\nmodel = "clip"\nevents = "all"\nsink = "b"')
    said = atoll("stream", "try", file, "--video", file, "--out", tmp_path, "--config", founded)
    assert "try it at a site that serves clip" in said.err
