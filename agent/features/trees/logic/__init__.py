"""The keys of the recipe in a job file, and whether a site takes part."""
