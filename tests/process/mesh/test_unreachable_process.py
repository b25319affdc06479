"""Living sites that cannot be called, or are frozen, delay no request, and all sites report the reason."""

import json
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

import psutil
import pytest
from daemon_cluster import Daemon, running, scratch, wait_for
from mesh_network import NEEDS_NAMESPACES, Network, all_see_all, fleet, network, rows
from namespace_client import Ask, Told, ask_within
from serving_models import echo_model

pytestmark = [pytest.mark.process, pytest.mark.timeout(180), *NEEDS_NAMESPACES]

BODY = json.dumps({"inputs": [{"name": "x_FP32", "datatype": "FP32", "shape": [1], "data": [1.0]}]}).encode()
PORTS = "tcp dport { 7411, 7412 }"


@dataclass
class Three:
    """``shared`` is served by s1 and s2, ``single`` by s1 alone."""

    net: Network
    sites: list[Daemon]

    def ask(self, model: str, at: int = 0) -> Told:
        site = self.sites[at]
        asks = [Ask(f"/v2/models/{model}/infer", {}, BODY)]
        return ask_within(site.within, site.host, asks)[0]

    def is_ready(self, model: str, at: int) -> bool:
        """Whether the gateway there knows a site to send requests for the model to."""
        site = self.sites[at]
        asks = [Ask(f"/v2/models/{model}/ready", {})]
        return ask_within(site.within, site.host, asks)[0].status == 200

    def why(self, about: int, by: int) -> str:
        """Why ``by`` does not use the site ``about``, as ``atoll members`` says it."""
        return str(rows(self.sites[by])[f"s{about}"]["unreachable"])

    def list_removed(self, model: str) -> dict[str, str]:
        """Return why s0 sends no request for the model to each site, as ``atoll route explain`` says it."""
        removed = self.sites[0].get("/1/route/explain", model=model)["removed"]
        return {row["name"]: row["removed_by"] for row in removed}

    def check(self, at: int, name: str) -> dict[str, object]:
        found = self.sites[at].get("/1/doctor")["checks"]
        return next(finding for finding in found if finding["check"] == name)


@pytest.fixture
def three() -> Iterator[Three]:
    """New sites for each test: a check of ports that began during one test's cut could hide a site in the next."""
    with scratch() as folder, network(3) as net:
        sites = fleet(folder, net)
        with running(*sites):
            all_see_all(sites)
            model = str(echo_model(folder / "echo.onnx", ["FP32"]))
            for name, where in (("shared", "s1,s2"), ("single", "s1")):
                sites[0].cli("model", "push", model, "--name", name, "--version", "1", "--sites", where)
            made = Three(net, sites)
            wait_for(
                lambda: all(made.is_ready(name, at) for name in ("shared", "single") for at in range(3)),
                30,
                "every gateway knows both models",
                sites,
            )
            yield made


def test_a_site_that_only_calls_out_is_used_through_its_homes(three: Three) -> None:
    three.net.cut([three.net.one_way(other, 1, PORTS) for other in (0, 2)])
    wait_for(lambda: rows(three.sites[0])["s1"]["homes"], 60, "it has homes", three.sites)
    wait_for(lambda: three.ask("single").by == "s1", 30, "it answers", three.sites)
    assert rows(three.sites[0])["s1"]["connection"] == "reversed"
    inbound = three.check(1, "inbound calls")
    assert inbound["ok"]
    assert "7411" in str(inbound["evidence"])
    three.net.heal()
    wait_for(lambda: not rows(three.sites[0])["s1"]["homes"], 30, "it needs none", three.sites)


def test_a_site_without_tcp_is_named_and_not_used_until_its_ports_open(three: Three) -> None:
    three.net.cut([rule for other in (0, 2) for rule in three.net.between(other, 1, PORTS)])
    deadline = time.monotonic() + 150
    while not (three.why(1, by=0) and three.why(1, by=2)):
        assert three.ask("shared").status == 200
        assert time.monotonic() < deadline, three.sites[1].log()
    wait_for(lambda: rows(three.sites[0])["s1"]["status"] == "alive", 10, "alive", three.sites)
    # The control process may know it from a call of its own, before the gateway does.
    wait_for(lambda: not three.is_ready("single", at=0), 30, "the gateway knows", three.sites)
    refused = three.ask("single")
    assert refused.status == 503
    assert "cannot be called" in refused.body.decode()
    assert "retry-after" in refused.headers
    assert three.ask("single", at=1).status == 200, "its own applications are served"
    assert not three.check(0, "outbound calls")["ok"]
    # The explanation comes from the gateway's last report.
    wait_for(lambda: "cannot be called" in three.list_removed("shared")["s1"], 10, "it is explained", three.sites)
    three.net.heal()
    wait_for(lambda: three.ask("single").status == 200, 30, "used again", three.sites)


def test_one_cut_link_is_bridged_by_the_third_site(three: Three) -> None:
    three.net.cut([three.net.one_way(0, 1, PORTS)])
    wait_for(lambda: three.ask("single").by == "s1", 60, "s0 is answered", three.sites)
    assert rows(three.sites[0])["s1"]["via"] == "s2", three.sites[1].log()
    assert three.ask("single", at=2).by == "s1"
    assert rows(three.sites[2])["s1"]["connection"] == "direct"


def test_who_waits_for_a_frozen_site_is_answered_as_soon_as_it_is_dead(three: Three) -> None:
    frozen = [psutil.Process(three.sites[1].process.pid), *three.sites[1].children()]
    assert three.ask("single").status == 200
    for process in frozen:
        process.send_signal(signal.SIGSTOP)
    try:
        answer = three.ask("single")
        assert answer.status == 503, "at its deadline, the request would get 504"
        assert "retry-after" in answer.headers
        assert three.ask("shared").by == "s2"
    finally:
        for process in frozen:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGCONT)
    wait_for(lambda: three.ask("single").status == 200, 30, "used again", three.sites)
