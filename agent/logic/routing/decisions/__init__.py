"""Decides what to do next with a request: run it here, forward it, wait, hedge, fall back or give up.

``choose.choose`` is the only entry. ``agent.gateway.requests.attempt_loop`` and the simulator carry out its steps.
"""
