"""Reading, tokenizing and sampling training data.

Start with `loader`, which opens a run's sources. `sampler` decides which batch comes next, or `streaming` does for a
large source. `formats` reads the files, and `layouts` turns their records into documents.
"""
