"""The gateway's HTTP routes: those of the core, and those that the features declare."""

from collections.abc import Iterable
from typing import Final

from agent.drivers.system.feature_registry import PACKAGE, FeatureError, load_all
from agent.gateway.rest.blob_serving import blob_routes
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.open_inference_routes import open_inference_routes
from agent.gateway.rest.routes import Ports, Route
from agent.gateway.rest.site_choice import site_choice_routes
from agent.gateway.rest.site_requests import multiplexing_routes
from agent.gateway.rest.stopped_requests import stopped_request_routes

CORE_ROUTES: Final = (
    open_inference_routes,  # first, because aiohttp tries routes with a common prefix in order
    blob_routes,
)
SITE_ROUTES: Final = (site_choice_routes, stopped_request_routes, multiplexing_routes)
"""About the sites, or for them. They come last, also in the description of the API."""


def add_routes(gateway: Gateway) -> None:
    """Fill ``gateway.routes``."""
    owners: dict[tuple[str, str, Ports], str] = {}
    for routes_of in (*CORE_ROUTES, *load_all(lambda manifest: manifest.gateway), *SITE_ROUTES):
        routes = routes_of(gateway)
        _claim_paths(routes, routes_of.__module__, owners)
        gateway.routes.extend(routes)


def _claim_paths(routes: Iterable[Route], module: str, owners: dict[tuple[str, str, Ports], str]) -> None:
    """Note the module of each route in ``owners``, and refuse a route that a feature has in common with another."""
    for route in routes:
        for port in route.ports:
            owner = owners.setdefault((route.method, route.path, port), module)
            of_features = [name for name in (module, owner) if name.startswith(f"{PACKAGE}.")]
            if owner != module and of_features:
                problem = f"has the gateway route {route.method} {route.path}, which is in both {owner} and {module}"
                raise FeatureError(of_features[0], problem, mend="choose another path")
