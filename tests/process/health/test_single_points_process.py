"""The doctor's advice on single points of failure, as a cluster grows and follows it."""

import re
import shlex

import pytest
from daemon_cluster import admit, found, running, scratch, start_together, wait_for

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]


def advice(site):
    rows = [row for row in site.get("/1/doctor")["checks"] if row["check"].startswith("single ")]
    assert all(row["ok"] for row in rows), "advice leaves the exit code alone"
    return {row["check"].removeprefix("single "): f"{row['evidence']} / {row['mend']}" for row in rows}


def test_each_advice_comes_when_it_is_true_and_goes_with_its_fix():
    with scratch() as folder:
        hub = found(folder, "hub", "DE")
        spare = admit(hub, "spare", "DE")
        shops = [admit(hub, name, "DE", extra="[network]\ninbound = false") for name in ("shop-1", "shop-2")]
        sites = [hub, spare, *shops]

        def expect(*names):
            wait_for(lambda: set(advice(hub)) == set(names), 60, f"the advice is {names}", sites)
            return advice(hub)

        with running(*sites):
            start_together(hub)
            assert advice(hub) == {}

            shops[0].start().wait_ready()
            expect("issuer", "voter")

            shops[1].start().wait_ready()
            told = expect("issuer", "voter", "hub")
            assert "hub is the only hub" in told["hub"]
            assert "shop-1, shop-2" in told["hub"]
            assert all("add a site that others can call" in text for text in told.values())
            wait_for(lambda: "hub" in advice(shops[0]), 60, "shop-1 has heard of shop-2", sites)
            assert re.search(r"\nadvice .*single hub.*\nnext ", shops[0].cli("doctor", ok=False).stdout)
            assert not [reason for reason in hub.get("/1/status")["reasons"] if "only" in reason]

            spare.start().wait_ready()
            (fix,) = re.findall(r"`atoll (.*)`", expect("issuer")["issuer"])
            assert fix == "issuer add spare"
            hub.cli(*shlex.split(fix), "--passphrase-file", str(hub.folder / "passphrase"))
            expect()

            spare.stop()
            told = expect("issuer", "voter", "hub")
            assert all("start the agent of spare" in text for text in told.values())
