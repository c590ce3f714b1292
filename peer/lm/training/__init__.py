"""A language model's training step on one machine.

Start with `trainer`. `gradient_accumulation` fits a batch into the device's memory, `placement` decides what is
offloaded, and `multi_gpu` spreads a step over several GPUs.
"""
