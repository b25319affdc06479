"""Estimates how long a job's round takes, and what its busiest site sends and receives.

The steps of a round follow each other. A transfer takes as long as the busiest link needs for it, or the slowest link
for its own part. ``benchmarks/bench_estimate.py`` compares the result with real rounds.
"""

from dataclasses import fields, replace
from math import ceil, isqrt
from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.logic.distribution.coding_choice import FAST_BYTES_PER_S, STREAMED_BYTES_MIN
from agent.logic.federation.rounds.sharded_averaging import UPDATES_AT_ONE_SITE
from agent.logic.training.update_ranges import cut
from agent.wire.catalog_documents import Job

VALUE_BYTES: Final = 4
SHARE_OF_BITS: Final = {32: 1.0, 8: 0.254, 4: 0.129}
"""A file's size beside float32; each block of 256 values also has its step."""
CODED_SHARE: Final = 0.78
"""What is left of float32 values that a stream has compressed, or sent as differences from the round before."""
STATE_COPIES: Final = {"none": 0, "momentum": 1, "nesterov": 1, "adam": 2, "yogi": 2}
"""The outer optimizer's state, in copies of the parameters."""
STORED_BYTES_PER_S: Final = 400e6
QUANTIZED_BYTES_PER_S: Final = 400e6
AVERAGED_BYTES_PER_S: Final = 800e6
"""Assumed speeds of one core, in float32 values. They decide only where links have gigabits."""
TRANSFER_ROUND_TRIPS: Final = 8
"""The call that announces a blob, its manifest, and the opening of a stream."""
COMMIT_ROUND_TRIPS: Final = 3
COMMIT_S: Final = 0.3
"""The committee's writes to its disks, and the start of the next round in each trainer."""


class Links(Struct):
    """The links of a job's sites, in each direction."""

    typical_bytes_per_s: float
    slowest_bytes_per_s: float
    round_trip_s: float = 0.0


class Circumstances(Struct):
    """What decides a round's length besides the job's keys."""

    values: int
    """The parameters that travel."""
    sites: int
    """Those that can take part."""
    links: Links
    region_sites: tuple[int, ...] = ()
    """How many of them each of the job's regions has."""
    hidden_sites: int = 0
    """Those behind NAT. One hub is assumed to relay all that they send each other, and to be the busiest site."""
    metered_sites: int = 0
    """They average no range."""
    hidden_metered_sites: int = 0
    """Those that are both."""
    buffer_share: float = 0.0
    """The share of ``values`` that is in buffers, which keep 32 bits."""

    def count_owners(self, sites: int) -> int:
        """Return how many of ``sites`` can average a range, if they are as often metered as all sites are."""
        return max(1, round(sites * (1 - self.metered_sites / self.sites)))

    def count_relayed(self, sites: int) -> float:
        """Return how many whole updates pass the hub if ``sites`` send each other their ranges."""
        hidden_owners = self.hidden_sites - self.hidden_metered_sites
        share_at_hidden_owners = hidden_owners / max(1, self.sites - self.metered_sites)
        return max(0.0, sites * self.hidden_sites / self.sites - 1) * share_at_hidden_owners


class Exchange(Struct):
    """The seconds of each step between two trainings, and the bytes of the busiest site."""

    quantizing_s: float = 0.0
    """Also the writing of an update with 32 bits."""
    upload_s: float = 0.0
    averaging_s: float = 0.0
    download_s: float = 0.0
    applying_s: float = 0.0
    commit_s: float = 0.0
    sent_bytes: float = 0.0
    received_bytes: float = 0.0

    @property
    def seconds(self) -> float:
        """All steps together."""
        return self.quantizing_s + self.upload_s + self.averaging_s + self.download_s + self.applying_s + self.commit_s

    def __add__(self, other: "Exchange") -> "Exchange":
        """Return both, one after the other."""
        return Exchange(*(getattr(self, field.name) + getattr(other, field.name) for field in fields(self)))


