"""One secure sum by Atoll and by Flower's SecAgg+, each in one process: CPU time without network and disk.

16 sites have 5 million values each, and 5 of them drop out after the keys are known. A site's time is that of its key,
masks and shares; the aggregator's that of adding, combining shares and unmasking. Atoll's include the signatures of
keys and survivors. The sum is exact if its mean has the bytes of the same integers summed without masks.
"""

import io
import json
import os
import statistics
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from time import process_time

import numpy as np
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from report import Row, row
from secure_sum_task import SITES, SURVIVORS, change_of, error_of, samples_of
from training_flower import OFFLINE, PACKAGE
from training_processes import environment

from agent.features.privacy.logic.secure_sums.cohort import Cohort, threshold_of
from agent.features.privacy.logic.secure_sums.envelopes import Envelope, Tally, opening_masks, tally_of
from agent.features.privacy.logic.secure_sums.site_secret import SECRET_BYTES, SiteSecret, public_key
from agent.features.privacy.workers import masking
from agent.wire.catalog_documents import NO_PRIVACY
from agent.wire.messagepack_codec import pack, unpack
from agent.workers.aggregation.parameter_files import Floats, Parameters, Stored, parse, write

TITLE = "A secure sum of 16 sites x 5 million values with 5 dropouts, in one process"
CHANGE_MAX = NO_PRIVACY.change_max
AGGREGATOR = -1


def rows(*, quick: bool) -> list[Row]:
    """Measure."""
    values = 200_000 if quick else 5_000_000
    ours, theirs = _atoll(values), _flower(values)

    def beside(name: str, key: str, unit: str, goal: float | None, factor: float = 1) -> Row:
        return row(name, ours[key] * factor, unit, goal, others={PACKAGE: theirs[key] * factor})

    return [
        beside("CPU time of a site", "site_s", "s", theirs["site_s"] / 3),
        beside("CPU time of the aggregator", "aggregator_s", "s", theirs["aggregator_s"] / 3),
        beside("bytes that a site sends", "bytes", "x float32", 1.01, 1 / (4 * values)),
        row("values that differ from the sum without masks", ours["inexact"], "", 0),
        beside("largest error of the mean", "error", "millionths", 0.1, 1e6),
    ]


def _flower(values: int) -> dict[str, float]:
    here = Path(__file__).parent
    script, variables = here / "training_peers/flower_secure_sum.py", {"PYTHONPATH": str(here)}
    words = [environment("flower", [PACKAGE]) / "python", script, str(values)]
    done = subprocess.run(words, env=os.environ | OFFLINE | variables, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return json.loads(done.stdout)


def _atoll(values: int) -> dict[str, float]:
    cpu_s: Counter[int] = Counter()

    @contextmanager
    def at(site: int) -> Iterator[None]:
        began = process_time()
        yield
        cpu_s[site] += process_time() - began

    identity = Ed25519PrivateKey.generate()  # one for all: only the time of signatures matters here
    secrets, keys, sites, envelopes = [os.urandom(SECRET_BYTES) for _ in range(SITES)], [], {}, {}
    for site, secret in enumerate(secrets):
        with at(site):
            keys.append((key := public_key(secret), identity.sign(key)))

    def verify(count: int) -> None:
        for key, signature in keys[:count]:
            identity.public_key().verify(signature, key)

    cohort = Cohort(b"benchmark", tuple(key for key, _ in keys), threshold_of(SITES, 1))
    base, weight = _stored(np.zeros(values, np.float32)), sum(map(samples_of, range(SITES)))
    hidden, plain = [], np.zeros(values, np.uint32)
    for site in SURVIVORS:
        update, share = _stored(change_of(site, values)), samples_of(site) / weight
        with at(site):
            verify(SITES)
            sites[site] = SiteSecret(secrets[site], cohort)
            hidden.append(np.empty(values, np.uint32))
            wide = masking.mask(update, base, CHANGE_MAX, share, sites[site].masks(), hidden[-1])
            envelopes[site] = pack(Envelope(sites[site].sealed_shares(), b"", wide))
        masking.mask(update, base, CHANGE_MAX, share, (), words := np.empty(values, np.uint32))
        plain += words
    with at(AGGREGATOR):
        verify(SITES)
        masking.add(hidden, total := np.zeros(values, np.uint32))
        each = ((site, unpack(Envelope, envelope)) for site, envelope in envelopes.items())
        tally = pack(tally_of(cohort, each, 0))
    released = {}
    for site in SURVIVORS:
        with at(site):
            identity.sign(cohort.digest)
            verify(cohort.threshold)
            released[site] = sites[site].release(SURVIVORS, unpack(Tally, tally).boxes_for(site))
    share = sum(map(samples_of, SURVIVORS)) / weight
    mean, wanted = (parse(bytearray(base.content)) for _ in range(2))
    with at(AGGREGATOR):
        verify(cohort.threshold)
        masks = opening_masks(cohort, unpack(Tally, tally), released)
        masking.unmask(total, b"", masks, base, CHANGE_MAX, share, mean)
    masking.unmask(plain, b"", (), base, CHANGE_MAX, share, wanted)
    site = SURVIVORS[0]
    signed = sum(map(len, keys[site])) + len(keys[site][1])
    return {
        "site_s": statistics.median(cpu_s[place] for place in SURVIVORS),
        "aggregator_s": cpu_s[AGGREGATOR],
        "bytes": signed + hidden[0].nbytes + len(envelopes[site]) + len(released[site]),
        "inexact": int((mean.values != wanted.values).sum()),
        "error": error_of(mean.values),
    }


def _stored(values: Floats) -> Stored:
    write(Parameters("sum/1", {"w": values}), file := io.BytesIO())
    return parse(file.getvalue())
