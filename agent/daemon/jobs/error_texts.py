"""Keeps the text of this site's training errors, which may have cells of its data, from people elsewhere."""

from agent.daemon.api.json_bodies import Json


def without_error_texts(job: Json) -> Json:
    """Return the job with only the summary of this site's error."""

    def told(part: Json) -> Json:
        rows = [row | {"reason": row.get("summary", row["reason"])} for row in part["participants"]]
        return part | {"participants": rows}

    return told(job) | {"region": job["region"] and told(job["region"])}
