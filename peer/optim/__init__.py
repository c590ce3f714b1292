"""The outer optimizer and the inner optimizers that can be selected in a manifest.

To add an inner optimizer, write a module with a callable ``(weights, config, seed) -> torch.optim.Optimizer`` and
register it in `INNER_OPTIMIZERS`. Any optimizer, registered or not, may define two optional methods that
`peer.replica.replica.Replica` uses:

* ``end_round(local_update)`` is called at the end of each round. The argument maps each parameter to its local update.
  If the method runs out of memory, training continues, so it must leave the state of each parameter valid.
* ``check_state(state)`` validates another peer's optimizer state, whose tensors are indexed by slot and parameter name.
  It returns an error message, or None if the state is valid. If this method is defined, joining peers download the
  part of the optimizer's state that exists before the first step.
"""

INNER_OPTIMIZERS = {
    "adamw": "peer.optim.adamw:adamw",
    "lordo": "peer.optim.lordo:Lordo",
    "muon": "peer.optim.muon:Muon",
}
