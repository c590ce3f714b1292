"""Models and tokenizers, from a preset, a folder or the Hugging Face Hub.

Start with `causal_lm`. `lora` adds adapters to a frozen model, and `chat` renders conversations.
"""
