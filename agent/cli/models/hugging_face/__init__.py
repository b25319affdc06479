"""Downloads models from the Hugging Face Hub, and converts those for the tasks of transformers' pipelines."""
