"""What a site tells its jobs: data, jurisdiction and abilities."""

from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest

from agent.foundation.database_write_requests import Put
from agent.foundation.ids import Digest, JobId, SiteId
from agent.logic.federation.job_state_machine import JobMachine, Restored
from agent.logic.federation.state import events as job
from agent.logic.federation.state.job_register_transitions import Cycle, CycleVersion, JobValue, evaluation, unbegun
from agent.logic.federation.state.sum_memory import FORGOTTEN_SUMS
from agent.logic.federation.state.tombstone import Tombstone, key_of
from agent.logic.identity.trust_log_entries import SetGroup
from agent.logic.identity.trust_log_signing import sign_entry
from agent.logic.site.gateway_view import view_of
from agent.logic.site.jobs import JOBS_MAX, TERMS_KEY, SiteJobs, without_data
from agent.logic.site.restored_state import StoredState
from agent.logic.site.site_events_and_effects import (
    BlobStored,
    CallReceived,
    DrainRequested,
    JobEventReceived,
    SendReply,
    Throttled,
    WallClock,
)
from agent.logic.site.transfer_hours import TransferHours
from agent.logic.training.minimum_privacy import MinimumPrivacy
from agent.wire.capability_levels import Capability
from agent.wire.catalog_documents import Job, Privacy, PrivacyUnit, Region
from agent.wire.membership_records import InboundBlock
from agent.wire.mesh_calls import JobTombstone, Push, Read
from agent.wire.messagepack_codec import unpack
from tests.unit.logic.site.sites_of_one_cluster import NOW, Node, World, a_job, model

ELSEWHERE = (Region("elsewhere", (SiteId(bytes(32)),)),)


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({}, ""),
        ({"dataset": "other"}, "no dataset 'other' here"),
        ({"residency": ("FR",)}, "restricted to FR"),
        ({"regions": ELSEWHERE}, ""),
        ({"regions": ELSEWHERE, "privacy": Privacy(secure_sum=True)}, "none of the job's regions"),
    ],
)
def test_a_site_says_why_it_does_not_train(changes: dict[str, object], said: str) -> None:
    one = World().add()
    wanted = replace(a_job("j-1", one.site.me), **changes)
    refusal = one.site.site_jobs.refusal(wanted)
    assert said in refusal
    assert bool(said) == bool(refusal)


def test_a_data_set_that_the_site_lacks_is_told_with_similar_names() -> None:
    said = without_data("wein", {"weine": 1, "patients": 1})
    assert said.startswith("this site has no dataset 'wein', but 'weine'; the job waits")
    assert without_data("weine", ["weine"]) == ""
    assert "but" not in without_data("wein", ["patients"])


@pytest.mark.parametrize(
    ("label", "residency", "is_taken"),
    [
        ((), (), True),
        (("DE", "FR"), ("DE",), True),
        (("DE", "FR"), ("FR", "DE"), True),
        (("DE", "FR"), (), False),
        (("DE",), ("DE", "FR"), False),
        (("EU",), ("DE", "FR"), True),
        (("EU",), ("EU",), True),
        (("DE", "FR"), ("EU", "DE"), False),
        (("nowhere",), ("DE",), False),
    ],
)
def test_what_is_learned_from_labelled_data_goes_nowhere_else(
    label: tuple[str, ...], residency: tuple[str, ...], *, is_taken: bool
) -> None:
    world = World()
    one = world.add()
    entry = SetGroup("EU", ("DE", "FR"))
    log = one.site.trust
    log.append(sign_entry(log, entry, world.keys.root.private_key, NOW))
    site_jobs = one.site.site_jobs
    settings = replace(one.site.settings, dataset_labels={"d": label})
    one.site._job_context.settings = settings
    wanted = replace(a_job("j-1", one.site.me), residency=residency)
    refusal = site_jobs.refusal(wanted)
    assert (refusal == "") == is_taken, refusal
    if not is_taken:
        asked = ", ".join(residency) or "anywhere"
        assert f"only; the job's residency is {asked}" in refusal


def test_a_draining_site_takes_no_part() -> None:
    world = World()
    one = world.add()
    world.feed(one, DrainRequested(is_draining=True))
    assert one.site.is_draining
    assert "draining" in one.site.site_jobs.refusal(a_job("j-1", one.site.me))


