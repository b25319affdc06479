"""The workers of models that another server runs: an upstream, or the llama-server that a site starts for a GGUF file.

They pass requests to that server and the answers back.
"""
