"""Requests and answers of language models, in the forms of OpenAI's API."""