def test_a_hot_site_ends_its_trainer_and_trains_again_when_it_is_cooler() -> None:
    world = World()
    one = world.add()
    machine = with_parameters(world, one)
    world.feed(one, Throttled(1, "too hot"))
    assert view_of(one.site).throttled_because == "too hot"
    assert machine.participant.activity == "training"
    world.feed(one, Throttled(2, "too hot"))
    ended = [effect for effect in one.others if isinstance(effect, job.ReleaseTrainer)]
    assert [(effect.job.id, effect.is_paused) for effect in ended] == [("j-1", True)]
    assert one.site.site_jobs.refusal(machine.job) == "too hot"
    stopped = job.AttemptEnded(1, "its trainer was ended")
    world.feed(one, JobEventReceived(machine.job.id, stopped))
    assert machine.participant.activity == "not taking part"
    started = len([effect for effect in one.others if isinstance(effect, job.Train)])
    world.feed(one, Throttled(0, ""))
    world.run(2)
    assert machine.participant.activity == "training"
    assert len([effect for effect in one.others if isinstance(effect, job.Train)]) == started + 1
    assert machine.participant.trouble == ""


def test_a_site_with_a_paid_link_trains_at_night():
    world, hour = World(), [12]
    one = world.add()
    machine = with_parameters(world, one)
    one.site.transfers = TransferHours("22:00-06:00", lambda _: hour[0] * 3600)
    world.feed(one, WallClock(0.0))
    assert "waits for 22:00-06:00" in one.site.site_jobs.refusal(machine.job)
    assert any(isinstance(effect, job.ReleaseTrainer) for effect in one.others)
    world.feed(one, JobEventReceived(machine.job.id, job.AttemptEnded(1, "its trainer was ended")))
    hour[0] = 23
    world.feed(one, WallClock(0.0))
    world.run(2)
    assert machine.participant.activity == "training"


def test_an_open_job_wants_time_and_is_opened_once() -> None:
    world = World()
    one = world.add()
    world.submit(one, a_job("j-1", one.site.me))
    machine = one.site.site_jobs.machines[a_job("j-1").id]
    one.site.site_jobs.open(a_job("j-1", one.site.me, SiteId(bytes(32))), world.now)
    assert one.site.site_jobs.machines[a_job("j-1").id] is machine
    world.run(2)
    assert machine.value is not None
    assert machine.value.aggregator == one.site.me
    assert JOBS_MAX >= 10_000


def with_parameters(world: World, one: Node, **changes: object) -> JobMachine:
    """A job whose first parameters this site has made and committed."""
    world.submit(one, replace(a_job("j-1", one.site.me), **changes))
    world.run(2)
    (machine,) = one.site.site_jobs.machines.values()
    assert machine.aggregation is not None
    made = Digest(b"p" * 32)
    world.feed(one, BlobStored(made))
    done = job.WorkDone(machine.aggregation._token, made, 9)
    world.feed(one, JobEventReceived(machine.job.id, done))
    world.run(1)
    assert machine.value is not None
    assert machine.value.parameters == made
    return machine


def test_an_update_may_be_fetched_before_it_is_offered() -> None:
    world = World()
    one = world.add()
    machine = with_parameters(world, one)
    update = Digest(b"u" * 32)
    effects = one.site.step(BlobStored(update), world.now)
    assert not [effect for effect in effects if isinstance(effect, job.Label)]
    trained = job.Trained(1, Digest(b"p" * 32), update, 7, ())
    effects = one.site.step(JobEventReceived(machine.job.id, trained), world.now)
    assert job.Label(update, (), readers=(one.site.me,)) in effects


def test_a_blob_that_a_job_needs_is_not_removed_for_another() -> None:
    world = World()
    one = world.add()
    with_parameters(world, one)
    needed, served = Digest(b"p" * 32), Digest(b"x" * 32)
    one.site._job_effects([job.ForgetBlob(needed), job.ForgetBlob(served)], world.now)
    effects = one.site.step(BlobStored(Digest(b"y" * 32)), world.now)
    assert [e.digest for e in effects if isinstance(e, job.ForgetBlob)] == [served]


def finished_jobs(one: Node, number: int) -> dict[JobId, Restored]:
    """Jobs that ended before this start, each with a model."""
    found = {}
    for n in range(number):
        done = JobValue(
            a_job(f"j-{n}").id,
            1,
            one.site.me,
            0,
            Digest(b"p" * 32),
            None,
            "finished",
            Digest(bytes([n]) * 32),
            9,
            "",
            (),
        )
        found[a_job(f"j-{n}").id] = Restored(value=done)
    return found


