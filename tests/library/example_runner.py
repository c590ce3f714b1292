"""Runs an example as soon as a test asks for it, so that the time for its imports does not count.

Usage: python example_runner.py EXAMPLE CONTROL. The runner reads the example's arguments from CONTROL.json once that
file exists. The first training step waits while CONTROL.hold exists. The final weights go to CONTROL.safetensors.
"""

import ast
import json
import runpy
import sys
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

import torch
from safetensors.torch import save_file

from peer.net.hivemind_node import load_hivemind


def wait_for(condition: Callable[[], bool]) -> None:
    while not condition():
        time.sleep(0.05)


def main(example: Path, control: Path) -> None:
    imports: list[ast.stmt] = [
        each for each in ast.parse(example.read_text()).body if isinstance(each, ast.Import | ast.ImportFrom)
    ]
    exec(compile(ast.Module(imports, []), example, "exec"), {})
    # These imports would otherwise happen when the first optimizer is created and the network starts.
    torch.optim.SGD([torch.zeros(1)])
    import_module("peer.optimizer")
    load_hivemind()
    control.with_suffix(".ready").touch()
    wait_for(control.with_suffix(".json").exists)
    sys.argv = [str(example), *json.loads(control.with_suffix(".json").read_text())]

    def hold(module: torch.nn.Module, inputs: object) -> None:
        if torch.is_grad_enabled():
            hook.remove()
            wait_for(lambda: not control.with_suffix(".hold").exists())

    hook = torch.nn.modules.module.register_module_forward_pre_hook(hold)
    variables = runpy.run_path(str(example), run_name="__main__")
    model = variables["model"] if "model" in variables else variables["trainer"].model
    trained = [each.detach().cpu() for each in model.parameters() if each.requires_grad]
    save_file({"weights": torch.nn.utils.parameters_to_vector(trained)}, control.with_suffix(".safetensors"))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
