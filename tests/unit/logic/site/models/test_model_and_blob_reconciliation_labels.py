"""A call about one job does not give access to the blobs of another."""

from agent.foundation.ids import JobId
from agent.logic.federation.state import events as job
from agent.logic.federation.state.job_register_transitions import blob_digest
from agent.logic.site.site_events_and_effects import BlobStored, CallReceived, SendReply
from agent.wire.mesh_calls import AllowFetch, Declined, Keep
from tests.unit.logic.site.sites_of_one_cluster import World, a_job


def test_a_call_to_keep_does_not_take_away_anothers_label() -> None:
    """Parameters of an EU job lie at a site that takes part in a job without a label, too. Whoever names them in a
    ``Keep`` of the latter (their digest is in the register, which every member may read) may fetch them then."""
    world = World()
    one, other = world.add("DE"), world.add("US")
    world.meet(one, other)
    world.run(1)
    world.submit(one, a_job("open-00000001", one.site.me))
    world.run(2)
    secret = blob_digest(b"parameters of a job that stays in Germany")
    world.feed(one, BlobStored(secret))
    one.site.site_blobs.label(job.Label(secret, ("DE",)))
    assert one.site.labels[secret] == ("DE",)
    one.others.clear()
    world.feed(one, CallReceived(7, other.site.me, Keep(JobId("open-00000001"), (secret,))))
    assert one.site.labels[secret] == ("DE",)


def test_what_two_jobs_make_of_one_seed_may_go_where_either_allows() -> None:
    world = World()
    one = world.add("DE")
    site_blobs = one.site.site_blobs
    first = blob_digest(b"parameters of one seed")
    site_blobs.label(job.Label(first, ("DE",)))
    site_blobs.label(job.Label(first, ("FR",)))
    assert one.site.labels[first] == ("DE",)
    site_blobs.label(job.Label(first, ("FR",), is_own=True))
    assert one.site.labels[first] == ("DE", "FR")
    site_blobs.label(job.Label(first, (), is_own=True))
    assert one.site.labels[first] == ()


def test_no_call_of_a_member_opens_up_an_update() -> None:
    world = World()
    one, other, aggregator = world.fleet("DE", "DE", "DE")
    world.submit(one, a_job("open-00000001", aggregator.site.me))
    update, left_over = blob_digest(b"an update"), blob_digest(b"one from before a restart")
    for blob in (update, left_over):
        world.feed(one, BlobStored(blob))
    one.site.site_blobs.label(job.Label(update, (), readers=(aggregator.site.me,)))
    for _ in range(2):
        keep = Keep(JobId("open-00000001"), (update, left_over))
        world.feed(one, CallReceived(7, other.site.me, keep))
    call = CallReceived(8, other.site.me, AllowFetch(JobId("open-00000001"), (other.site.me,)))
    (reply,) = (found.reply for found in one.site.step(call, world.now) if isinstance(found, SendReply))
    assert isinstance(reply, Declined)
    assert [one.site.labels.readers(blob) for blob in (update, left_over)] == [(aggregator.site.me,), ()]


def test_an_update_that_is_also_the_jobs_parameters_is_open_in_either_order() -> None:
    one = World().add("DE")
    for order in ((None, ()), ((), None)):
        blob = blob_digest(repr(order).encode())
        for readers in order:
            one.site.site_blobs.label(job.Label(blob, (), readers=readers))
        assert one.site.labels.allows(blob, one.site.me)
