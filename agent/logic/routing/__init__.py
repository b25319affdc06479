"""Choice of the site that answers a request: residency and availability filter, then latency score.

Nothing here does I/O; ``agent.gateway.requests.attempt_loop`` carries out the decisions.
"""
