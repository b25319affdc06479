"""Requests and answers of language models, in the forms of OpenAI's API.

Parsing, limits and cost belong here; running a model belongs in ``agent.workers.language``.
"""
