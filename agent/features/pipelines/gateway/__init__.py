"""Lets the gateway take the requests of Hugging Face's client."""
