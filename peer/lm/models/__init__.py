"""Model presets and utilities for loading Hugging Face models and tokenizers."""
