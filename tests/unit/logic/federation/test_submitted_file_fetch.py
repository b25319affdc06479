"""``agent.logic.federation.submitted_file_fetch``; ``tests/simulation/test_job_own_code.py`` runs it on many sites."""

from agent.foundation.state_machine_interface import Woke
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.federation.job_state_machine import Restored
from agent.logic.federation.state.events import (
    BlobFailed,
    BlobLoaded,
    BlobStored,
    FetchBlob,
    Label,
    LookAgain,
    ReadBlob,
)
from agent.logic.training.parameter_header import header_of
from agent.wire.mesh_calls import Prepare
from tests.unit.logic.federation.federated_site import ANNA, BERT, ME, Bench, asked, digest, job, of, value

CODE, BASE = digest("code"), digest("base")
BUNDLE = CodeBundle("a.py", (SourceFile("a.py", b"x = 1"),)).packed()


def bench(**changes):
    return Bench(job(recipe="code", code=CODE, residency=("DE",), **changes), ANNA, BERT).start()


def test_the_code_is_fetched_read_and_offered_to_others():
    site = bench()
    (fetch,) = of(site.step(Woke()), FetchBlob)
    assert (fetch.digest, set(fetch.sources)) == (CODE, {ANNA, BERT})
    assert fetch.bytes_max == 4 << 20, "a job cannot make sites fetch a large model as its code"
    site.step(BlobFailed(CODE, "nobody has it"))
    assert [effect.digest for effect in of(site.run_to(2.0), FetchBlob)] == [CODE]
    site.around.held.add(CODE)
    assert of(site.step(BlobStored(CODE)), ReadBlob) == [ReadBlob(CODE, is_start=True)]
    assert of(site.step(BlobLoaded(CODE, BUNDLE)), Label) == [Label(CODE, ("DE",), is_own=True)]
    assert site.machine.needs(CODE)
    assert CODE in site.machine.references().needed


def test_a_job_cannot_open_up_a_blob_that_is_no_code():
    site = bench()
    site.around.held.add(CODE)
    site.step(BlobStored(CODE))
    assert of(site.step(BlobLoaded(CODE, b"parameters of another job")), Label) == []


def test_a_site_outside_the_residency_gives_the_code_away_but_does_not_fetch_it():
    site = Bench(job(recipe="code", code=CODE), ANNA)
    site.around.outlaws.add(ME)
    assert of(site.start().run_to(60.0), FetchBlob) == []
    site = Bench(job(recipe="code", code=CODE, residency=("FR",)), ANNA)
    site.around.outlaws.add(ME)
    site.around.held.add(CODE)
    assert of(site.start().step(Woke()), ReadBlob) == [ReadBlob(CODE, is_start=True)]
    assert of(site.step(BlobLoaded(CODE, BUNDLE)), Label) == [Label(CODE, ("FR",), is_own=True)]


def test_a_site_offers_the_code_of_an_ended_job_again_after_a_restart():
    ended = Restored(value=value(state="finished", round=3))
    site = Bench(job(recipe="code", code=CODE, residency=("DE",)), ANNA, restored=ended).start()
    assert of(site.run_to(60.0), FetchBlob) == []
    site.around.held.add(CODE)  # fetched for an export, or held since the job ran
    assert of(site.step(BlobStored(CODE)), ReadBlob) == [ReadBlob(CODE, is_start=True)]
    assert of(site.step(BlobLoaded(CODE, BUNDLE)), Label) == [Label(CODE, ("DE",), is_own=True)]
    site = Bench(site.the_job, ANNA, restored=ended)
    site.around.held.add(CODE)
    assert of(site.start().step(Woke()), ReadBlob) == [ReadBlob(CODE, is_start=True)]


def test_the_base_is_fetched_where_the_code_may_run_and_the_site_waits_for_it():
    site = Bench(job(recipe="code", code=CODE, base=BASE), ANNA, BERT)
    site.around.runs = False
    site.around.held.add(CODE)
    assert of(site.start().run_to(60.0), FetchBlob) == []
    site.around.runs = True
    (fetch,) = of(site.step(LookAgain()) + site.run_to(61.0), FetchBlob)
    assert (fetch.digest, fetch.bytes_max) == (BASE, 256 << 30)
    assert asked(site.run_to(90.0), Prepare) == [], "it cannot aggregate without the base"
    site.around.held.add(BASE)
    site.step(BlobStored(BASE))
    header = b'{"a":{"dtype":"F32","shape":[0],"data_offsets":[0,0]}}'
    file = len(header).to_bytes(8, "little") + header
    assert of(site.step(BlobLoaded(BASE, file)), Label) == [Label(BASE, (), is_own=True)]
    assert BASE in site.machine.references().needed


def test_parameters_of_another_job_keep_their_residency_as_a_base():
    site = Bench(job(recipe="code", code=CODE, base=BASE), ANNA)
    site.around.held.add(BASE)
    site.start().step(Woke())
    made = header_of("code/1", {"a": ()})[0]
    assert of(site.step(BlobLoaded(BASE, made)), Label) == [Label(BASE, (), is_own=False)]


def test_after_the_job_only_its_last_aggregator_and_the_committee_keep_the_base():
    for committee, is_kept in (((ME, ANNA), True), ((ANNA, BERT), False)):
        the_job = job(recipe="code", code=CODE, base=BASE, committee=committee, is_cancelled=True)
        restored = Restored(value(aggregator=ANNA))
        site = Bench(the_job, ANNA, BERT, restored=restored).start()
        named = site.machine.references().named
        assert (CODE in named, BASE in named) == (True, is_kept)


def test_packages_are_fetched_only_where_they_are_missing_and_offered_only_if_they_are_wheels():
    wheels = digest("wheels")
    site = Bench(job(recipe="code", code=CODE, wheels=wheels), ANNA)
    site.around.held.add(CODE)
    assert of(site.start().run_to(60.0), FetchBlob) == []
    site.around.lacks_packages = True
    (fetch,) = of(site.step(LookAgain()) + site.run_to(61.0), FetchBlob)
    assert (fetch.digest, fetch.bytes_max) == (wheels, 1 << 30)
    site.around.held.add(wheels)
    site.step(BlobStored(wheels))
    assert of(site.step(BlobLoaded(wheels, b"parameters of another job")), Label) == []
    other = Bench(job(recipe="code", code=CODE, wheels=wheels), ANNA).start()
    other.around.held.add(wheels)
    other.step(BlobStored(wheels))
    assert of(other.step(BlobLoaded(wheels, b"PK\3\4...")), Label) == [Label(wheels, (), is_own=True)]