class RoundEstimate(Struct):
    """A whole round."""

    training_s: float
    exchange: Exchange
    hidden_s: float
    """The part of the exchange during which sites train on (``Job.overlap``)."""

    @property
    def round_s(self) -> float:
        """From one commit to the next."""
        return self.training_s + self.exchange.seconds - self.hidden_s

    @property
    def busy_share(self) -> float:
        """The share of that time in which a site trains."""
        return self.training_s / self.round_s


def estimate_round(job: Job, found: Circumstances, training_s: float) -> RoundEstimate:
    """Return the estimate for sites that train for ``training_s`` in each round."""
    exchange = estimate_exchange(job, found)
    return RoundEstimate(training_s, exchange, min(exchange.seconds, job.overlap * training_s))


def estimate_exchange(job: Job, found: Circumstances) -> Exchange:
    """Return what happens between a site's last step of one round and its first of the next."""
    if not found.region_sites:
        return _Level(job, found, min(found.sites, job.sites_per_round or found.sites)).exchange()
    # A region's delegate is at first the busiest site of its region, and then one of the whole job.
    committee = max((region.committee for region in job.regions), key=len)
    inner = replace(job, committee=committee, outer="none", result_bits=32)
    parties = len(found.region_sites) + found.sites - sum(found.region_sites)
    whole = _Level(replace(job, update_bits=32, ranges=1), found, parties).exchange()
    return _Level(inner, found, max(found.region_sites)).exchange() + whole


def count_ranges(job: Job, values: int, sites: int) -> int:
    """Return how many sites really average a part: no more than there are sites, or chunks in the parameters' file.

    A quantized update is cut at the same values, although it is smaller.
    """
    return len(cut(max(1, values * VALUE_BYTES), min(job.ranges, sites)))