def test_the_oldest_jobs_that_are_over_leave_a_tombstone_and_their_model() -> None:
    world = World()
    one = world.add()
    stored = finished_jobs(one, 3)
    numbers = iter(range(10**6))
    site_jobs = SiteJobs(
        one.site.me, 1, lambda: next(numbers), one.site._job_context, Random(1), stored, "", jobs_kept=1
    )
    for name in ("j-0", "j-1", "j-2"):
        site_jobs.open(a_job(name, one.site.me), world.now)
    effects = site_jobs.woke(world.now)
    puts = [w for e in effects if isinstance(e, job.Persist) for w in e.writes if isinstance(w, Put)]
    assert [put.table for put in puts] == ["tombstones", "tombstones"]
    assert list(site_jobs.machines) == [a_job("j-2").id]
    stone = site_jobs.tombstone(a_job("j-0").id)
    assert stone == Tombstone("finished", 0, Digest(bytes(32)), 9)
    site_jobs.open(a_job("j-0", one.site.me), world.now)
    assert a_job("j-0").id not in site_jobs.machines, "its id is never used again"


def test_a_buried_job_answers_with_its_end_and_its_model_is_still_known() -> None:
    world = World()
    one = world.add()
    wanted = replace(a_job("j-1", one.site.me), publish="m")
    stone = Tombstone("finished", 4, Digest(b"m" * 32), 77)
    one.site.site_jobs._tombstones[key_of(wanted.id)] = stone
    world.submit(one, wanted)
    assert wanted.id not in one.site.site_jobs.machines
    other = world.add()
    effects = one.site.step(CallReceived(5, other.site.me, Read(wanted.id)), world.now)
    assert SendReply(5, JobTombstone(wanted.id, "finished", 4, Digest(b"m" * 32), 77)) in effects
    ((version, _),) = one.site.versions.published()
    assert (version.manifest, version.bytes) == (Digest(b"m" * 32), 77)


@pytest.mark.parametrize("closed", [InboundBlock(0), InboundBlock.MESH | InboundBlock.DATA])
def test_a_hub_is_not_cut_off_because_its_pings_miss_a_hidden_site(closed, monkeypatch):
    """It would leave the first claim to a hidden site."""
    world = World()
    hub, shop = world.add(), world.add()
    world.meet(hub, shop)
    world.run(2)
    known = hub.site.swim.members()[shop.site.me]
    member = replace(known, is_relayed=True, record=replace(known.record, closed=int(closed)))
    monkeypatch.setattr(hub.site.swim, "members", lambda: {member.site: member})
    monkeypatch.setattr(hub.site.reachability, "current_call", lambda _: None)
    assert hub.site._job_context.is_callable(member.site) == bool(closed)


SECURE = Privacy(secure_sum=True)
REGIONS = (Region("north", ()),)


@pytest.mark.parametrize(
    ("floor", "keys", "needed"),
    [
        (MinimumPrivacy(), {}, ""),
        (MinimumPrivacy(secure_sum=True), {"privacy": Privacy(epsilon=1.0)}, "[privacy] secure_sum = true"),
        (MinimumPrivacy(epsilon_total=5.0), {"privacy": SECURE}, "[privacy] epsilon"),
        (
            MinimumPrivacy(epsilon_total=5.0),
            {"privacy": Privacy(epsilon=1.0), "correction": "scaffold"},
            'correction = "none"',
        ),
        (MinimumPrivacy(True, 5), {"sites_min": 4}, "[privacy] secure_sum = true and sites_min = 5"),
        (MinimumPrivacy(True, 5), {"sites_min": 5, "privacy": SECURE}, ""),
        (MinimumPrivacy(True, 5), {"sites_min": 5, "privacy": SECURE, "regions": REGIONS}, "region_sites_min = 5"),
        (MinimumPrivacy(True, 5), {"region_sites_min": 5, "privacy": SECURE, "regions": REGIONS}, ""),
        (MinimumPrivacy(sites_min=5), {"region_sites_min": 5, "regions": REGIONS}, "sites_min = 5"),
    ],
)
def test_a_job_below_the_floor_of_a_data_set_gets_no_data_and_is_told_the_keys(
    floor: MinimumPrivacy, keys: dict[str, object], needed: str
) -> None:
    one = World().add(dataset_floors={"d": floor})
    wanted = replace(a_job("j-1", one.site.me), **keys)
    assert one.site.site_jobs.refusal(wanted).rpartition("only to jobs with ")[2] == needed
    assert ("data" in one.site.permissions(wanted)) == (not needed)


