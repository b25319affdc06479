"""The tasks of pipelines, and the forms of Hugging Face's requests."""
