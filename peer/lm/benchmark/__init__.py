"""`peer benchmark`, which checks that a device trains correctly, and how fast.

Start with `runner`.
"""