@pytest.mark.parametrize(
    ("budget", "unit", "is_needed"), [(5.0, "record", True), (5.0, "shard", False), (0.0, "record", False)]
)
def test_code_that_could_get_around_a_budget_needs_an_approval_even_from_signers(
    budget: float, unit: PrivacyUnit, *, is_needed: bool
) -> None:
    one = World().add(code="signers", dataset_floors={"d": MinimumPrivacy(epsilon_total=budget)})
    privacy = Privacy(epsilon=1.0, unit=unit)
    wanted = replace(a_job("j-1", one.site.me), code=bytes(32), privacy=privacy)
    assert one.site._job_context.lacks_approval(wanted) == is_needed


def test_a_site_keeps_a_job_s_first_terms_also_across_a_restart() -> None:
    world = World()
    node = world.add()
    first = replace(a_job("j-1", node.site.me), privacy=Privacy(epsilon=1.0))
    other = replace(first, privacy=Privacy(epsilon=1.0, clip=0.001), is_paused=True)
    world.submit(node, first)
    assert "with another job spec" in world.submit(node, other)[0]
    assert world.submit(node, replace(first, is_paused=True), first) == ("", "")
    node.persisted.clear()
    signed_elsewhere = world.keys.document(other)
    world.feed(node, CallReceived(0, node.site.me, Push((), (signed_elsewhere,))))
    kept = node.persisted[0].row
    assert kept["key"] == TERMS_KEY + first.id
    jobs = {first.id: Restored(first=unpack(Job, kept["value"]))}
    node = world.add(stored=StoredState(documents=(signed_elsewhere,), jobs=jobs), again=node)
    assert node.site.site_jobs.find(first.id).job == replace(first, is_paused=True)
    assert world.submit(node, replace(first, is_cancelled=True)) == ("",)


@pytest.mark.parametrize(
    ("is_secure", "submitted_s", "signed_s", "is_refused"),
    [
        (True, -9, -9, True),
        (True, -9, 0, True),
        (True, None, -9, True),
        (True, -1, -1, False),
        (True, None, 0, False),
        (False, -9, -9, False),
    ],
    ids=["earlier", "resumed later", "of an older site", "later", "later, of an older site", "plain"],
)
def test_a_restored_site_joins_no_secure_sum_of_an_earlier_job(
    *, is_secure: bool, submitted_s: int | None, signed_s: int, is_refused: bool
) -> None:
    world, now_ms = World(), int(NOW.timestamp() * 1000)
    node = world.add(stored=StoredState(lost_s=NOW.timestamp() - 5))
    wanted = replace(
        a_job("j-1", node.site.me),
        privacy=Privacy(secure_sum=is_secure),
        submitted_ms=0 if submitted_s is None else now_ms + 1000 * submitted_s,
    )
    document = world.keys.document(wanted, now_ms + 1000 * signed_s)
    world.feed(node, CallReceived(0, node.site.me, Push((), (document,))))
    assert node.site.site_jobs.refusal(wanted) == (FORGOTTEN_SUMS if is_refused else "")
    node.site.bar_from_voting("it runs twice", NOW.timestamp() + 1)
    assert bool(node.site.site_jobs.refusal(wanted)) == is_secure


@pytest.mark.parametrize(("patterns", "is_open"), [((), False), (("other-*",), False), (("j-*",), True)])
def test_a_data_set_is_closed_to_jobs_that_it_does_not_list(patterns, is_open):
    site = World().add().site
    site._job_context.settings = replace(site.settings, datasets={"d": patterns})
    assert ("data" in site.permissions(a_job("j-1", site.me))) == is_open


@pytest.mark.parametrize("keys", [{"round_steps": 5}, {"publish": "m", "publish_base": "smol:1"}])
def test_a_site_outside_the_residency_and_an_older_one_have_different_reasons(monkeypatch, keys) -> None:
    world = World()
    hub, old, far = world.fleet("DE", "DE", "US")
    monkeypatch.setattr(
        "agent.logic.site.jobs.supports",
        lambda record, capability: record.site != old.site.me or capability < Capability.SPLITS_JOBS,
    )
    entries = with_parameters(world, hub, residency=("DE",), **keys).aggregation.entries
    assert entries[old.site.me].reason == "its Atoll is too old for this job; upgrade it"
    assert entries[far.site.me].reason == "its jurisdiction is not allowed"


