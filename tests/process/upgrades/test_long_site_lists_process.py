"""Documents that a released site cannot take, with such a site in the cluster.

They are a deployment that names too many sites, and a review.
"""

import pytest
from daemon_cluster import admit, found, running, scratch, wait_for
from released_sites import released_program
from serving_site import MAGIKA

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]


def test_a_released_site_is_named_as_the_obstacle_and_keeps_working() -> None:
    with scratch() as folder:
        new = found(folder, "new")
        old = admit(new, "old", extra=f'[discovery]\nseeds = ["{new.host}:7411"]\n')
        own_program, old.program = old.program, released_program(folder / "released")
        names = ["new", *(f"shop-{number:059}" for number in range(9998)), "old"]
        (listed := folder / "sites.txt").write_text("\n".join(names))
        push = ("model", "push", str(MAGIKA), "--no-wait", "--name")
        both = (new, old)

        def serves(model: str) -> bool:
            return any(row["name"] == model and row["state"] == "ready" for row in old.get("/1/status")["models"])

        with running(*both):
            new.start().wait_ready()
            new.cli(*push, "early", "--sites", f"@{listed}")
            old.start().wait_ready()
            wait_for(lambda: "old" in new.alive(), 30, "they meet", both)
            assert "deployment early names too many sites for the older release at old" in new.cli("status").stdout

            refused = new.cli(*push, "late", "--sites", f"@{listed}", ok=False)
            assert refused.returncode == 1
            assert "upgrade those sites first" in refused.stderr
            key, digest = str(folder / "alice"), "c0de" * 16
            new.cli("reviewer", "add", "alice", new.json("admin", "key", "--out", key)["public"])
            new.cli("code", "approve", digest, "--fleet", "--key", key)
            assert new.get("/1/reviews")["silent"] == ["old"]
            new.cli(*push, "short", "--sites", "old")
            wait_for(lambda: serves("short"), 60, "the released site follows other documents", both)
            assert not serves("early")
            assert "# reviewer " in old.cli("get").stdout

            old.stop()
            old.program = own_program
            old.start().wait_ready()
            wait_for(lambda: serves("early"), 60, "it follows after its upgrade", both)
            wait_for(lambda: old.get(f"/1/reviews/{digest}")["reviews"], 60, "and has the review", both)
            assert "too many sites" not in new.cli("status").stdout
            printed = old.cli("get", "deployment", "early").stdout
            assert old.cli("diff", "-", text=printed).stdout == ""
