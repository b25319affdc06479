"""A site gives nothing of its data while the catalog may have stricter settings than it runs with."""

from agent.logic.site.jobs import BEHIND
from agent.logic.site.site_events_and_effects import CallReceived, DocumentsChanged, SendReply, SettingsRead
from agent.wire.catalog_documents import FleetSettings
from agent.wire.mesh_calls import Notice
from tests.settings_documents import settings
from tests.unit.logic.site.sites_of_one_cluster import World, a_job, remembered

STRICTER = settings("training.enabled = false")


def hub_and_shop():
    world = World()
    hub, shop = world.fleet("DE", "DE")
    job = a_job("j-1", hub.site.me)
    world.submit(hub, job)
    world.run(5)
    assert not shop.site.site_jobs.refusal(job)
    return world, hub, shop, job


def test_a_returning_site_answers_an_invitation_only_after_it_has_read_the_new_settings():
    world, hub, shop, job = hub_and_shop()
    world.down = {shop.site.me}
    world.submit(hub, STRICTER)
    world.down = {hub.site.me}
    shop = world.add(stored=remembered(shop), again=shop)
    assert shop.site.site_jobs.refusal(job) == BEHIND
    world.down = set()
    invitation = CallReceived(7, hub.site.me, Notice(job.id, 0, 0, hub.site.me))
    for effect in shop.site.step(invitation, world.now):
        assert not isinstance(effect, SendReply)
        world._carry_out(shop, effect)
    world.run(5)
    assert DocumentsChanged(frozenset({FleetSettings})) in shop.others
    assert shop.site.site_jobs.refusal(job) == BEHIND
    effects = shop.site.step(SettingsRead(), world.now)
    assert 7 in [reply.call for reply in effects if isinstance(reply, SendReply)]
    assert not shop.site.site_jobs.refusal(job)


def test_a_site_that_hears_nobody_trains_alone_and_catches_up_when_it_hears_them_again():
    world, hub, shop, job = hub_and_shop()
    world.down = {shop.site.me}
    world.submit(hub, STRICTER)
    world.down = {hub.site.me}
    shop = world.add(stored=remembered(shop), again=shop)
    world.run(60)
    assert not shop.site.site_jobs.refusal(job)
    world.down = set()
    world.run(60)
    assert shop.site.site_jobs.refusal(job) == BEHIND
