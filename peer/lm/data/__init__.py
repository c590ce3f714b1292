"""Utilities for reading, tokenizing and sampling training data."""
