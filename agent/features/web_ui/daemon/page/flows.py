"""``GET /data/flows/export``: the whole audit log as ``atoll audit export`` writes it, to be verified anywhere."""

import orjson
from aiohttp import web

from agent.daemon.audit.routes import AuditOperations
from agent.logic.audit.export_verification import first_line


def routes(audit: AuditOperations, cluster: bytes, site: str) -> list[web.RouteDef]:
    """Routes of this module; ``site`` is this one's name."""

    async def export(request: web.Request) -> web.StreamResponse:
        proof = await audit.proof()
        headers = {
            "Content-Type": "application/jsonl",
            "Content-Disposition": f'attachment; filename="audit-{site}.jsonl"',
        }
        response = web.StreamResponse(headers=headers)
        await response.prepare(request)
        await response.write(f"{first_line(cluster, proof)}\n".encode())
        after = 0
        while rows := (await audit.entries(after)).rows:
            await response.write(b"".join(orjson.dumps(row) + b"\n" for row in rows))
            after = rows[-1].sequence
        await response.write_eof()
        return response

    return [web.get("/data/flows/export", export)]
