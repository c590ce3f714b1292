"""Training data: reading, tokenizing and sampling a corpus."""
