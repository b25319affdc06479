"""A move takes along only the samples and file names that may be at the new place."""

import sqlite3
from contextlib import closing

from agent.config.sections.datasets import DatasetSection
from agent.config.sections.site import SiteSection
from agent.config.settings import SiteSettings
from agent.features.learning.daemon.sample_moves import delete_samples, plan_samples
from agent.features.learning.drivers.sample_store import Sample, SampleStore
from agent.features.streams.daemon.stream_stores import former_file_lists
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers.stream_run import source_spec
from agent.wire.origin import Origin


def site(folder, residency=(), **sources):
    datasets = {"kept": DatasetSection(collect="m", residency=residency)}
    return SiteSettings(site=SiteSection(state_dir=folder), datasets=datasets, sources=sources)


def add(folder, text, *origins, source=""):
    with closing(SampleStore(folder)) as store:
        store.add(Sample(text, 0, "random", request=text, source=source, cells={"a": text}, derives_from=origins))


def content(folder):
    return b"".join(file.read_bytes() for file in folder.rglob("*") if file.is_file())


def test_restricted_samples_are_named_and_deleted_with_their_copies(tmp_path):
    kept = tmp_path / "samples/kept"
    add(kept, "SECRET frame", Origin("source", "ward", ("DE",)))
    add(kept / "waiting", "SECRET request", Origin("request"), Origin("request", "", ("FR",)))
    add(kept, "free to go", Origin("request", "", ("DE", "US")))
    (tmp_path / "model-logs").mkdir()
    for copy in (kept / "labelled", tmp_path / "model-logs/m.log"):
        copy.write_text("SECRET")
    waits_for, (requests, frames) = plan_samples(site(tmp_path), "US", (), ())
    assert (waits_for, "stay in FR" in requests, "source ward" in frames) == ([], True, True)
    delete_samples(site(tmp_path), "US", ())
    assert (b"SECRET" in content(tmp_path), b"free to go" in content(tmp_path)) == (False, True)


def test_samples_of_an_earlier_release_need_a_residency_of_their_data_set_or_source(tmp_path):
    add(kept := tmp_path / "samples/kept", "old frame", source="ward")
    with closing(sqlite3.connect(kept / "samples.db")) as database:
        database.executescript("drop trigger forget_provenance; drop table provenance")
    with closing(SampleStore(kept)) as store:
        assert "earlier release" in plan_samples(site(tmp_path), "US", (), ())[0][0]
        assert plan_samples(site(tmp_path, ("US",)), "US", (), ()) == ([], [])
        delete_samples(site(tmp_path, ("US",)), "US", ())
        for residency, deletions in ((("DE",), 1), ((), 1), (("DE", "US"), 0)):
            store.follow_sources([Origin("source", "ward", residency)])
            assert [*map(len, plan_samples(site(tmp_path), "US", (), ()))] == [0, deletions]


def test_only_present_sources_keep_the_names_of_their_files(tmp_path):
    settings = site(tmp_path, ward=SourceSection(url="/srv/frames"))
    settings.streams_dir.mkdir()
    (file := tmp_path / source_spec("falls", "ward", settings).state_file).touch()
    assert (former_file_lists(settings, ["falls"]), former_file_lists(site(tmp_path), ["falls"])) == ([], [file])
