"""What a job without ``[privacy]`` gets at sites with the default settings, and after their operators' consent."""

import base64

import pytest
from daemon_cluster import that_met, write_digits

from agent.foundation.errors import UsageError
from agent.wire.documents.kinds import BODIES

pytestmark = pytest.mark.process


def bind(site, more=""):
    site.allows_plain_updates = False
    if not (data := site.folder / "data").exists():
        write_digits(data, part=0, samples=100)
    site.configure(f'[datasets.digits]\npath = "{data}"\n{more}')


def is_secure(site, **keys):
    draft = site.admin.post("/1/jobs/draft", {"name": "j", "recipe": "mnist-2nn", "dataset": "digits", **keys})
    return BODIES.unpack(base64.b64decode(draft["body"])).privacy.secure_sum


def test_a_job_is_secure_or_refused_until_the_operators_allow_plain_updates():
    with that_met(dict.fromkeys("abc", "DE"), bind) as (a, b, c):
        assert is_secure(a)
        with pytest.raises(UsageError, match=r"needs secure aggregation at a, b, c.*plain_updates = true"):
            is_secure(a, update_bits=8)

        bind(a, "[training]\nplain_updates = true")
        bind(b, "privacy.secure_sum = false")
        bind(c, "privacy.secure_sum = true\n[training]\nplain_updates = true")
        for site in (a, b, c):
            site.cli("reload")
        assert is_secure(a)
        assert not is_secure(a, update_bits=8)

        bind(c, "[training]\nplain_updates = true")
        c.cli("reload")
        assert not is_secure(a)
