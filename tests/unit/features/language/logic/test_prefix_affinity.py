"""A conversation that goes on is found by its beginning, and only by the application that leads it."""

from agent.features.language.logic import prefix_affinity
from agent.features.language.logic.prefix_affinity import SITES_MAX, PrefixAffinity
from agent.foundation.ids import SiteId

PARIS, LISBON = SiteId(b"p" * 32), SiteId(b"l" * 32)
MODEL = b"12345678"


def test_most_of_a_common_beginning_is_found() -> None:
    affinity = PrefixAffinity(b"secret")
    asked = bytes(range(250)) * 40

    def known(prompt: bytes, application: str = "shop") -> dict[SiteId, int]:
        return affinity.find(affinity.beginnings(application, MODEL, prompt))

    affinity.add(affinity.beginnings("shop", MODEL, asked), PARIS)
    assert 0.8 * len(asked) < known(asked + b"and then?")[PARIS] <= len(asked)
    assert 0.8 * 3000 < known(asked[:3000] + b"?" * 5000)[PARIS] <= 3000
    assert known(b"!" + asked) == known(asked, "camera") == known(asked[:100]) == {}
    affinity.add(affinity.beginnings("shop", MODEL, asked[:3000]), LISBON)
    assert known(asked)[LISBON] < known(asked)[PARIS]


def test_memory_is_bounded(monkeypatch) -> None:
    monkeypatch.setattr(prefix_affinity, "BEGINNINGS_MAX", 10)
    affinity = PrefixAffinity(b"secret")
    prompts = [affinity.beginnings("shop", MODEL, b"%03d" % number * 50) for number in range(100)]
    for prompt in prompts:
        affinity.add(prompt, PARIS)
    assert [bool(affinity.find(prompt)) for prompt in prompts] == [False] * 90 + [True] * 10
    for number in range(10):
        affinity.add(prompts[-1], SiteId(bytes([number]) * 32))
    assert len(affinity.find(prompts[-1])) == SITES_MAX
