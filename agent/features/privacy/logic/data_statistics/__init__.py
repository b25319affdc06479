"""Statistics of a data set over all sites: the request, the sums of the sites, and what may be shown of their total."""
