"""Passes a login's requests for models on to this site's gateway, which usually listens on loopback only.

=========  ===========================  =====================================================================
GET, POST  /1/gateway/{path}            as ``/{path}`` at the gateway, with a token for the key's own models
=========  ===========================  =====================================================================

A request that brings an application's token keeps it. None ever reaches the gateway without a token, because it would
count there as one of this machine's own programs.
"""

from collections import Counter
from collections.abc import Awaitable, Callable

from aiohttp import hdrs, web
from yarl import URL

from agent.daemon.api.logins import LOGIN, Login
from agent.daemon.api.roles import LoginRoute
from agent.daemon.models.gateway_proxy import Gateway, pass_on
from agent.foundation.errors import Busy, Refused
from agent.wire.limits import LOGIN_REQUESTS_MAX

PREFIX = "/1/gateway"
AT_ONCE_MAX = 2 * LOGIN_REQUESTS_MAX
"""More than a client sends, whose next request may come before the site has finished the last."""
_PASSED = ("accept", "content-", "atoll-", "idempotency-key", "inference-header-", "last-event-id", "retry-after")
"""Beginnings of the headers that are passed on, in both directions."""


def routes(gateway: Gateway, token_for: Callable[[tuple[str, ...]], Awaitable[str]]) -> list[web.RouteDef]:
    """``token_for`` returns a token for the models with these patterns."""
    running = Counter[bytes]()

    async def authorization(request: web.Request, login: Login) -> str:
        if (given := request.headers.get(hdrs.AUTHORIZATION, "")).startswith("Bearer atoll_"):
            return given
        if given or not login.models:
            why = "that is no token of Atoll" if given else "only admins and publishers may without a token"
            mend = "give an application's token with --token-file FILE, or token= in Python"
            raise Refused(f"{login.title} may not ask models", why=why, mend=mend)
        # The gateway would refuse these too, but in terms of a token that the user has never seen.
        _, area, name, *_ = [*request.match_info["path"].split("/"), "", ""]
        if area == "streams":
            raise Refused(
                "events need an application's token", mend="give one with --token-file FILE, or token= in Python"
            )
        if area == "models" and name and not login.has_model(model := name.partition(":")[0]):
            why = f"its models are {', '.join(login.models)}"
            mend = "give an application's token with --token-file FILE, or token= in Python"
            raise Refused(f"{login.title} may not ask the model {model!r:.80}", why=why, mend=mend)
        return f"Bearer {await token_for(login.models)}"

    async def ask(request: web.Request) -> web.StreamResponse:
        login = LOGIN.get()
        assert login is not None, "only logins have this route"
        headers = {name: value for name, value in request.headers.items() if _is_passed(name)}
        headers[hdrs.AUTHORIZATION] = await authorization(request, login)
        if running[login.key_id] >= AT_ONCE_MAX:
            mend = "send fewer concurrent requests, or use the site's port for applications"
            raise Busy("this key asks too many models concurrently", why=f"the limit is {AT_ONCE_MAX}", mend=mend)
        # Built from parts, so that no path can name another host.
        path = "/" + request.rel_url.raw_path.removeprefix(PREFIX).lstrip("/")
        target = URL.build(path=path, query_string=request.rel_url.raw_query_string, encoded=True)
        running[login.key_id] += 1
        try:
            return await pass_on(gateway, request, target, headers, _is_passed)
        finally:
            running.subtract([login.key_id])
            if not running[login.key_id]:
                del running[login.key_id]

    path = PREFIX + "/{path:.+}"
    return [LoginRoute("viewer", web.get(path, ask)), LoginRoute("viewer", web.post(path, ask), is_change=False)]


def _is_passed(header: str) -> bool:
    return header.lower().startswith(_PASSED)