class _Level:
    """One aggregator with its sites. It trains too, and averages as many of the ranges as any site does."""

    def __init__(self, job: Job, found: Circumstances, sites: int) -> None:
        self._job, self._links, self._sites = job, found.links, sites
        self._ranges = count_ranges(job, found.values, job.ranges)
        self._own_ranges = ceil(self._ranges / found.count_owners(sites))
        # A single range is the aggregator's, which accepts connections if any site does.
        self._relayed_ranges = self._ranges * found.count_relayed(sites) if self._ranges > 1 else 0.0
        self._model_bytes = found.values * VALUE_BYTES
        self._exact_share = found.buffer_share
        self._controls = int(job.correction == "scaffold")
        self._state_bytes = self._model_bytes * (STATE_COPIES[job.outer] + self._controls)

    def exchange(self) -> Exchange:
        """Return all steps."""
        quantizing_s = self._model_bytes / STORED_BYTES_PER_S
        if self._job.is_quantized:
            quantizing_s += self._model_bytes / QUANTIZED_BYTES_PER_S
        applying_s = (self._model_bytes + self._state_bytes) / STORED_BYTES_PER_S
        commit_s = COMMIT_S + COMMIT_ROUND_TRIPS * self._links.round_trip_s
        local = Exchange(quantizing_s=quantizing_s, applying_s=applying_s, commit_s=commit_s)
        updates = self._collect_updates()
        if self._job.has_small_results:
            return local + updates + self._send_small_result()
        whole = local + updates + self._send_parameters()
        # A member of the committee, which may average a range too, can receive more than the aggregator.
        by_member = self._kept_bytes() + (updates.received_bytes if self._ranges > 1 else 0.0)
        return replace(whole, received_bytes=max(whole.received_bytes, by_member)) if self._sites > 1 else whole

    def _collect_updates(self) -> Exchange:
        job, sites, ranges = self._job, self._sites, self._ranges
        whole_bytes = self._model_bytes * (1 + self._controls)
        part_bytes = self._part_bytes()
        has_groups = ranges == 1 and sites > UPDATES_AT_ONE_SITE and not job.robust_rule
        groups = isqrt(sites) if has_groups else 1
        relayed = self._relayed_ranges * part_bytes
        of_sites = (sites / groups - 1) * self._own_ranges * part_bytes + relayed
        of_groups = (groups - 1) * self._coded(whole_bytes)
        averaged = (sites / groups * self._own_ranges / ranges + groups - 1) * whole_bytes
        return Exchange(
            upload_s=self._transfer_s(of_sites, ranges * part_bytes) + self._transfer_s(of_groups, whole_bytes),
            averaging_s=averaged / AVERAGED_BYTES_PER_S,
            sent_bytes=(ranges - self._own_ranges) * part_bytes + relayed,
            received_bytes=of_sites + of_groups,
        )

    def _send_small_result(self) -> Exchange:
        """Each site fetches each range from the site that has made it."""
        result_bytes = self._model_bytes * self._share_with(self._job.result_bits)
        range_bytes = result_bytes / self._ranges
        own_bytes, relayed = self._own_ranges * range_bytes, self._relayed_ranges * range_bytes
        sent = (self._sites - 1) * own_bytes + relayed
        return Exchange(
            averaging_s=self._model_bytes * self._own_ranges / self._ranges / QUANTIZED_BYTES_PER_S,
            download_s=self._transfer_s(sent, result_bytes),
            sent_bytes=sent,
            received_bytes=result_bytes - own_bytes + relayed,
        )

    def _send_parameters(self) -> Exchange:
        """The aggregator joins the ranges, and gives the result to the committee, from which it spreads."""
        members = len(self._job.committee)
        range_bytes = self._coded(self._model_bytes / self._ranges)
        joined = (self._ranges - self._own_ranges) * range_bytes
        kept_bytes = self._kept_bytes()
        to_committee = (members - 1) * kept_bytes
        to_others = self._coded(self._model_bytes) if self._sites > members else 0.0
        # The others begin later, which costs no time while a single aggregator still receives the members' updates.
        head_start = (members - 1) * self._part_bytes() if self._ranges == 1 else 0.0
        late_s = max(0.0, self._transfer_s(to_others, to_others) - head_start / self._links.typical_bytes_per_s)
        return Exchange(
            download_s=self._transfer_s(joined, self._own_ranges * range_bytes) + late_s,
            commit_s=self._transfer_s(to_committee, kept_bytes),
            sent_bytes=to_committee + to_others * min(1.0, self._sites / members - 1),
            received_bytes=joined,
        )

    def _part_bytes(self) -> float:
        """Return the bytes with which one range of an update crosses a link."""
        part_bytes = self._model_bytes * (1 + self._controls) / self._ranges
        return (
            part_bytes * self._share_with(self._job.update_bits) if self._job.is_quantized else self._coded(part_bytes)
        )

    def _share_with(self, bits: int) -> float:
        """Return the size of a quantized change beside float32."""
        return self._exact_share + (1 - self._exact_share) * SHARE_OF_BITS[bits]

    def _kept_bytes(self) -> float:
        return self._coded(self._model_bytes) + self._coded(self._state_bytes)

    def _coded(self, blob_bytes: float) -> float:
        """Return the bytes with which a blob of float32 values crosses a link."""
        is_coded = blob_bytes >= STREAMED_BYTES_MIN and self._links.typical_bytes_per_s <= FAST_BYTES_PER_S
        return blob_bytes * CODED_SHARE if is_coded else blob_bytes

    def _transfer_s(self, busiest_bytes: float, each_bytes: float) -> float:
        """Return the time of a step in which the busiest site moves so much, and any site up to ``each_bytes``."""
        if not busiest_bytes:
            return 0.0
        links = self._links
        slowest_s = min(each_bytes, busiest_bytes) / links.slowest_bytes_per_s
        return max(busiest_bytes / links.typical_bytes_per_s, slowest_s) + TRANSFER_ROUND_TRIPS * links.round_trip_s
