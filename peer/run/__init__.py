"""What all peers of a run agree on, and how its organizer changes that.

Start with `definition`, which has `Run`. `access` decides who may join, and `amendment` holds the organizer's later
changes, which `organizer` and `invitations` sign and `amendment_store` spreads. Nothing here needs torch.
"""
