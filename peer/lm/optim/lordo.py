"""`peer.LoRDO` with the settings of a manifest."""

from peer.lm.optim.adamw import parameter_groups
from peer.lm.optim.config import InnerConfig
from peer.lm.optim.orthogonalization import is_hidden_matrix
from peer.lordo import LoRDO
from peer.replica.state import Tensors


def lordo(weights: Tensors, inner: InnerConfig, seed: int = 0) -> LoRDO:
    """Return an optimizer with low-rank moments for the matrices of hidden layers, and AdamW for all other weights."""
    hidden = {name: weight for name, weight in weights.items() if is_hidden_matrix(name, weight.shape)}
    others = {name: weight for name, weight in weights.items() if name not in hidden}
    groups = [{"params": list(hidden.values()), "low_rank": True}, *parameter_groups(others, inner)]
    names = {weight: name for name, weight in weights.items()}
    return LoRDO(
        [group | {"param_names": [names[each] for each in group["params"]]} for group in groups],
        lr=inner.lr,
        betas=(inner.beta1, inner.beta2),
        eps=inner.epsilon,
        weight_decay=inner.weight_decay,
        rank=inner.rank,
        omega=inner.omega,
        low_rank=False,
        seed=seed,
        update_interval=None,
    )