@pytest.mark.parametrize("is_large", [False, True])
def test_a_site_of_the_last_release_stays_out_of_a_job_with_large_parameters(monkeypatch, is_large) -> None:
    world = World()
    hub, old, new = world.fleet("DE", "DE", "DE")
    monkeypatch.setattr(
        "agent.logic.site.jobs.supports",
        lambda record, capability: record.site != old.site.me or capability < Capability.SPLITS_JOBS,
    )
    hub.site.job_context.machines = hub.site.site_jobs.machines  # as the daemon wires them
    world.feed(hub, BlobStored(Digest(b"p" * 32), is_large))
    machine = with_parameters(world, hub)
    reasons = {site: entry.reason for site, entry in machine.aggregation.entries.items()}
    assert ("too old for parameters of over 8 GiB" in reasons[old.site.me]) == is_large
    assert "too old" not in reasons[new.site.me]
    assert hub.site.job_context.may_hold(machine.job, old.site.me) != is_large, "nor is it asked to aggregate"


class Publishers:
    """A site with three earlier jobs, of which two have published the model ``m``, and a new job for that model."""

    def __init__(self) -> None:
        self._world = World()
        self._node = self._world.add()
        self.context = self._node.site.job_context
        self.new = replace(a_job("new"), publish="m", submitted_ms=9)
        self.machines = {}
        for number, name in ((2, "m"), (1, "m"), (3, "other")):
            made = replace(a_job(f"j-{number}", self._node.site.me), publish=name, submitted_ms=number)
            self.submit(made)
            final, file = evaluation(1, b"p", (("accuracy", number / 10),)), Digest(bytes([number]) * 32)
            value = replace(unbegun(made, self._node.site.me), state="finished", exported=file, final=final)
            self.machines[made.id] = SimpleNamespace(job=made, value=value, cycle=value.cycle, is_unread=False)

    def submit(self, body: object) -> None:
        self.context.machines = {}
        assert not any(self._world.submit(self._node, body))

    def find_served(self) -> tuple[str | None, float | None]:
        self.context.machines = self.machines
        served = self.context.find_served(self.new)
        return served.job and served.job.id, dict(served.metrics).get("accuracy")

    def restart_without_state(self, job_id: str) -> None:
        """Give the job the machine that a recovered site has before it has read anything."""
        site_jobs = SiteJobs(self._node.site.me, 1, lambda: 1, self.context, Random(0), {}, "")
        site_jobs.open(self.machines[job_id].job, 0.0)
        self.machines[job_id] = site_jobs.machines[job_id]


def test_the_served_version_is_the_newest_of_its_name_that_is_not_retired() -> None:
    site = Publishers()
    assert site.context.find_served(replace(site.new, publish="first")) is None
    site.submit(model(name="unrelated"))
    assert site.find_served() == ("j-2", 0.2)
    site.submit(replace(model("j-2"), manifest=Digest(bytes([2]) * 32), is_retired=True))
    assert site.find_served() == ("j-1", 0.1)
    site.submit(model("pushed"))
    assert site.find_served() == (None, None)


def test_a_job_that_a_recovered_site_has_not_read_may_have_made_the_served_version() -> None:
    site = Publishers()
    site.restart_without_state("j-2")
    assert site.find_served() == ("j-2", None)
    assert site.context.find_served(site.new).is_unread


@pytest.mark.parametrize(("model_bytes", "wanted"), [(9, ("j-2", None)), (0, ("j-1", 0.1))])
def test_a_job_with_a_tombstone_may_have_made_the_served_version(model_bytes, wanted) -> None:
    site = Publishers()
    del site.machines["j-2"]
    site.context.tombstone = {"j-2": Tombstone("finished", 1, Digest(b"m" * 32), model_bytes)}.get
    assert site.find_served() == wanted


def test_a_standing_job_tells_the_metrics_of_its_version_during_a_later_cycle() -> None:
    site = Publishers()
    standing = site.machines["j-1"]
    version = CycleVersion(1, 1, standing.value.exported, 9, published_ms=5)
    standing.cycle = Cycle(2, 1, versions=(version,), served_metrics=(("accuracy", 0.7),))
    standing.value = replace(standing.value, state="running", round=2, final=None, cycle=standing.cycle)
    assert site.find_served() == ("j-1", 0.7)
