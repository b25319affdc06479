"""The usage of applications, without I/O: queries, sums, latency targets, and which sites keep copies."""
