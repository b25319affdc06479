"""Sites that choose replicas independently agree, and move few of them when sites come and go."""

from hypothesis import given
from hypothesis import strategies as st

from agent.foundation.ids import SiteId
from agent.logic.catalog.replica_placement import TIERS, ReplicaCandidate, holders

candidates = st.lists(
    st.builds(
        ReplicaCandidate,
        st.binary(min_size=32, max_size=32).map(SiteId),
        st.sampled_from(TIERS),
        st.sampled_from([0.0, 0.5, 1.0, 4.0]),
    ),
    max_size=24,
    unique_by=lambda candidate: candidate.site,
)
replicas = st.integers(1, 6)
names = st.sampled_from(["m", "magika", "vad"])


@given(candidates, replicas, names, st.randoms(use_true_random=False))
def test_sites_with_one_view_choose_alike(known: list[ReplicaCandidate], wanted: int, name: str, rng: object) -> None:
    import random  # noqa: PLC0415 - the type of hypothesis' own generator

    assert isinstance(rng, random.Random)
    shuffled = list(known)
    rng.shuffle(shuffled)
    chosen = holders(name, wanted, known)
    assert holders(name, wanted, shuffled) == chosen
    assert len(chosen) == min(wanted, sum(candidate.capacity > 0 for candidate in known))


@given(candidates, replicas, names, st.data())
def test_a_loss_moves_only_the_replicas_of_those_who_are_lost(
    known: list[ReplicaCandidate], wanted: int, name: str, data: st.DataObject
) -> None:
    lost = data.draw(st.sets(st.sampled_from(known)) if known else st.just(set()))
    before = set(holders(name, wanted, known))
    after = set(holders(name, wanted, [candidate for candidate in known if candidate not in lost]))
    assert before - {candidate.site for candidate in lost} <= after, "who lives keeps what it holds"


@given(candidates, replicas, names, st.data())
def test_with_views_that_differ_nobody_steps_back_whom_those_who_live_would_choose(
    known: list[ReplicaCandidate], wanted: int, name: str, data: st.DataObject
) -> None:
    """Each site decides by what it sees; all see themselves and perhaps not all of the others."""
    serving = set()
    for me in known:
        unseen = data.draw(st.sets(st.sampled_from(known))) - {me}
        view = [candidate for candidate in known if candidate not in unseen]
        if me.site in holders(name, wanted, view):
            serving.add(me.site)
    assert set(holders(name, wanted, known)) <= serving, "seeing fewer others adds holders only"


@given(candidates, replicas, names)
def test_nothing_is_at_the_core_while_an_edge_site_is_free(
    known: list[ReplicaCandidate], wanted: int, name: str
) -> None:
    tiers = {candidate.site: TIERS.index(candidate.tier) for candidate in known}
    chosen = holders(name, wanted, known)
    free = [candidate for candidate in known if candidate.capacity > 0 and candidate.site not in chosen]
    for candidate in free:
        assert all(tiers[site] <= tiers[candidate.site] for site in chosen)
