"""The inner optimizers that can be selected in a manifest.

Start with `config`, which builds one from the [inner] section.

To add an inner optimizer, write a module with a callable ``(weights, config, seed) -> torch.optim.Optimizer`` and
register it in `INNER_OPTIMIZERS`. Any optimizer, registered or not, may define the method ``end_round(local_update)``,
which `peer.replica.replica.Replica` calls at the end of each round. Its argument maps a parameter to its local update.
If the method runs out of memory, training continues, so it must leave the state of each parameter valid.
"""

INNER_OPTIMIZERS = {
    "adamw": "peer.lm.optim.adamw:adamw",
    "lordo": "peer.lm.optim.lordo:lordo",
    "muon": "peer.lm.optim.muon:Muon",
}
