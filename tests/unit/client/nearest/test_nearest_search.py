"""The search for the nearest site, over the lists that sites really make."""

from math import dist
from random import Random
from types import SimpleNamespace

import pytest

from agent.client.nearest.search import Availability, Probe, Ranking, search
from agent.logic.routing.public_addresses import _sample


def search_among(probes, former, lists=None):
    return search(
        ["a"], former, lambda urls: {url: probes[url] for url in urls}, lambda url: (lists or {}).get(url, [*probes])
    )


@pytest.mark.parametrize(("took_s", "chosen"), [(0.045, "a"), (0.03, "b")])
def test_a_client_moves_only_for_a_clear_gain(took_s, chosen):
    probes = {"a": Probe(Availability.MODEL, 0.05), "b": Probe(Availability.MODEL, took_s)}
    assert search_among(probes, Ranking(("a", "b"))).sites[0] == chosen


def test_a_distant_model_comes_before_a_near_fallback():
    probes = {
        "a": Probe(Availability.NONE, 0.01),
        "b": Probe(Availability.FALLBACK, 0.02),
        "c": Probe(Availability.MODEL, 0.3),
    }
    assert search_among(probes, Ranking()).sites == ("c", "b", "a")


def test_an_unlisted_site_gets_no_requests_but_leads_back_to_the_fleet():
    probes = {"a": Probe(Availability.MODEL, 0.01), "b": Probe(Availability.MODEL, 0.02)}
    cut_off = search_among(probes, Ranking(("a", "b")), {"a": ["a"]})
    assert cut_off.sites == ("a",)
    assert search_among(probes | {"a": Probe(Availability.SILENT)}, cut_off).sites[0] == "b"


def test_among_a_thousand_sites_a_client_finds_a_near_one_with_few_probes():
    rng = Random(1)
    places = {str(number): (rng.random(), rng.random()) for number in range(1000)}
    client = SimpleNamespace(place=None, probes=0)

    def by_distance(place):
        return sorted(places, key=lambda url: dist(places[url], place))

    def probe(urls):
        client.probes += len(urls)
        return {url: Probe(Availability.MODEL, dist(places[url], client.place)) for url in urls}

    def list_sites(url):
        return [url, *_sample(by_distance(places[url])[1:], rng)]

    ranks = []
    for _ in range(50):
        client.place = rng.random(), rng.random()
        ranks.append(by_distance(client.place).index(search(["0"], Ranking(), probe, list_sites).sites[0]))
    assert sum(rank < 10 for rank in ranks) >= 45
    assert client.probes / len(ranks) < 80
