"""The inner optimizers that a manifest can name, and the outer optimizer.

To add an inner optimizer, write a module with a callable ``(weights, config, seed) -> torch.optim.Optimizer`` and
register it below. Any optimizer, registered or not, may define two methods that `peer.replica.replica.Replica` uses:

* ``end_round(local_update)`` is called before each outer step, with a function from a parameter to its local update.
* ``check_state(state)`` returns why another peer's state (slot → name → tensor) is invalid, or None. If this method is
  defined, joiners download the part of the optimizer's state that exists before the first step.
"""

INNER_OPTIMIZERS = {
    "adamw": "peer.optim.adamw:adamw",
    "lordo": "peer.optim.lordo:Lordo",
    "muon": "peer.optim.muon:Muon",
}
