"""A round counts only updates that were trained on the same columns."""

from types import SimpleNamespace

from agent.foundation.ids import SiteId
from agent.logic.bundles.column_kinds import COLOUR, DIGITS, GREY, NUMBERS
from agent.logic.federation.rounds.update_collection import Cohort
from agent.logic.federation.state.blob_pins import BlobPins
from agent.logic.federation.state.effect_queue import JobEnv
from agent.wire.catalog_documents import Region
from agent.wire.data_report import ColumnInfo, DataCheck, DataReport, SiteWarning
from agent.wire.mesh_calls import Offer
from tests.unit.logic.federation.federated_site import ANNA, BERT, CARL, JOB, ME, Around, digest, job, new_outbox, value

AGE = DataReport((ColumnInfo("age", NUMBERS), ColumnInfo("bmi", NUMBERS)))
YEARS = DataReport((ColumnInfo("bmi", NUMBERS), ColumnInfo("years", NUMBERS)))


class Rounds:
    def __init__(self, *regions: Region) -> None:
        self.around, self.contents = Around(ANNA, BERT, CARL), {}
        env = JobEnv(job(regions=regions), ME, new_outbox(), self.around)
        self.cohort = Cohort(env, BlobPins(env, lambda: None), self.contents.get)
        self.cohort.open(0.0)

    def offer(self, site: SiteId, data: DataReport | None, samples: int = 5) -> set[SiteId]:
        """Return the sites that count afterwards."""
        done, update = len(self.contents), digest(site.hex())
        self.around.held.add(update)
        offer = Offer(
            JOB, 1, done + 1, digest("p0"), update, samples, (), until=int(site in self.around.regions), data=data
        )
        self.cohort.collect(site, offer, value(round=done), 1.0, is_open=True)
        self.cohort.compare_data(done + 1)
        return set(self.cohort.status().fetched)

    def commit(self) -> DataCheck:
        number = len(self.contents) + 1
        check = self.cohort.data_check(number, self.cohort.list_updates(self.cohort.status().fetched))
        self.contents[number] = SimpleNamespace(data=check)
        self.cohort.open(2.0)
        return check


def test_the_majority_counts_even_if_it_comes_late_and_has_fewer_samples() -> None:
    rounds = Rounds()
    assert rounds.offer(ME, YEARS, 1000) == {ME}
    assert rounds.offer(ANNA, AGE) == {ME}
    assert rounds.offer(BERT, AGE) == {ANNA, BERT}
    assert rounds.cohort.entries[ANNA].reason == ""
    reason = f"{rounds.around.name(ME)} reads column 'years' where other sites read column 'age';"
    assert rounds.cohort.entries[ME].reason.startswith(reason)
    assert rounds.commit().misfits == (ME,)
    assert rounds.cohort.fitting([ME, ANNA, CARL], 1) == [ANNA, CARL], "it does not evaluate the result"


def test_later_rounds_keep_the_columns_of_the_first_until_a_site_has_them() -> None:
    rounds = Rounds()
    rounds.offer(ANNA, AGE)
    rounds.commit()
    rounds.offer(BERT, YEARS)
    rounds.offer(CARL, YEARS)
    assert rounds.offer(ANNA, AGE) == {ANNA}
    rounds.commit()
    assert rounds.offer(BERT, None) == set(), "an older version does not make it fit"
    assert rounds.offer(CARL, AGE) == {CARL}
    check = rounds.commit()
    assert check.misfits == (BERT,)
    assert [(warning.site, "'years'" in warning.text) for warning in check.warnings] == [(BERT, True)]


def test_older_sites_count_and_every_warning_names_its_site() -> None:
    rounds = Rounds()
    rounds.offer(ANNA, None)
    rounds.offer(BERT, DataReport(AGE.columns, "unused"))
    merged = DataReport((ColumnInfo("age", NUMBERS, DIGITS), AGE.columns[1]))
    assert rounds.offer(CARL, merged) == {ANNA, BERT, CARL}
    told = {warning.site: warning.text for warning in rounds.commit().warnings}
    assert "older version" in told[ANNA]
    assert "trains on the CPU" in told[BERT]
    assert told[CARL].startswith("column 'age': its numbers have too many digits")


def test_a_site_whose_code_failed_is_told_how_its_images_differ_once() -> None:
    rounds = Rounds()
    rounds.cohort.withdrawn(CARL, "RuntimeError", data=DataReport((ColumnInfo("image", GREY),)))
    for site in (ANNA, BERT):
        rounds.offer(site, DataReport((ColumnInfo("image", COLOUR),)))
    assert rounds.cohort.entries[CARL].reason == (
        f"RuntimeError; {rounds.around.name(CARL)} has grey images in column 'image' where other sites have colour"
        ' images; correct the data, or set types = { image = "rgb" }'
    )


def test_a_region_passes_on_what_it_has_found_about_its_sites() -> None:
    rounds = Rounds(Region("north", (ANNA,)))
    rounds.around.regions = {ANNA: "north", BERT: "north"}
    warning = SiteWarning(BERT, "reads column 'years'")
    rounds.offer(ANNA, DataReport(AGE.columns, "", (BERT,), (warning,)))
    assert rounds.commit().warnings == (warning,)
    assert rounds.cohort.fitting([ANNA, BERT], 1) == [ANNA]
    rounds.offer(ANNA, AGE)
    assert rounds.commit() == DataCheck(AGE.columns)
    rounds.offer(CARL, AGE)
    assert rounds.offer(ANNA, YEARS) == {CARL}
    rounds.commit()
    assert rounds.cohort.fitting([ANNA, BERT, CARL], 3) == [CARL]


def test_a_round_names_the_sites_that_last_trained_on_a_gpu() -> None:
    rounds, on_gpu = Rounds(), DataReport(AGE.columns, "used")
    for site, report in ((ANNA, on_gpu), (BERT, on_gpu), (CARL, AGE)):
        rounds.offer(site, report)
    check = rounds.commit()
    assert ({*check.gpu_sites}, check.warnings) == ({ANNA, BERT}, ())
    rounds.offer(ANNA, DataReport(AGE.columns, "unavailable"))
    assert rounds.commit().gpu_sites == (BERT,)


def test_a_load_that_may_be_fitted_to_each_batch_counts_with_a_warning() -> None:
    rounds = Rounds()
    assert rounds.offer(ANNA, DataReport(AGE.columns, is_load_dependent=True)) == {ANNA}
    (warning,) = rounds.commit().warnings
    assert warning.text.startswith("load gets one batch at a time")
