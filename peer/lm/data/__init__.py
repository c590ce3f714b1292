"""Reading, tokenizing and sampling training data.

Start with `loader`, which opens a run's sources. `sampler` decides which batch comes next, or `streaming` does for a
large source. `source` tells the format of a file from its name, `formats` reads it, and `layouts` turns its records
into documents.
"""
