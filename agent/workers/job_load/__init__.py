"""The worker that runs a job's ``predict`` or ``load`` on requests to the model that the job has published.

It is the worker of a Python model, with the job's own bundle and a function that ships with Atoll.
"""
