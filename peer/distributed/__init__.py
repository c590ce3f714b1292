"""Makes the processes of a torch.distributed job act as one peer.

Start with `job`. Rank 0 is an ordinary peer, and the other ranks follow its commands, so no package below this one
knows of ranks. `job_stepper` applies this to `peer.Optimizer`, with `replication` for DDP and `mirror` for FSDP2.
`rendezvous` connects the ranks through a `channel` each, and `watchdog` decides when one of them hangs.
"""
