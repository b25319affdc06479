"""Translates the requests of Hugging Face's ``InferenceClient`` into those of ``ask``, and the answers back.

Source: huggingface/huggingface_hub ``inference/_client.py`` and ``inference/_providers/hf_inference.py``.
"""
