"""Makes the processes of a torch.distributed job act as one peer.

Start with `job`. Rank 0 is an ordinary peer, and the other ranks follow its commands, so no package below this one
knows of ranks. `job_stepper` applies this to `peer.Optimizer`. Every rank takes the inner step (`job_optimizer`,
`optimizer_state`), and receives what the swarm has changed in `buckets`, through `replication` for DDP and `mirror` for
FSDP2. `rank_checks` refuses scripts whose ranks do not train one model.

`rendezvous` connects the ranks through a `channel` each, and `watchdog` decides when one of them hangs.
"""
