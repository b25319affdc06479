"""OpenAI's and Anthropic's APIs for language models: the routes below ``/v1`` and their document.

The bodies are read and written by ``agent.features.language.logic``.
"""
