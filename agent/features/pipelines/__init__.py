"""Models from Hugging Face for the tasks of transformers' pipelines, and the requests of Hugging Face's client."""
