"""Runs encoders, for embeddings and reranking.

Their tokenizer, schedule and request loop belong here.
"""
