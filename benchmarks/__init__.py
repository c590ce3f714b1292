"""Benchmarks. Each executable module prints a table; see README.md."""
