"""The gateway's HTTP routes: those of the core, and those that the features declare."""

from typing import Final

from agent.drivers.system.feature_registry import load_all
from agent.gateway.rest.blob_serving import blob_routes
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.open_inference_routes import open_inference_routes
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
    for routes_of in (*CORE_ROUTES, *load_all(lambda manifest: manifest.gateway), *SITE_ROUTES):
        gateway.routes.extend(routes_of(gateway))
