"""Keeps the text of this site's training errors, which may have cells of its data, from people elsewhere."""

from agent.wire.answers.jobs import JobDetails, ParticipantRow, RegionJob


def without_error_texts(job: JobDetails) -> JobDetails:
    """Return a copy of the job with only the summary of this site's error."""
    told = JobDetails.merge(job)
    told.participants = [*map(_summarized, job.participants)]
    if job.region:
        told.region = RegionJob.merge(job.region)
        told.region.participants = [*map(_summarized, job.region.participants)]
    return told


def _summarized(row: ParticipantRow) -> ParticipantRow:
    told = ParticipantRow.merge(row)
    if "summary" in row:
        told.reason = row.summary
    return told
